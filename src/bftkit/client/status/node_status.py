"""The node status reported to embedding programs, operator tools and `bftkit cluster status --json`."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Integer, LongText, Name, Number, Text
from bftkit.core.ids import MAX_MEMBERS
from bftkit.core.membership import Names
from bftkit.core.quorum import FaultModel
from bftkit.core.votes import Evidence
from bftkit.errors import Activity, ApplicationError
from bftkit.protocol.reconfig.tolerance import Tolerance

_ENTRIES = Meta(max_length=4_096)

TIME_AHEAD_MS = 10_000
"""How far the agreed time may be ahead of a node's clock before a problem is reported."""

Sentences = Annotated[tuple[LongText, ...], _ENTRIES]
"""Human-readable diagnostic messages."""

Outcome = Literal["certified", "frozen", "other"]
"""The state reached by replaying the log: the certified state, the frozen node's state, or neither."""


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for one pipeline stage.

    All values except `depth` are totals since startup. A value is None if it is not measured.
    """

    name: LongText
    """The stage's name, such as "workers"."""
    depth: Integer
    """Number of items currently queued."""
    items: Integer | None = None
    """Number of items dequeued."""
    lists: Integer
    """Number of batches in which the items were dequeued."""
    waited_us: Integer | None = None
    """Upper bound on the total queueing time of each batch's first item, in microseconds."""
    worked_us: Integer | None = None
    """Time spent working or blocked on the next stage, in microseconds."""


class FirstDifference(msgspec.Struct, frozen=True, kw_only=True):
    """The earliest divergence of a frozen node's state.

    `str()` describes the divergence in one sentence. Only the node's log names the differing key.
    """

    outcome: Outcome | Literal["unknown"]
    first_height: Integer = 0
    """Lowest height at which the divergence may have begun."""
    last_height: Integer = 0
    """Highest height at which the divergence may have begun, which is often equal to `first_height`."""

    def __str__(self) -> str:
        match self.outcome:
            case "certified":
                first, last = self.first_height, self.last_height
                place = f"at height {first}" if first == last else f"between heights {first} and {last}"
                return f"Its state first differs {place}."
            case "frozen":
                return "Replay on this machine gives the same state again: compare its bundle on another machine."
            case "other":
                return "Replay gives a third state: the application depends on more than the log."
        return "Its commands cannot be replayed on this machine."


class Freeze(msgspec.Struct, frozen=True, kw_only=True):
    """Details of why a node is frozen.

    Either the node's state has diverged or, if `forgot` is set, its disk was rolled back.
    """

    forgot: bool = False
    """Whether the log lacks votes that the node has cast."""
    life: Integer | None = None
    """The node incarnation whose latest record is missing, if `forgot` is set."""
    records: Integer | None = None
    """Number of records that the incarnation in `life` had written."""
    position: Integer | None = None
    """The log position at which the node's state differs from the certified state."""
    height: Integer | None = None
    state_root: LongText | None = None
    certified_state_root: LongText | None = None
    bundle: LongText | None = None
    """Path of the evidence bundle, once it is complete."""
    problem: LongText | None = None
    """Why the evidence bundle could not be written."""
    difference: FirstDifference | None = None


class AuditHead(msgspec.Struct, frozen=True):
    """The latest entry in a node's audit log."""

    sequence: Integer
    digest: LongText
    waiting: Integer
    """Number of entries that are not yet durable."""


class Versions(msgspec.Struct, frozen=True, kw_only=True):
    """A node's release, protocol and file format versions.

    `str()` formats the versions on one line.
    """

    release: LongText
    protocol: Integer
    """Newest version of the wire protocol."""
    oldest_protocol: Integer
    log: Integer
    snapshot: Integer
    configuration: Integer

    def __str__(self) -> str:
        oldest = "" if self.oldest_protocol == self.protocol else f"{self.oldest_protocol} to "
        formats = f"log {self.log}, snapshot {self.snapshot}, configuration {self.configuration}"
        return f"bftkit {self.release}, protocol {oldest}{self.protocol}, {formats}"


class MissingLink(msgspec.Struct, frozen=True):
    """Why a node has no connection to a member."""

    reason: LongText
    """Why the last connection, or this node's last connection attempt, ended."""
    refused: bool
    """Whether either side refused the last connection attempt."""


class HeldEvidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Evidence of equivocation, and the epoch whose keys signed it."""

    epoch: Number
    evidence: Evidence


class ApprovedChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A reconfiguration that at least one operator has approved. `str()` describes it on one line."""

    change: Text
    """The change's digest in hexadecimal. Approvals count together only if it is equal."""
    what: LongText
    threshold: Integer
    """Number of approvals that the change needs."""
    approved: Annotated[tuple[Text, ...], Meta(max_length=MAX_MEMBERS)]
    """The operators that approve, each named by its organization, its member or the start of its key."""
    missing: Annotated[tuple[Text, ...], Meta(max_length=MAX_MEMBERS)]
    """The other operators."""

    def __str__(self) -> str:
        needed = self.threshold - len(self.approved)
        missing = f"; missing {needed} of {', '.join(self.missing)}" if needed > 0 else ""
        return f"{self.what}: approved by {', '.join(self.approved)}{missing} (change {self.change[:12]})"


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a node's progress, connections and health.

    Every client may read the status, so it contains no text that the application has produced: no reason, exception or
    key. `application` is the only exception, and is public like the schema.
    """

    id: LongText
    """The node's name."""
    versions: Versions
    cluster: LongText
    engine: LongText
    epoch: Integer
    application: LongText
    """The application's declared name, or else its class name."""
    application_version: Integer
    installed_version: Integer = 1
    """The newest version of the application that the node has loaded."""
    has_failed_migration: bool = False
    """Whether the active version has started without the effects of its migration."""
    change: LongText | None
    """Phase of a pending reconfiguration."""
    approvals: Annotated[tuple[ApprovedChange, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The reconfigurations that operators have approved in this epoch."""
    refused_edit: LongText | None = None
    """Why an edit of the engine in the node's configuration has not led to a request for a hot swap."""
    view: Integer
    """The engine's view, term or round."""
    mode: LongText
    """A short name for the engine's current mode, or "frozen" if the node is frozen."""
    leader: LongText | None
    """The leader backed by a quorum, as of the last `LeaderChanged` event."""
    activity: Activity | None = None
    """What the node is doing while it is not ready, or None once it can serve reads."""
    tolerance: Tolerance | None = None
    """The Byzantine faults that the group tolerates right now, as far as this node knows."""
    position: Integer
    """The last decided log position."""
    height: Integer
    """Height of the last decided batch."""
    applied: Integer
    """Height of the last executed batch, to which `state_root` and `sessions_root` refer."""
    stable: Integer
    """Log position of the last certified checkpoint."""
    state_root: LongText
    sessions_root: LongText
    quorum: Integer
    """Number of members needed for a decision."""
    waiting_for: LongText | None
    """What must happen before the next commit, or None if nothing is pending."""
    waiting_on: Names
    """Members whose messages the node is waiting for."""
    peers: Names
    """Connected members."""
    unconnected: Annotated[dict[Name, MissingLink], _ENTRIES]
    """The reason for each missing connection, by member name, where known."""
    awaits_confirmation: bool
    """Whether the node is abstaining until the members in `waiting_on` confirm that its log contains all its votes."""
    disk_full: bool
    different_states: LongText | None
    """Why the node refuses commands, if the members have diverged so that no state has a quorum."""
    address: LongText | None = None
    """The address that the node advertises to peers, if any."""
    client_address: LongText | None = None
    """The address that the node advertises to clients, if any."""
    peer_addresses: Annotated[dict[Name, Text], _ENTRIES] = {}
    """The latest known address of each peer."""
    clients: Integer
    """Number of connected clients."""
    counters: Annotated[dict[Name, Integer], _ENTRIES]
    """Totals since startup, by counter name."""
    stages: Annotated[tuple[Stage, ...], _ENTRIES]
    """Statistics for the stages that a request passes through."""
    last_rejection: LongText | None
    """The most recent invalid peer message, and why it was rejected."""
    audit: AuditHead | None
    damage: LongText | None
    """Disk corruption found at startup, and how it is being repaired."""
    refusals: Sentences
    """The most recently refused connections."""
    insecure: bool | None
    tls: bool | None
    """Whether connections use TLS, or None if the node does not use a network."""
    frozen: Freeze | None = None
    stall: LongText | None = None
    """The disk sync or command that has been stuck for several seconds.

    If the stall prevents computing them, `state_root` and `sessions_root` are empty.
    """
    stalled_command: tuple[Integer, Integer] | None = None
    """Height and index of the stuck command, if a command caused the stall."""
    silent_peers: Names = ()
    """Connected members that have not answered for several seconds."""
    fault_model: FaultModel = FaultModel.BYZANTINE
    """The faults that the engine tolerates."""
    view_for_each_position: bool = False
    """Whether `view` advances with every log position, rather than only when a leader fails."""
    decided_batches: Integer = 0
    """Number of this node's own batches decided since startup."""
    deciding_ms: Integer = 0
    """Total time from creation to decision for the batches in `decided_batches`."""
    signer: LongText | None = None
    """The remote signer's state ("ready", "silent" or "refusing"), or None if the node holds its own key."""
    signer_problem: LongText | None = None
    """Why the remote signer is not ready."""
    signer_refusals: Integer = 0
    """Number of statements that the signer's double-signing guard has refused since the node started."""
    generation: Integer = 0
    """The cluster's generation, which starts at 0 and increases with each restore from a backup."""
    time_ahead_ms: Integer = 0
    """Milliseconds by which the agreed time is ahead of the node's clock, or 0 if it is not ahead."""
    backfill: LongText | None = None
    """The old blocks that the node is fetching or cannot fetch, or None if its history is complete."""
    evidence: Annotated[tuple[HeldEvidence, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The first evidence of equivocation since startup against each current member.

    A Byzantine node can forge these entries, so verify the signatures before acting on them.
    """


class Silence(StrEnum):
    """Why a node did not report its status."""

    NO_ANSWER = "no_answer"
    """The node did not respond in time."""
    NOT_DIALLED = "not_dialled"
    """The node's client port was unreachable."""
    STALLED = "stalled"
    """The node's event loop is blocked."""
    OTHER = "other"
    """Any other failure, such as a refused connection, a refused request, or a malformed response."""


class SilentNode(msgspec.Struct, frozen=True):
    """A node that did not return a valid status."""

    id: str
    error: str
    """A human-readable description of the failure."""
    cause: Silence = Silence.OTHER
    stalled_command: tuple[int, int] | None = None
    """Height and index of the stuck command, if a command caused the stall."""


def require_migrated(version: int, statuses: Iterable[NodeStatus | SilentNode], needed: int) -> None:
    """Raise ApplicationError if at least `needed` nodes run `version` without the effects of its migration."""
    upgraded = (each for each in statuses if isinstance(each, NodeStatus) and each.application_version == version)
    if sum(each.has_failed_migration for each in upgraded) >= needed:
        raise ApplicationError(
            f"version {version} is active, but its migration has failed and was rolled back; the nodes' logs have the "
            "exception, and the migration of the next version can repair the state"
        )
