"""The address book of a node or client, and the order in which a member's addresses are tried.

A wrong address can only delay a connection, because the handshake proves which member answers.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from bftkit.host.network.addresses.record import AddressRecord

Hints = Mapping[str, tuple[str, str]]
"""Addresses from a file: maps each name to its peer address and client address, either of which may be empty."""


class AddressBook:
    """The addresses of members. Records are stored as they arrive, and verified when they are needed.

    With lazy verification, a record that arrives before its member's epoch is not lost, and a client that reaches every
    member on the first attempt verifies nothing.
    """

    def __init__(
        self,
        cluster: bytes,
        *,
        peers: Mapping[str, str] | None = None,
        hints: Sequence[Hints] = (),
        for_clients: bool = False,
    ) -> None:
        """Initialize from the `[peers]` table and `hints` (best first); `cluster` is the genesis digest.

        With `for_clients`, `candidates` returns the addresses of client ports.
        """
        self.cluster = cluster
        """The digest that records are signed for."""
        self.peers: dict[str, str] = dict(peers or {})
        """The addresses that an operator has written into `[peers]`, by name."""
        self.worked: dict[str, str] = {}
        """For each member, the address at which it last answered."""
        self._hints = hints
        self._port = int(for_clients)
        self._records: dict[str, AddressRecord] = {}
        """The newest verified record of each member."""
        self._offers: dict[str, dict[str, AddressRecord]] = {}
        """The latest records from each source, by the name in them; not verified."""

    def offer(self, source: str, records: Iterable[AddressRecord]) -> None:
        """Store the records that a member has sent, in place of those that it sent before."""
        self._offers[source] = {record.name: record for record in records}

    def keep_only(self, names: Collection[str]) -> None:
        """Forget the addresses of, and the records sent by, all members not in `names`."""
        for table in (self.worked, self._records, self._offers):
            for name in [name for name in table if name and name not in names]:
                del table[name]

    def record(self, name: str, public_key: bytes) -> AddressRecord | None:
        """Return the newest valid record that a member has signed with this key, or None."""
        held = self._records.get(name)
        # The counter restarts with each key, so a stolen key cannot exhaust it permanently.
        newest = held if held is not None and held.public_key == public_key else None
        for source, offer in list(self._offers.items()):
            record = offer.get(name)
            if record is None or record.public_key != public_key or (newest and record.rank <= newest.rank):
                continue
            if record.is_valid(self.cluster):
                self._records[name] = newest = record
            else:
                # Correct members send only valid records. This limits a faulty one to one wasted check per frame.
                del self._offers[source]
        return newest

    def add_own(self, record: AddressRecord) -> None:
        """Store a record that this node has just signed."""
        self._records[record.name] = record

    def candidates(self, name: str, public_key: bytes) -> list[str]:
        """Return where to dial a member, in this order: `[peers]`, its newest record, the last that worked, hints."""
        # After a key rotation, fall back to the record signed with the old key until a new record arrives.
        record = self.record(name, public_key) or self._records.get(name)
        announced = (record.address, record.client_address)[self._port] if record else ""
        hinted = [hints[name][self._port] for hints in self._hints if name in hints]
        found = (self.peers.get(name, ""), announced, self.worked.get(name, ""), *hinted)
        return [address for address in dict.fromkeys(found) if address]

    def newest(self, members: Mapping[str, bytes]) -> dict[str, tuple[str, str]]:
        """Return each member's peer and client address from its record, or else from hints, if known.

        `members` maps names to public keys.
        """
        known = {name: pair for hints in reversed(self._hints) for name, pair in hints.items() if any(pair)}
        for name, public_key in members.items():
            if (record := self.record(name, public_key)) is not None:
                known[name] = record.address, record.client_address
        return {name: known[name] for name in members if name in known}
