"""Address gossip: a node signs its own address record, and forwards and persists all members' records.

A node sends all its records to each member or client that connects, and broadcasts them whenever a record changes.
"""

import logging
from collections.abc import Mapping
from typing import Final
from weakref import WeakSet

import anyio
import anyio.to_thread
import msgspec

from bftkit.core.statement import PrivateKey
from bftkit.errors import StorageError
from bftkit.host.config.schema import reachable_address_rule
from bftkit.host.log_lines import log_event
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.record import LAST_COUNTER, AddressRecord, addresses_frame
from bftkit.host.network.connection import FramedConnection
from bftkit.host.storage.atomic_write import replace_file
from bftkit.host.storage.interface import Storage

_LOGGER = logging.getLogger("bftkit.node")

ADDRESSES_FILE: Final = "addresses.json"
"""Name of the file in the data directory that stores the address records."""
ROUND_S: Final = 0.25
"""Minimum seconds between gossip rounds, which bounds the cost of a member that keeps changing its address."""
SAVE_S: Final = 1.0
"""Minimum seconds between writes of `ADDRESSES_FILE`."""
_DISK: Final = ""
"""Source name for address records loaded from disk, chosen so that it cannot clash with a member name."""


class _Saved(msgspec.Struct, frozen=True):
    """The content of `ADDRESSES_FILE`."""

    records: tuple[AddressRecord, ...] = ()
    worked: dict[str, str] = {}


class AddressExchange:
    """Keeps a node's `AddressBook` up to date, and forwards address records to peers and clients."""

    def __init__(
        self, book: AddressBook, name: str, key: PrivateKey, addresses: tuple[str, str], storage: Storage
    ) -> None:
        """Create the address exchange for the node `name`.

        `addresses` holds the node's peer address and client address. `storage` is the node's data directory.
        """
        self.book = book
        self.name = name
        # With port 0 the system chooses one: there is nothing to announce.
        self.address: str
        self.client_address: str
        self.address, self.client_address = ("" if reachable_address_rule(each) else each for each in addresses)
        self._key = key
        self._storage = storage
        self._members: Mapping[str, bytes] = {}
        self._records: tuple[AddressRecord, ...] = ()
        """The most recently broadcast address records."""
        self._frame = addresses_frame(())
        self._saved = _Saved()
        self._connections: WeakSet[FramedConnection] = WeakSet()
        self._has_news: anyio.Event | None = None
        self._has_unsaved: anyio.Event | None = None

    def use_key(self, key: PrivateKey) -> None:
        """Switch to the node's signing key for a new epoch."""
        self._key = key
        self._wake()

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Set the members whose address records are accepted and forwarded.

        `members` maps names to public keys.
        """
        self._members = members
        self.book.keep_only(members)
        self._wake()

    def known(self) -> dict[str, str]:
        """Return the newest address of each other member, by name."""
        newest = self.book.newest(self._members)
        return {name: address for name, (address, _) in newest.items() if address and name != self.name}

    @property
    def records(self) -> tuple[AddressRecord, ...]:
        """The newest address records for this node and the other members."""
        return self._records

    def greet(self, connection: FramedConnection) -> None:
        """Send all address records over a new connection, and subscribe the connection to updates."""
        # Not as control messages: `Outbox.drop_backlog` would drop them, and they are not repeated.
        self._connections.add(connection)
        connection.send((self._frame,))

    def on_records(self, peer: str, records: tuple[AddressRecord, ...]) -> None:
        """Store the address records received from `peer` for verification in the next gossip round."""
        self.book.offer(peer, records)
        self._wake()

    def on_answered(self, peer: str, address: str) -> None:
        """Record that `peer` responded at `address`."""
        self.book.worked[peer] = address
        self._wake()

    def open(self) -> None:
        """Load the saved address records, and sign a new record if this node's addresses have changed.

        Call this method before `greet`.
        """
        try:
            if self._storage.exists(ADDRESSES_FILE):
                content = self._storage.read(ADDRESSES_FILE, 0, self._storage.size(ADDRESSES_FILE))
                self._saved = msgspec.json.decode(content, type=_Saved)
        except (StorageError, ValueError, RecursionError) as error:
            self._log(logging.WARNING, "addresses_lost", f"{ADDRESSES_FILE} cannot be read and will be reset: {error}")
        self.book.offer(_DISK, self._saved.records)
        self.book.worked.update(self._saved.worked)
        self._publish()

    async def run(self) -> None:
        """Verify, broadcast and save new address records until cancelled."""
        async with anyio.create_task_group() as tasks:
            # Save in a separate task, so that a hung disk cannot block member discovery.
            tasks.start_soon(self._keep_saved)
            while True:
                self._has_news = anyio.Event()
                self._publish()
                if self._has_unsaved is not None:
                    self._has_unsaved.set()
                await anyio.sleep(ROUND_S)
                await self._has_news.wait()

    def _wake(self) -> None:
        if self._has_news is not None:
            self._has_news.set()

    def _publish(self) -> None:
        """Broadcast all address records if any record has changed."""
        others = (self.book.record(name, key) for name, key in self._members.items() if name != self.name)
        records = (self._own_record(), *filter(None, others))
        if records == self._records:
            return
        before = {record.name: record.address for record in self._records}
        for record in records[1:]:
            if before.get(record.name, record.address) != record.address:
                self._log(logging.INFO, "peer_moved", f"{record.name} has moved to {record.address or 'no address'}")
        self._records, self._frame = records, addresses_frame(records)
        for connection in list(self._connections):
            if connection.reason is None:
                connection.send((self._frame,))

    def _own_record(self) -> AddressRecord:
        """Return this node's record, signing a new one if its addresses changed.

        If the disk was restored or lost, the node relearns its latest record from a peer. The counter therefore need
        not be durable before the record is sent.
        """
        newest = self.book.record(self.name, self._key.public_key)
        if newest is not None and (newest.address, newest.client_address) == (self.address, self.client_address):
            return newest
        counter = 0 if newest is None else min(newest.counter + 1, LAST_COUNTER)
        record = AddressRecord(self.name, self._key.public_key, counter, self.address, self.client_address)
        record = record.signed(self.book.cluster, self._key)
        self.book.add_own(record)
        return record

    async def _keep_saved(self) -> None:
        has_failed = False
        while True:
            self._has_unsaved = anyio.Event()
            current = _Saved(self._records, dict(self.book.worked))
            if current == self._saved:
                await self._has_unsaved.wait()
                continue
            try:
                content = msgspec.json.encode(current)
                await anyio.to_thread.run_sync(replace_file, self._storage, ADDRESSES_FILE, [content])
                self._saved, has_failed = current, False
            except StorageError as error:
                # The file is only a cache: without it, the node knows fewer addresses after a restart.
                if not has_failed:
                    self._log(logging.WARNING, "addresses_unsaved", f"{ADDRESSES_FILE} cannot be written: {error}")
                has_failed = True
            await anyio.sleep(SAVE_S)

    def _log(self, level: int, event: str, text: str) -> None:
        log_event(_LOGGER, level, self.name, event, text)
