"""Signed node records, and the book that keeps those of the validators and the listed keys.

The long-term key signs one record in each run, so a stranger's connection never reaches an HSM. A hidden node's
record has no address. Its node key signs its *routes* instead, which change with its sentries.

A node keeps the newest record of each admitted key, and refuses the node keys of older records. So a node key that was
stolen becomes useless when its node restarts.
"""

import random
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import Annotated, Final

from msgspec import Meta

from bftkit.chain.event_loop import finish_in_thread
from bftkit.chain.formats.encoding import encode
from bftkit.chain.formats.messages import MAX_SENTRIES
from bftkit.chain.network.tls_stream import ADDRESS, MAX_CONTROL_BYTES, ROUTES, WANTED_RECORD
from bftkit.chain.storage.atomic_write import join, replace_file
from bftkit.chain.storage.interface import Storage
from bftkit.core.bounds import Digest, Number, PublicKey, Signature, WireStruct
from bftkit.core.codec import Codec
from bftkit.errors import MalformedMessage, StorageError
from bftkit.signatures import verify

BOOK_FILE: Final = "addresses"
"""Name of the file with the records of the admitted keys."""

NOTES_FILE: Final = "peers"
"""Name of the file with the routes and the former validators."""

RUNNING_TICKS: Final = 10
"""Number of ticks after its last sign for which a peer counts as running. A peer that runs dials again much sooner."""

MAX_RECORDS: Final = 1 << 16
"""Maximum number of stored records, which is far more than a node has sockets for."""

MAX_ADDRESS_LENGTH: Final = 200
"""Maximum length of "host:port" in a record."""

Address = Annotated[str, Meta(max_length=MAX_ADDRESS_LENGTH, pattern=r"\A[!-~]*\Z")]


class NodeRecord(WireStruct, frozen=True):
    """What a node's long-term key signs in each run: its temporary credentials, and its address."""

    key: PublicKey
    serial: Number
    """Increases with every record. It is the time in Unix microseconds, unless an earlier record has a later one."""
    node_key: PublicKey
    """The key with which the node signs its handshakes in this run."""
    certificate: Digest
    """The SHA-256 digest of the node's TLS certificate in this run."""
    address: Address
    """The "host:port" at which peers reach the node, or an empty string."""
    signature: Signature = b""

    def statement(self, network: bytes) -> bytes:
        """Return the signed bytes."""
        return encode("node-record", network, self.key, self.serial, self.node_key, self.certificate, self.address)

    def is_signed(self, network: bytes) -> bool:
        """Return whether the record's key has signed it for this network."""
        return verify(self.key, self.statement(network), self.signature)

    def replaces(self, other: NodeRecord) -> bool:
        """Return whether a node that has this record refuses another one. Of two equal serials, it keeps the first."""
        return self.key == other.key and self.serial >= other.serial and self != other


class Routes(WireStruct, frozen=True):
    """The addresses at which the sentries of a hidden node accept its peers."""

    record: NodeRecord
    number: Number
    """Increases with every change in one run."""
    addresses: Annotated[tuple[Address, ...], Meta(max_length=MAX_SENTRIES)]
    signature: Signature = b""
    """The signature of the record's node key."""

    def statement(self) -> bytes:
        """Return the signed bytes."""
        return encode("routes", self.record, self.number, self.addresses)

    def is_signed(self, network: bytes) -> bool:
        """Return whether the record and the routes are genuine."""
        return self.record.is_signed(network) and verify(self.record.node_key, self.statement(), self.signature)


class Notes(WireStruct, frozen=True):
    """What a node stores about its peers besides their records."""

    routes: Annotated[tuple[Routes, ...], Meta(max_length=MAX_RECORDS)] = ()
    former: Annotated[tuple[tuple[PublicKey, Number], ...], Meta(max_length=MAX_RECORDS)] = ()
    """When each former validator has lost its power, in Unix seconds."""


class Replacement(WireStruct, frozen=True):
    """Tells a node that a peer refuses its record, because its long-term key has signed a newer one."""

    record: NodeRecord
    is_running: bool
    """Whether the peer has lately had a sign of the node with the newer record."""


RECORD: Final[Codec[NodeRecord]] = Codec(NodeRecord)
ROUTES_CODEC: Final[Codec[Routes]] = Codec(Routes)
NOTES: Final[Codec[Notes]] = Codec(Notes)
REPLACEMENT: Final[Codec[Replacement]] = Codec(Replacement)
BOOK: Final[Codec[list[NodeRecord]]] = Codec(Annotated[list[NodeRecord], Meta(max_length=MAX_RECORDS)])
"""The stored records: the node's own, and those of the keys that it admits."""


def read_records(storage: Storage, path: str, network: bytes) -> list[NodeRecord]:
    """Read the stored records, if the file exists.

    Raises:
        MalformedMessage: The file is damaged, or belongs to another network.
        StorageError: The disk has failed.
    """
    records = BOOK.decode(storage.read(path, 0, storage.size(path))) if storage.exists(path) else []
    if not all(record.is_signed(network) for record in records):
        raise MalformedMessage("a record has an invalid signature")
    return records


def read_notes(storage: Storage, path: str, network: bytes) -> Notes:
    """Read the stored notes, if the file exists. The errors are those of `read_records`."""
    notes = NOTES.decode(storage.read(path, 0, storage.size(path))) if storage.exists(path) else Notes()
    if not all(each.is_signed(network) for each in notes.routes):
        raise MalformedMessage("a node's routes have an invalid signature")
    return notes


class AddressBook:
    """The newest record of each admitted key. The files only save time, so their faults are reported and ignored."""

    def __init__(self, storage: Storage, directory: str, network: bytes, report: Callable[[str, str], None]) -> None:
        self._storage = storage
        self._directory = directory
        self._network = network
        self._report = report
        self.records: dict[bytes, NodeRecord] = {}
        """The records of the other nodes. No connection has an older one."""
        self.routes: dict[bytes, Routes] = {}
        """The routes of hidden nodes, also this one's. Those of an earlier run serve until the new ones arrive."""
        self._seen_at: dict[bytes, int] = {}
        """The tick at which each of those records was last connected, or else was learned."""
        self._saved = {BOOK_FILE: b"", NOTES_FILE: NOTES.encode(Notes())}

    async def load(self, own: bytes) -> tuple[int, dict[bytes, int]]:
        """Read the files, and return the lowest serial for this node's next record, and the former validators."""
        self.records = {record.key: record for record in await self._read(BOOK_FILE, read_records) or ()}
        notes = await self._read(NOTES_FILE, read_notes) or Notes()
        if notes != Notes():
            self._saved[NOTES_FILE] = NOTES.encode(notes)
        self.routes = {each.record.key: each for each in notes.routes if each.record.key != own}
        previous = self.records.pop(own, None)
        return previous.serial + 1 if previous else 0, dict(notes.former)

    async def _read[T](self, name: str, read: Callable[[Storage, str, bytes], T]) -> T | None:
        path = join(self._directory, name)
        try:
            return await finish_in_thread(read, self._storage, path, self._network)
        except (MalformedMessage, StorageError) as error:
            self._report("address-book", f"ignoring the address book {path}: {error}")
            self._saved[name] = b""
            return None

    async def save(self, own: NodeRecord, former: Mapping[bytes, int]) -> None:
        """Write the files, unless they are up to date."""
        records = BOOK.encode([own, *self.records.values()][:MAX_RECORDS])
        notes = NOTES.encode(Notes(tuple(self.routes.values()), tuple(former.items())))
        try:
            for name, data in (BOOK_FILE, records), (NOTES_FILE, notes):
                if data != self._saved[name]:
                    await finish_in_thread(replace_file, self._storage, join(self._directory, name), [data])
                    self._saved[name] = data
        except StorageError as error:
            self._report("address-book", f"cannot save the address book: {error}")

    def addresses_of(self, key: bytes) -> Sequence[str]:
        """Return where a node can be dialled: at its own address, or at its sentries."""
        if (record := self.records.get(key)) is not None and record.address:
            return [record.address]
        return self.routes[key].addresses if record is not None and key in self.routes else ()

    def note(self, record: NodeRecord, tick: int) -> None:
        """Keep a verified record, of whose node there is a sign."""
        self.records[record.key] = record
        self._seen_at[record.key] = tick

    def keep_only(self, keys: Container[bytes], tick: int) -> None:
        """Forget the records of all other keys."""
        self.records = {key: record for key, record in self.records.items() if key in keys}
        self.routes = {key: each for key, each in self.routes.items() if key in keys}
        self._seen_at = {key: self._seen_at.get(key, tick) for key in self.records}

    def is_news(self, record: NodeRecord) -> bool:
        """Return whether a record is newer than the one that is kept for its key."""
        kept = self.records.get(record.key)
        return kept is None or record.serial > kept.serial

    def are_news(self, routes: Routes) -> bool:
        """Return whether routes belong to the kept record of their key, and are its newest."""
        key = routes.record.key
        return self.records.get(key) == routes.record and routes.number >= self._next_routes(key)

    def _next_routes(self, key: bytes) -> int:
        kept = self.routes.get(key)
        return kept.number + 1 if kept is not None and kept.record == self.records.get(key) else 0

    def replacement_of(self, record: NodeRecord, tick: int) -> Replacement | None:
        """Return the newer record because of which a peer's record is refused, or None."""
        newest = self.records.get(record.key)
        if newest is None or not newest.replaces(record):
            return None
        return Replacement(newest, is_running=tick < self._seen_at[record.key] + RUNNING_TICKS)

    def request_for(self, keys: Collection[bytes]) -> bytes:
        """Return a request for newer records of these keys, or of as many as fit into a frame."""
        chosen = random.sample([*keys], min(len(keys), MAX_CONTROL_BYTES // WANTED_RECORD.size))
        serials = [self.records[key].serial + 1 if key in self.records else 0 for key in chosen]
        return b"".join(map(WANTED_RECORD.pack, chosen, serials, map(self._next_routes, chosen), strict=True))

    def answer(self, request: bytes, shared: Container[bytes]) -> dict[int, list[bytes]]:
        """Return the records and routes that a peer asks for and lacks, of the `shared` keys, by the kind of frame.

        Raises:
            MalformedMessage: The request is malformed.
        """
        if len(request) % WANTED_RECORD.size:
            raise MalformedMessage("it has sent a malformed request for records")
        wanted = {key: (serial, number) for key, serial, number in WANTED_RECORD.iter_unpack(request) if key in shared}
        frames: dict[int, list[bytes]] = {ADDRESS: [], ROUTES: []}
        for key, (serial, number) in wanted.items():
            if (record := self.records.get(key)) and record.serial >= serial:
                frames[ADDRESS].append(RECORD.encode(record))
            if (routes := self.routes.get(key)) and (routes.record.serial + 1, routes.number) >= (serial, number):
                frames[ROUTES].append(ROUTES_CODEC.encode(routes))
        return {kind: payloads for kind, payloads in frames.items() if payloads}
