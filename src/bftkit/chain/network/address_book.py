"""Signed node records, and the file that keeps those of the validators."""

from typing import Annotated, Final

from msgspec import Meta

from bftkit.chain.protocol.encoding import encode
from bftkit.chain.storage.interface import Storage
from bftkit.core.bounds import Digest, Number, PublicKey, Signature, WireStruct
from bftkit.core.codec import Codec
from bftkit.core.ids import MAX_MEMBERS
from bftkit.errors import MalformedMessage
from bftkit.signatures import verify

Address = Annotated[str, Meta(max_length=64, pattern=r"\A[!-~]*\Z")]


class NodeRecord(WireStruct, frozen=True):
    """What a node's long-term key signs once in each run: its temporary credentials, and its address."""

    key: PublicKey
    serial: Number
    """Increases with every run. It is the start time in Unix microseconds, unless the clock was set back."""
    node_key: PublicKey
    """The key with which the node signs its handshakes in this run."""
    certificate: Digest
    """The SHA-256 digest of the node's TLS certificate in this run."""
    address: Address
    """The IP address and the port at which the node listens, or an empty string. Peers dial no host name."""
    signature: Signature = b""

    def statement(self, network: bytes) -> bytes:
        """Return the signed bytes."""
        return encode("node-record", network, self.key, self.serial, self.node_key, self.certificate, self.address)

    def is_signed(self, network: bytes) -> bool:
        """Return whether the record's key has signed it for this network."""
        return verify(self.key, self.statement(network), self.signature)


RECORD: Final[Codec[NodeRecord]] = Codec(NodeRecord)
BOOK: Final[Codec[list[NodeRecord]]] = Codec(Annotated[list[NodeRecord], Meta(max_length=2 * MAX_MEMBERS + 1)])
"""The stored records: those of the validators of two epochs, and the node's own."""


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
