"""The record in which a member announces its addresses, and the frame that carries records."""

from collections.abc import Iterable
from typing import Annotated, Final, Self

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Name, Number, PublicKey, RunSignature, Text
from bftkit.core.ids import LARGEST_NUMBER, MAX_REPLICAS, canonical
from bftkit.core.statement import PrivateKey
from bftkit.host.config.schema import reachable_address_rule
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import CAPS, FrameType, frame_header

LAST_COUNTER: Final = LARGEST_NUMBER - 1
"""The greatest counter of a record."""
# Members sign votes and handshakes with the same key.
_PREFIX: Final = b"bftkit/address\x00"
_ARRAY_HEADER_BYTES: Final = 5


class AddressRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's statement of where it is. Only that member can sign one, and any member may pass it on."""

    name: Name
    public_key: PublicKey
    """The key that has signed; a record counts only while this is the member's key."""
    counter: Number
    """Greater than in the member's earlier records."""
    address: Text
    """Where members reach it, "host:port"; empty if they cannot, and it dials them."""
    client_address: Text
    """The same for clients."""
    signature: RunSignature = b""

    def signed(self, cluster: bytes, key: PrivateKey) -> Self:
        """Return the record with its signature; `cluster` is the digest that handshakes compare."""
        return msgspec.structs.replace(self, signature=key.sign(self._statement(cluster)))

    def is_valid(self, cluster: bytes) -> bool:
        """Return whether the addresses are well-formed, and `public_key` has signed them for this cluster."""
        if reachable_address_rule(self.address) or reachable_address_rule(self.client_address):
            return False
        return verify(self.public_key, self._statement(cluster), self.signature)

    @property
    def rank(self) -> tuple[int, str, str]:
        """Return what orders the records of one key, the newest last.

        A member with a restored disk may use a counter twice. All members then prefer the same record, so the member
        receives the old one if that is preferred, and replaces it.
        """
        return self.counter, self.address, self.client_address

    def _statement(self, cluster: bytes) -> bytes:
        return _PREFIX + canonical((cluster, self.name, self.public_key, *self.rank))


AddressRecords = Annotated[tuple[AddressRecord, ...], Meta(max_length=MAX_REPLICAS)]
"""At most one record for each member and learner."""

RECORDS: Final[Codec[AddressRecords]] = Codec(AddressRecords)
"""The payload of an ADDRESSES frame."""


def addresses_frame(records: Iterable[AddressRecord]) -> bytes:
    """Return an ADDRESSES frame with as many of the records as fit: about 400, and 90 with the longest names."""
    room, fitting = CAPS[FrameType.ADDRESSES] - _ARRAY_HEADER_BYTES, []
    for record in records:
        room -= len(canonical(record))
        if room < 0:
            break
        fitting.append(record)
    payload = RECORDS.encode(tuple(fitting))
    return frame_header(FrameType.ADDRESSES, len(payload)) + payload
