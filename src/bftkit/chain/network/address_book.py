"""Signed node records, and the bounded book that keeps the newest record of each key."""

import random
import re
from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta

from bftkit.chain.network.hosts import for_resolver, ip_of
from bftkit.chain.protocol.encoding import encode
from bftkit.chain.storage.atomic_write import replace_file
from bftkit.chain.storage.interface import Storage
from bftkit.core.bounds import Digest, Number, PublicKey, Signature, WireStruct
from bftkit.core.codec import Codec
from bftkit.core.ids import MAX_MEMBERS
from bftkit.errors import ConfigurationError, MalformedMessage
from bftkit.signatures import verify

MAX_OTHER_RECORDS: Final = 1_024
"""Maximum number of records of nodes that are not validators. A new record replaces the oldest."""

MAX_ADDRESS: Final = 260
"""Maximum length of "host:port", in ASCII characters."""

_ADDRESS: Final = re.compile(r"(\*|[\w.-]+|\[[0-9a-fA-F:.]+\]):\d+", re.ASCII)
_MAX_STORED: Final = MAX_OTHER_RECORDS + 2 * MAX_MEMBERS + 1  # the validators of two epochs, and the node itself


class NodeRecord(WireStruct, frozen=True):
    """What a node's long-term key signs once in each run: its temporary credentials, and its address."""

    key: PublicKey
    serial: Number
    """Increases with every run. It is the start time in Unix microseconds, unless the clock was set back."""
    node_key: PublicKey
    """The key with which the node signs its handshakes in this run."""
    certificate: Digest
    """The SHA-256 digest of the node's TLS certificate in this run."""
    address: Annotated[str, Meta(max_length=MAX_ADDRESS, pattern=r"\A[!-~]*\Z")]
    """Where the node listens, or an empty string."""
    signature: Signature = b""

    def statement(self, network: bytes) -> bytes:
        """Return the signed bytes."""
        return encode("node-record", network, self.key, self.serial, self.node_key, self.certificate, self.address)

    def is_signed(self, network: bytes) -> bool:
        """Return whether the record's key has signed it for this network."""
        return verify(self.key, self.statement(network), self.signature)


RECORD: Final[Codec[NodeRecord]] = Codec(NodeRecord)
_FILE: Final[Codec[list[NodeRecord]]] = Codec(Annotated[list[NodeRecord], Meta(max_length=_MAX_STORED)])


class AddressBook:
    """The newest verified record of each key. The record of a validator is never evicted."""

    def __init__(self) -> None:
        self.records: dict[bytes, NodeRecord] = {}
        """The records by key, in the order of their arrival."""
        self.validators: frozenset[bytes] = frozenset()

    def is_new(self, record: NodeRecord) -> bool:
        """Return whether a record is newer than the stored one of its key."""
        return record.key not in self.records or record.serial > self.records[record.key].serial

    def add(self, record: NodeRecord) -> bool:
        """Store a verified record if it is new, and return whether it was."""
        if not self.is_new(record):
            return False
        self.records.pop(record.key, None)
        self.records[record.key] = record
        if len(self.records) > MAX_OTHER_RECORDS:
            for evicted in self.select(are_validators=False)[:-MAX_OTHER_RECORDS]:
                del self.records[evicted.key]
        return True

    def select(self, *, are_validators: bool) -> list[NodeRecord]:
        """List the records of the validators, or those of the other nodes, oldest first."""
        return [record for key, record in self.records.items() if (key in self.validators) == are_validators]

    def sample(self, others: int) -> list[NodeRecord]:
        """List the records of all validators, and of some random other nodes that listen."""
        listening = [record for record in self.select(are_validators=False) if record.address]
        return self.select(are_validators=True) + random.sample(listening, min(others, len(listening)))


def read_records(storage: Storage, path: str, network: bytes) -> list[NodeRecord]:
    """Read the stored records, if the file exists.

    Raises:
        MalformedMessage: The file is damaged, or belongs to another network.
        StorageError: The disk has failed.
    """
    records = _FILE.decode(storage.read(path, 0, storage.size(path))) if storage.exists(path) else []
    if not all(record.is_signed(network) for record in records):
        raise MalformedMessage("a record has an invalid signature")
    return records


def write_records(storage: Storage, path: str, records: Iterable[NodeRecord]) -> None:
    """Replace the stored records. If they are too many, the last ones are kept."""
    replace_file(storage, path, [_FILE.encode(list(records)[-_MAX_STORED:])])


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port", in which an IPv6 host has brackets.

    Raises:
        ConfigurationError: The address is malformed.
    """
    host, _, port = address.rpartition(":")
    if len(address) > MAX_ADDRESS or not _ADDRESS.fullmatch(address) or int(port) >= 1 << 16:
        raise ConfigurationError(f"invalid address {address!r}: expected host:port, such as 127.0.0.1:7000")
    return for_resolver(host), int(port)


def is_wildcard(host: str) -> bool:
    """Return whether a host stands for all interfaces, so that no other machine can dial it."""
    return host == "*" if (ip := ip_of(host)) is None else ip.is_unspecified
