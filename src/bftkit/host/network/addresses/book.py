"""The address book of a node or client, and the order in which a member's addresses are tried.

A wrong address can only delay a connection, because the handshake proves which member answers.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from bftkit.host.network.addresses.record import AddressRecord

Hints = Mapping[str, tuple[str, str]]
"""Each member's peer address and client address as listed in a file, keyed by name.

Either address may be empty.
"""


class AddressBook:
    """A store of member addresses that verifies signed address records lazily.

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
        """Create an address book.

        Args:
            cluster: The genesis digest.
            peers: The `[peers]` table.
            hints: Addresses from files, in order of preference.
            for_clients: Whether `candidates` returns client addresses instead of peer addresses.
        """
        self.cluster = cluster
        """The cluster digest that the signature of each address record covers."""
        self.peers: dict[str, str] = dict(peers or {})
        """The addresses configured in `[peers]`, by member name."""
        self.worked: dict[str, str] = {}
        """The last working address of each member."""
        self._hints = hints
        self._port = int(for_clients)
        self._records: dict[str, AddressRecord] = {}
        """Each member's newest verified address record."""
        self._offers: dict[str, dict[str, AddressRecord]] = {}
        """The latest unverified address records, keyed by sender and then by member name."""

    def offer(self, source: str, records: Iterable[AddressRecord]) -> None:
        """Store the address records received from `source`, replacing its earlier records."""
        self._offers[source] = {record.name: record for record in records}

    def keep_only(self, names: Collection[str]) -> None:
        """Forget all members that are not in `names`, including the address records that they sent."""
        for table in (self.worked, self._records, self._offers):
            for name in [name for name in table if name and name not in names]:
                del table[name]

    def record(self, name: str, public_key: bytes) -> AddressRecord | None:
        """Return the newest valid address record that the member `name` signed with `public_key`, or None."""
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
        """Store an address record that this node has just signed."""
        self._records[record.name] = record

    def candidates(self, name: str, public_key: bytes) -> list[str]:
        """Return the addresses to try for the member `name`, in order of preference.

        The `[peers]` entry comes first, then the newest address record, the last working address, and the hints.
        """
        # After a key rotation, fall back to the record signed with the old key until a new record arrives.
        record = self.record(name, public_key) or self._records.get(name)
        announced = (record.address, record.client_address)[self._port] if record else ""
        hinted = [hints[name][self._port] for hints in self._hints if name in hints]
        found = (self.peers.get(name, ""), announced, self.worked.get(name, ""), *hinted)
        return [address for address in dict.fromkeys(found) if address]

    def newest(self, members: Mapping[str, bytes]) -> dict[str, tuple[str, str]]:
        """Return each member's newest known peer address and client address.

        Signed address records take precedence over hints.

        `members` maps names to public keys.
        """
        known = {name: pair for hints in reversed(self._hints) for name, pair in hints.items() if any(pair)}
        for name, public_key in members.items():
            if (record := self.record(name, public_key)) is not None:
                known[name] = record.address, record.client_address
        return {name: known[name] for name in members if name in known}
