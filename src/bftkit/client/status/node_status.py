"""The status of a node, as its program, operators' tools and `bftkit cluster status --json` get it."""

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Integer, LongText, Name, Text
from bftkit.core.membership import Names
from bftkit.core.quorum import FaultModel
from bftkit.errors import Activity
from bftkit.protocol.reconfig.tolerance import Tolerance

_ENTRIES = Meta(max_length=4_096)

TIME_AHEAD_MS = 10_000
"""An agreed time that is further ahead of a clock is reported as a problem."""

Sentences = Annotated[tuple[LongText, ...], _ENTRIES]
"""Lines of a diagnosis."""

Outcome = Literal["certified", "frozen", "other"]
"""The state that a second execution ends in: the certified one, that of the frozen node, or another one."""


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """Numbers of one stage; all but the depths are sums since the start. None if the stage does not count it."""

    name: LongText
    """Name of its code area, or "workers"."""
    depth: Integer
    """Items that wait now."""
    items: Integer | None = None
    """Items taken."""
    lists: Integer
    """Lists in which the items were taken."""
    waited_us: Integer | None = None
    """Upper bound of the microseconds for which the first item of each list has waited."""
    worked_us: Integer | None = None
    """Microseconds for which the stage worked, or waited for room in the next one."""


class FirstDifference(msgspec.Struct, frozen=True, kw_only=True):
    """The earliest divergence of a frozen node's state; `str` returns a sentence for operators."""

    outcome: Outcome | Literal["unknown"]
    first_height: Integer = 0
    """Lowest height at which the divergence can have begun."""
    last_height: Integer = 0
    """Highest such height; often the same."""
    key: LongText | None = None
    """The first differing key, if the state machine has `digests`."""
    problem: LongText = ""
    """Why the outcome is unknown."""

    def __str__(self) -> str:
        match self.outcome:
            case "certified":
                first, last = self.first_height, self.last_height
                place = f"at height {first}" if first == last else f"between heights {first} and {last}"
                return f"Its state first differs {place}{'' if self.key is None else f', key {self.key}'}."
            case "frozen":
                return "Here the same commands lead to the same state again: compare its bundle on another machine."
            case "other":
                return "The same commands lead to a third state: the application depends on more than the log."
        return f"Its commands cannot be executed again here: {self.problem}."


class Freeze(msgspec.Struct, frozen=True, kw_only=True):
    """Why a node is frozen: its state has diverged, or its disk was rolled back (`forgot`)."""

    forgot: bool = False
    """Whether the log lacks votes that the node has cast."""
    life: Integer | None = None
    """The run of the node whose newest record is missing, if it `forgot`."""
    records: Integer | None = None
    """How many records that run had written."""
    position: Integer | None = None
    """The position at which the state differs from the certified one."""
    height: Integer | None = None
    state_root: LongText | None = None
    certified_state_root: LongText | None = None
    bundle: LongText | None = None
    """Path of the evidence, once it is complete."""
    problem: LongText | None = None
    """Why there is no evidence."""
    difference: FirstDifference | None = None


class AuditHead(msgspec.Struct, frozen=True):
    """The end of a node's audit log."""

    sequence: Integer
    digest: LongText
    waiting: Integer
    """Entries that are not durable yet."""


class Versions(msgspec.Struct, frozen=True, kw_only=True):
    """The release of a node, and the versions that it speaks and writes; `str` returns them in one line."""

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
    """How the last connection, or the last attempt of this node to make one, has ended."""
    refused: bool
    """Whether one of the two has refused the other in that attempt."""


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What a node does, and what it waits for."""

    id: LongText
    """The node's name."""
    versions: Versions
    cluster: LongText
    engine: LongText
    epoch: Integer
    application: LongText
    """Name of the application: the one that it declares, or else that of its class."""
    application_version: Integer
    change: LongText | None
    """Phase of a pending reconfiguration."""
    view: Integer
    """The engine's view, term or round."""
    mode: LongText
    """What the engine does, in a word or two; "frozen" for a frozen node."""
    leader: LongText | None
    """The member that a quorum backs, as in the last `LeaderChanged`."""
    activity: Activity | None = None
    """What the node does while it is not ready; None if it is ready, so that a read succeeds."""
    tolerance: Tolerance | None = None
    """The Byzantine faults that the group tolerates right now, as far as this node knows."""
    position: Integer
    """Last decided position of the log."""
    height: Integer
    """Height of the last decided batch."""
    applied: Integer
    """Height of the last executed batch: that of the roots."""
    stable: Integer
    """Position of the last certified checkpoint."""
    state_root: LongText
    sessions_root: LongText
    quorum: Integer
    """Number of members that decide."""
    waiting_for: LongText | None
    """What must happen before the next commit; None if nothing is pending."""
    waiting_on: Names
    """Members whose message is missing for it."""
    peers: Names
    """Connected members."""
    unconnected: Annotated[dict[Name, MissingLink], _ENTRIES]
    """The other members by name, as far as this node knows why they are not connected."""
    awaits_confirmation: bool
    """Whether the node casts no vote until members in `waiting_on` confirm that its log lacks none of its votes."""
    disk_full: bool
    different_states: LongText | None
    """Why the node takes no commands, if so many members have different states that none gets a quorum."""
    address: LongText | None = None
    """Where the node announces that members reach it; None if it announces no address."""
    client_address: LongText | None = None
    """The same for clients."""
    peer_addresses: Annotated[dict[Name, Text], _ENTRIES] = {}
    """The newest address that the node has of each other member."""
    clients: Integer
    """Connected clients."""
    counters: Annotated[dict[Name, Integer], _ENTRIES]
    """Sums since the start, by name."""
    stages: Annotated[tuple[Stage, ...], _ENTRIES]
    """The queues that a request passes."""
    last_rejection: LongText | None
    """The last message of a peer that was not valid, and why."""
    last_refusal: LongText | None
    """Why the last request of a client was refused."""
    audit: AuditHead | None
    damage: LongText | None
    """Damage that was found on the disk at the start, and how it is repaired."""
    refusals: Sentences
    """The last refused connections."""
    insecure: bool | None
    tls: bool | None
    """Whether connections use TLS; None if the node has none over a network."""
    frozen: Freeze | None
    stall: LongText | None = None
    """The work that has not ended for seconds: a sync or a command. The roots are empty if they wait for it."""
    stalled_command: tuple[Integer, Integer] | None = None
    """Height and index of the command, if `stall` is about one."""
    silent_peers: Names = ()
    """Connected members that have not answered for seconds."""
    fault_model: FaultModel = FaultModel.BYZANTINE
    """The faults that the engine tolerates."""
    view_for_each_position: bool = False
    """Whether `view` rises with the log, and not only when a leader fails."""
    decided_batches: Integer = 0
    """How many batches that this node has made were decided since its start."""
    deciding_ms: Integer = 0
    """The sum of their times from the making to the decision."""
    signer: LongText | None = None
    """The state of its signer: "ready", "silent" or "refusing"; None if the node holds its key itself."""
    signer_problem: LongText | None = None
    """Why the signer is not ready."""
    signer_refusals: Integer = 0
    """Statements that the signer's guard has refused since the node's start."""
    generation: Integer = 0
    """Rises with each restore from a backup; 0 in a cluster that was not restored."""
    time_ahead_ms: Integer = 0
    """How far the agreed time is ahead of the node's clock; 0 if it is not ahead."""


class Silence(StrEnum):
    """Why a node has given no status."""

    NO_ANSWER = "no_answer"
    """It has not answered in time."""
    NOT_DIALLED = "not_dialled"
    """Its port for clients could not be reached at all."""
    STALLED = "stalled"
    """Its event loop is blocked."""
    OTHER = "other"
    """For example, it has refused the connection or the request, or its answer cannot be read."""


class SilentNode(msgspec.Struct, frozen=True):
    """A node that has not answered a request for its status, or not with a valid one."""

    id: str
    error: str
    """What has happened, for people."""
    cause: Silence = Silence.OTHER
    stalled_command: tuple[int, int] | None = None
    """Height and index of the command that does not return, if that is why the node is stalled."""
