"""Build a particular false message for any engine, by copying an overheard one into another view.

The `Forger` draws its variants at random. A script needs the one that it names, such as a sibling of a decided block.
Fields are recognized by their types and names. A wrong guess gives a message that `check` or the receiver refuses.
"""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import DIGEST_BYTES, MemberIndex
from bftkit.core.log import BlockRef
from bftkit.testing.adversary.mutation import with_value
from bftkit.testing.engines.forger import SENDER_FIELDS, VIEW_FIELDS, mutable_parts


def view_named_in(message: Any) -> int | None:
    """Return the highest view in a message's fields. A lower one belongs to something earlier, such as a parent."""
    views = (part for path, part in mutable_parts(message) if path[-1] in VIEW_FIELDS and type(part) is int)
    return max(views, default=None)


def moved(message: Any, view: int, sender: MemberIndex) -> Any:
    """Return a copy of a message that names another view and another sender."""
    own_view = view_named_in(message)
    for path, part in mutable_parts(message):
        if type(part) is int and part == own_view and path[-1] in VIEW_FIELDS:
            message = with_value(message, path, view)
        elif type(part) is int and path[-1] in SENDER_FIELDS:
            message = with_value(message, path, sender)
    return message


def with_block(proposal: Any, block: BlockRef) -> Any:
    """Return a copy of a proposal with another block, which is a sibling of the original."""
    paths = [path for path, part in mutable_parts(proposal) if isinstance(part, BlockRef)]
    return with_value(proposal, paths[0], block) if paths else proposal


def child_of(proposal: Any, certificate: QuorumCertificate) -> Any:
    """Return a copy of a proposal that follows the original, given the votes for the original."""
    parent, own_view = certificate.statement, view_named_in(proposal)
    for path, part in mutable_parts(proposal):
        name = path[-1]
        if not isinstance(name, str) or name in SENDER_FIELDS or (name in VIEW_FIELDS and part == own_view):
            continue
        if isinstance(part, QuorumCertificate):
            proposal = with_value(proposal, path, certificate)
        elif isinstance(part, bytes) and len(part) == DIGEST_BYTES:
            proposal = with_value(proposal, path, parent.content)
        elif type(part) is int:
            is_parents_view = any(each in name for each in VIEW_FIELDS)
            proposal = with_value(proposal, path, parent.view if is_parents_view else part + 1)
    return proposal


def with_content(vote: Any, content: bytes) -> Any:
    """Return a copy of a vote that is for another digest."""
    old = vote.statement().content
    for path, part in mutable_parts(vote):
        if part == old:
            vote = with_value(vote, path, content)
    return vote


def wrappers(spec: EngineSpec, certificate: QuorumCertificate) -> Iterator[Any]:
    """Yield a message of each type that consists of nothing but a certificate."""
    for kind in get_args(spec.messages) or (spec.messages,):
        if [field.type for field in msgspec.structs.fields(kind)] == [QuorumCertificate]:
            yield kind(certificate)
