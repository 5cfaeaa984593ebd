"""The references that engines order.

To an engine, a *batch* is an opaque value that it knows only by its reference. Under `Validator`, each batch is one
block of the chain.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, Number, OptionalDigest
from bftkit.core.ids import ReplicaIndex

REF_BYTES = 145
"""Upper limit for the encoded size of a reference that `ref_problem` accepts."""


MAX_REFS = 1_024
"""Maximum number of batches at one position, for any engine."""


_Count = Annotated[int, Meta(ge=0, lt=2**32)]  # `REF_BYTES` allows five bytes for each


# `gc=False` here and in the messages: these objects cannot be part of a reference cycle, so the garbage collector need
# not track the many thousands of them that a loaded node holds.
class BatchRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The identity and size of a batch.

    Engines order these references, never the batches. They pass a reference on unchanged.
    """

    digest: Digest
    """Identifies the batch. Under `Validator`, it is the hash of the block."""
    origin: ReplicaIndex
    """The member that created the batch. `Validator` always uses 0."""
    count: _Count
    """Number of items in the batch. `Validator` always uses 1."""
    size: _Count
    """Length of the batch in bytes. `Validator` always uses 1."""
    number: Number = 0
    """The height of the block."""
    content: OptionalDigest = b""
    """The hash of the block's header, from which the host recomputes `digest`."""
    parent: OptionalDigest = b""
    """The digest of the block's parent."""


Refs = Annotated[tuple[BatchRef, ...], Meta(max_length=MAX_REFS)]
"""The batch references ordered at one log position."""


def ref_problem(ref: BatchRef, members: int, max_bytes: int) -> str | None:
    """Validate a batch reference received from a peer.

    Args:
        ref: The reference to validate.
        members: Number of members in the group.
        max_bytes: Maximum size of a batch in bytes.

    Returns:
        An error message, or None if the reference is valid.
    """
    if ref.origin >= members:
        return f"batch origin {ref.origin} is not a member"
    if not 0 < ref.size <= max_bytes:
        return f"a batch is empty or too large: {ref.size} bytes, expected 1 to {max_bytes}"
    return None


def refs_problem(what: str, refs: Sequence[BatchRef], max_refs: int, members: int, max_bytes: int) -> str | None:
    """Validate the batch references in a peer's message, and reject duplicates.

    Args:
        what: How the error should describe the message, such as "a proposal".
        refs: The references to validate.
        max_refs: Maximum number of references.
        members: Number of members in the group.
        max_bytes: Maximum size of a batch in bytes.

    Returns:
        An error message, or None if all references are valid.
    """
    if len(refs) > max_refs:
        return f"{what} refers to too many batches: {len(refs)}, the maximum is {max_refs}"
    if len(refs) > 1 and len({ref.digest for ref in refs}) != len(refs):
        return f"{what} refers to the same batch twice"
    for ref in refs:
        problem = ref_problem(ref, members, max_bytes)
        if problem is not None:
            return problem
    return None
