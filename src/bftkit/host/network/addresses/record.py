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
"""Maximum sequence number of an address record."""
# Domain separation: members sign votes and handshakes with the same key.
_PREFIX: Final = b"bftkit/address\x00"
_ARRAY_HEADER_BYTES: Final = 5


class AddressRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's signed announcement of its addresses, which any member may forward."""

    name: Name
    public_key: PublicKey
    """The signer's key.

    The record is valid only while this is the member's current key.
    """
    counter: Number
    """Sequence number, which increases with each of the member's records."""
    address: Text
    """The member's peer address, "host:port", or empty if it only makes outbound connections."""
    client_address: Text
    """The member's client address, "host:port", or empty if it announces none."""
    signature: RunSignature = b""

    def signed(self, cluster: bytes, key: PrivateKey) -> Self:
        """Return a signed copy of this record.

        `cluster` is the cluster digest that peers compare during the handshake.
        """
        return msgspec.structs.replace(self, signature=key.sign(self._statement(cluster)))

    def is_valid(self, cluster: bytes) -> bool:
        """Return whether the addresses are well-formed, and `public_key` has signed them for this cluster."""
        if reachable_address_rule(self.address) or reachable_address_rule(self.client_address):
            return False
        return verify(self.public_key, self._statement(cluster), self.signature)

    @property
    def rank(self) -> tuple[int, str, str]:
        """The sort key for records signed with the same key.

        The newest record sorts last.

        A member whose disk was restored may reuse a counter. All members break the tie the same way. If the stale
        record wins, the member receives it from a peer and supersedes it.
        """
        return self.counter, self.address, self.client_address

    def _statement(self, cluster: bytes) -> bytes:
        return _PREFIX + canonical((cluster, self.name, self.public_key, *self.rank))


AddressRecords = Annotated[tuple[AddressRecord, ...], Meta(max_length=MAX_REPLICAS)]
"""A tuple with at most one address record per member or learner."""

RECORDS: Final[Codec[AddressRecords]] = Codec(AddressRecords)
"""Codec for the payload of an ADDRESSES frame."""


def addresses_frame(records: Iterable[AddressRecord]) -> bytes:
    """Encode as many address records as fit in one ADDRESSES frame.

    A frame holds about 400 typical records, or 90 records with maximum-length names.
    """
    room, fitting = CAPS[FrameType.ADDRESSES] - _ARRAY_HEADER_BYTES, []
    for record in records:
        room -= len(canonical(record))
        if room < 0:
            break
        fitting.append(record)
    payload = RECORDS.encode(tuple(fitting))
    return frame_header(FrameType.ADDRESSES, len(payload)) + payload
