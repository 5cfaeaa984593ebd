"""Classify the messages of any engine by type name, and format them for display."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST
from bftkit.core.statement import SignedMessage, Statement
from bftkit.testing.engines.twins_scenarios import PROPOSALS, VIEW_CHANGES, VOTES

NAMES_OF_VIEW_CHANGES = ("ViewChange", "NewView", "Suspect", "Timeout", "RequestVote", "PreVote", "Election")
NAMES_OF_PROPOSALS = ("PrePrepare", "Propos", "Append", "Block")
"""Substrings that identify a message type as a proposal.

A type that is neither a proposal nor a view change counts as a vote.
"""


def sort_of(message_type: type) -> str:
    """Classify a message type as a proposal, a vote or a view change."""
    return _sort_by_name(message_type.__name__)


@lru_cache
def _sort_by_name(name: str) -> str:
    if name.endswith("Reply"):
        return VOTES  # a `RequestVoteReply` of Raft is the vote itself
    if any(part in name for part in NAMES_OF_VIEW_CHANGES):
        return VIEW_CHANGES
    return PROPOSALS if any(part in name for part in NAMES_OF_PROPOSALS) else VOTES


_SHORT = {"view": "v", "term": "t", "round": "r", "position": "p", "index": "i", "signer": "n"}
"""One-letter abbreviations for numeric message fields."""


def describe_batches(refs: Sequence[BatchRef], names: Mapping[bytes, str]) -> str:
    """Format batches by name or by digest prefix, for example `[a b]`."""
    return "[" + " ".join(names.get(ref.digest, ref.digest[:3].hex()) for ref in refs) + "]"


def describe_message(value: Any, names: Mapping[bytes, str]) -> str:
    """Format a message or a nested value for display.

    Views and positions become `v1` and `p7`, batches `[a b]`, certificates `prepare v0 p1 for [a] by n0 n1 n2`. Other
    numbers follow the name of their field. A vote says what it is for: a name from `names`, `nil` for the zero digest,
    or the start of an unknown digest. Other digests and signatures are omitted.
    """
    match value:
        case BatchRef():
            return describe_batches((value,), names)
        case Statement():
            subject = _subject(value.content, names)
            return f"{value.kind} v{value.view} p{value.position}" + (f" for {subject}" if subject else "")
        case QuorumCertificate():
            return f"{describe_message(value.statement, names)} by {' '.join(f'n{signer}' for signer in value.signers)}"
        case CheckpointCertificate():
            return str(value.position)
        case bytes():
            return value[:3].hex()
        case tuple() | list():
            return "{" + ", ".join(describe_message(one, names) for one in value) + "}"
        case msgspec.Struct():
            return " ".join([*_name(value), *_fields(value, names)])
    return str(value)


def _subject(digest: bytes, names: Mapping[bytes, str]) -> str | None:
    return "nil" if digest == ZERO_DIGEST else names.get(digest)


def _name(value: msgspec.Struct) -> list[str]:
    """Return a list with the message's type name, or an empty list for an untagged nested struct."""
    return [type(value).__name__] if value.__struct_config__.tag is not None else []


def _fields(value: msgspec.Struct, names: Mapping[bytes, str]) -> list[str]:
    out: list[str] = []
    for name in value.__struct_fields__:
        field = getattr(value, name)
        match field:
            case bytes() if isinstance(value, SignedMessage) and field == value.statement().content:
                out.append(f"for {_subject(field, names) or field[:3].hex()}")
            case bytes() | None:
                continue
            case bool():
                out += [name] if field else []
            case int() if name in _SHORT:
                out.append(f"{_SHORT[name]}{field}")
            case BatchRef() | QuorumCertificate():
                out.append(describe_message(field, names))
            case tuple() if name == "refs" or _are_batches(field):
                out.append(describe_batches(field, names))
            case msgspec.Struct() if field.__struct_config__.tag is not None:
                out.append(f"({describe_message(field, names)})")
            case _:
                out.append(f"{name}={describe_message(field, names)}")
    return out


def _are_batches(value: tuple[Any, ...]) -> bool:
    return bool(value) and all(isinstance(one, BatchRef) for one in value)
