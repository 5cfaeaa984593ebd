"""Which role may send which request to a node. A request that the table does not list is denied to every role.

A node consults the table as soon as it has decoded a request, before it validates the request or does any work for it.
Requests are listed by name, because their types belong to layers above this one.
"""

from enum import StrEnum
from typing import NamedTuple


class SenderRole(StrEnum):
    """What the other end of a connection has proved to be. Each connection has exactly one role."""

    CLIENT = "client"
    READER = "reader"
    """A client whose certificate also grants access to blocks and proofs, which show the data of all clients."""
    OPERATOR = "operator"
    OBSERVER = "observer"
    LEARNER = "learner"
    MEMBER = "member"


class Permission(NamedTuple):
    """One row of the table."""

    purpose: str
    """What the requests do, as it continues the words "may not"."""
    roles: tuple[SenderRole, ...]
    requests: tuple[str, ...]
    condition: str = ""
    """What the node verifies next, for the reference page."""


ENGINE_MESSAGES = "engine messages"
"""Stands in the table for all messages of the epoch's engine."""

_READERS = (SenderRole.READER, SenderRole.OPERATOR)
_CLIENTS = (SenderRole.CLIENT, *_READERS)
_REPLICAS = (SenderRole.LEARNER, SenderRole.MEMBER)

PERMISSIONS = (
    Permission(
        "have requests ordered",
        (*_CLIENTS, SenderRole.OBSERVER),
        ("OpenSession", "SignedCommands", "ReadRequest", "CloseSession"),
        "the client's signature; an observer only forwards them",
    ),
    Permission(
        "query the application",
        _CLIENTS,
        ("StaleQuery", "LinearizableQuery", "AwaitChange", "GetChangedHeight", "Listen"),
    ),
    Permission(
        "read the status", _CLIENTS, ("GetStatus", "GetMachine", "GetExplanation", "GetEpochs", "IsChangeClosed")
    ),
    Permission("read blocks and proofs", _READERS, ("GetBlocks", "GetBodies", "ProveBatch", "ProveRow")),
    Permission("deliver a signed reconfiguration", _CLIENTS, ("SubmitChange",), "the signatures of enough operators"),
    Permission("fetch a backup", _CLIENTS, ("GetSnapshot",), "an operator's signature of the connection's key"),
    Permission("try a reconfiguration or move a group", (SenderRole.OPERATOR,), ("TryChange", "OfferEpochs")),
    Permission(
        "follow the group",
        (SenderRole.OBSERVER,),
        ("BeginVisit", "ClaimPlace", "FetchSupply", "FetchConfirmations", "PassOn"),
    ),
    Permission("fetch a snapshot", (SenderRole.OBSERVER, *_REPLICAS), ("FetchSnapshot",)),
    Permission(
        "catch up",
        _REPLICAS,
        ("Ping", "PeerStatus", "FetchBodies", "FetchCommits", "FetchState", "FetchVotedPosition"),
    ),
    Permission(
        "help a replica to catch up",
        _REPLICAS,
        ("BatchBody", "Commits", "StableCheckpoint", "SnapshotAvailable", "SnapshotChunk", "EpochTransitions"),
        "the signatures and proofs in them",
    ),
    Permission("have the epoch confirmed", _REPLICAS, ("ConfirmEpoch",)),
    Permission("have confirmations relayed", _CLIENTS, ("GetConfirmations",), "a rate limit"),
    Permission("sign for the next epoch", _REPLICAS, ("ReadyVote", "TransitionVote"), "the sender's signature"),
    Permission("report on the epoch", (SenderRole.MEMBER,), ("OfferBodies", "Probe", "NoProgress", "VotedPosition")),
    Permission(
        "vote",
        (SenderRole.MEMBER,),
        (ENGINE_MESSAGES, "CheckpointVote", "ChangeVote", "ClockReading", "EpochConfirmation"),
        "the signatures in them",
    ),
)
"""The table."""

ALLOWED = frozenset((role, request) for row in PERMISSIONS for role in row.roles for request in row.requests)
"""Each pair of a role and the name of a request that it may send."""


def denial(role: SenderRole, request: str) -> str:
    """Return the sentence for a pair that is not in `ALLOWED`."""
    row = next((row for row in PERMISSIONS if request in row.requests), None)
    if row is None:
        return f"no role may send {request}"
    advice = "; `bftkit clients add --reader` creates a reader" if row.roles == _READERS else ""
    return f"the role {role} may not {row.purpose}: that needs the role {' or '.join(row.roles)}{advice}"
