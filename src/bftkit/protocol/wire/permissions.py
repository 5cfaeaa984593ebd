"""The permission table, which defines the requests that each role may send to a node.

A request that the table does not list is denied to every role.

A node consults the table as soon as it has decoded a request, before it validates the request or does any work for it.
Requests are listed by name, because their types belong to layers above this one.
"""

from enum import StrEnum
from typing import NamedTuple


class SenderRole(StrEnum):
    """The authenticated role of a connection's remote end.

    Each connection has exactly one role.
    """

    CLIENT = "client"
    READER = "reader"
    """A client whose certificate also grants access to blocks and proofs, which show the data of all clients."""
    OPERATOR = "operator"
    """An operator of the organization that runs the node."""
    FOREIGN_OPERATOR = "foreign operator"
    """An operator of another organization, which may follow and deliver reconfigurations and revocations."""
    OBSERVER = "observer"
    LEARNER = "learner"
    MEMBER = "member"


class Permission(NamedTuple):
    """A group of related requests and the roles that may send them."""

    purpose: str
    """A verb phrase that describes the requests.

    It follows "may not" in error messages.
    """
    roles: tuple[SenderRole, ...]
    requests: tuple[str, ...]
    condition: str = ""
    """Additional checks that the node performs, as shown in the reference documentation."""


ENGINE_MESSAGES = "engine messages"
"""Placeholder request name that covers all messages of the current engine."""

BARRIER = "ReadRequest without a query"
"""Placeholder request name for an ordered read that runs no application code."""

_READERS = (SenderRole.READER, SenderRole.OPERATOR)
_CLIENTS = (SenderRole.CLIENT, *_READERS)
_ANY_ORGANIZATION = (*_CLIENTS, SenderRole.FOREIGN_OPERATOR)
_REPLICAS = (SenderRole.LEARNER, SenderRole.MEMBER)

PERMISSIONS = (
    Permission(
        "have requests ordered",
        (*_CLIENTS, SenderRole.OBSERVER),
        ("OpenSession", "SignedCommands", "ReadRequest", "CloseSession"),
        "the client's signature; an observer only forwards them",
    ),
    Permission("order a barrier", (*_ANY_ORGANIZATION, SenderRole.OBSERVER), (BARRIER,), "the client's signature"),
    Permission("select its replies", _ANY_ORGANIZATION, ("Listen",)),
    Permission("check a session", _CLIENTS, ("CheckSession",), "the session belongs to the connection's key"),
    Permission("list revocations", (*_READERS, SenderRole.FOREIGN_OPERATOR), ("GetRevocations",)),
    Permission("deliver a revocation", _ANY_ORGANIZATION, ("RevokeGrant",), "the signature of the grant's issuer"),
    Permission(
        "query the application",
        _CLIENTS,
        ("StaleQuery", "LinearizableQuery", "AwaitChange", "CancelWatch"),
    ),
    Permission(
        "read the status",
        _ANY_ORGANIZATION,
        ("GetStatus", "GetMachine", "GetExplanation", "GetEpochs", "IsChangeClosed"),
    ),
    Permission("look up a transaction", _CLIENTS, ("FindTransaction",)),
    Permission("read blocks and proofs", _READERS, ("GetBlocks", "GetBodies", "ProveBatch", "ProveRow")),
    Permission(
        "deliver a signed reconfiguration",
        _ANY_ORGANIZATION,
        ("SubmitChange",),
        "the signatures of enough operators, or of one operator for its own approval",
    ),
    Permission(
        "fetch a backup, or compact",
        _CLIENTS,
        ("GetSnapshot",),
        "a signature of the connection's key by an operator of the member's own organization",
    ),
    Permission("try a reconfiguration", (SenderRole.OPERATOR,), ("TryChange",)),
    Permission(
        "pause the application's reconfigurations",
        (SenderRole.OPERATOR,),
        ("PauseGoverning",),
    ),
    Permission(
        "follow the group",
        (SenderRole.OBSERVER,),
        ("BeginVisit", "ClaimSlot", "FetchSupply", "FetchConfirmations", "WantRoot", "PassOn"),
    ),
    Permission("fetch a snapshot", (SenderRole.OBSERVER, *_REPLICAS), ("FetchSnapshot",)),
    Permission("fetch old blocks", (SenderRole.OBSERVER, *_REPLICAS), ("FetchHistory",), "a rate limit"),
    Permission("supply old blocks", _REPLICAS, ("HistoryPage",), "the hashes of the blocks"),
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
    Permission("have confirmations relayed", _ANY_ORGANIZATION, ("GetConfirmations",), "a rate limit"),
    Permission("sign for the next epoch", _REPLICAS, ("ReadyVote", "TransitionVote"), "the sender's signature"),
    Permission("report on the epoch", (SenderRole.MEMBER,), ("OfferBodies", "Probe", "VotedPosition")),
    Permission(
        "vote",
        (SenderRole.MEMBER,),
        (ENGINE_MESSAGES, "CheckpointVote", "RootVote", "ChangeVote", "ClockReading", "EpochConfirmation"),
        "the signatures in them",
    ),
)
"""The permission table.

Any request that is not listed is denied.
"""

ALLOWED = frozenset((role, request) for row in PERMISSIONS for role in row.roles for request in row.requests)
"""All permitted (role, request name) pairs."""


def denial(role: SenderRole, request: str) -> str:
    """Return the error message for a request that a role is not allowed to send."""
    row = next((row for row in PERMISSIONS if request in row.requests), None)
    if row is None:
        return f"no role may send {request}"
    if role is SenderRole.FOREIGN_OPERATOR:
        return f"an operator of another organization may not {row.purpose}: ask a member of your own organization"
    advice = "; `bftkit clients add --reader` creates a reader" if row.roles == _READERS else ""
    return f"the role {role} may not {row.purpose}: that needs the role {' or '.join(row.roles)}{advice}"
