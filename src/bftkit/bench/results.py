"""The results of the benchmarks and the demonstration. JSON, tables, CSV and pages are all made from these types.

A figure that was not measured is None. Each result names its `kind`, so `read_result` can read any of them again.
"""

from pathlib import Path
from typing import Any, Literal

import msgspec

from bftkit.bench.experiment.network import Topology
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError

Mode = Literal["clients", "cluster", "simulated"]
FAILED_SWAP = "failed swap"
"""The kind of the event for an engine change that did not take place."""


class Latency(msgspec.Struct, frozen=True):
    """Quantiles of a duration, in milliseconds; None without any sample."""

    p50: float | None = None
    p99: float | None = None
    p999: float | None = None
    max: float | None = None


class Sample(msgspec.Struct, frozen=True):
    """The replies within one interval of a timeline."""

    t_s: float
    """The end of the interval, from the start of the measurement. It begins where the one before ends, or at 0."""
    throughput_tx_s: float
    p50_ms: float | None
    p99_ms: float | None


class RunEvent(msgspec.Struct, frozen=True):
    """A fault or a change, as it happened."""

    t_s: float
    """On the clock of the timeline."""
    kind: str
    """A short word, which marks the event in a plot: "kill", "restart", "swap"."""
    target: str = ""
    """The members concerned, or the new engine."""
    commit_gap_ms: float | None = None
    """The longest time without a reply around the event."""


class Traffic(msgspec.Struct, frozen=True):
    """Messages or bytes that all members together send to each other for one decision, by purpose."""

    ordering: float
    """The engine's messages."""
    spreading: float
    """Batches of commands."""
    other: float


class Interval(msgspec.Struct, frozen=True):
    """One figure over all repeats."""

    median: float
    """A measured value: the lower of the two in the middle if the number of repeats is even."""
    low: float
    high: float
    values: list[float]
    """One per repeat, in the order in which they ran: a steady rise is more than chance."""


class Spread(msgspec.Struct, frozen=True):
    """All figures of one combination over all repeats."""

    repeats: int
    confidence: float
    """The probability that an interval contains the true median; 0 after a single run."""
    figures: dict[str, Interval | None]
    """By key; None if a repeat lacks the figure."""
    timelines: list[list[Sample]] = []
    """That of each repeat, if there are several."""
    events: list[list[RunEvent]] = []
    """Those of each repeat, if there are several: the leader may differ."""


class CheckedResult(msgspec.Struct, frozen=True, kw_only=True):
    """What the check after a load has found, see `load.verdict.Verdict`; None where it cannot tell."""

    lost: int | None
    duplicated: int | None
    equal_state: bool | None
    unknown: int = 0

    @property
    def is_safe(self) -> bool:
        """Whether no violation is known. A command of unknown outcome is none: no client was told of its execution."""
        return not self.lost and not self.duplicated and self.equal_state is not False


class GroupVerdict(CheckedResult, frozen=True, kw_only=True):
    """The check of one group of a sharded cluster."""

    group: int


class Observed(CheckedResult, frozen=True, kw_only=True):
    """What every load on a cluster yields."""

    replicas: int
    committed: int
    throughput_tx_s: float
    tls: bool | None = None
    fsync: bool | None = None
    timeline: list[Sample] = []
    events: list[RunEvent] = []


class Run(Observed, frozen=True, kw_only=True):
    """One combination of settings, real or simulated: see `RunPlan` for those, and `report.figures` for the figures.

    Of several repeats it holds the median of each figure, the `spread`, and the violations of all.
    """

    mode: Mode
    engine: str
    payload_bytes: int
    submit: str
    outstanding: int
    rate: float | None = None
    seconds: float
    envelope_commands: int = 100
    callers: int | None = None
    groups: int = 1
    group: int | None = None
    processes: int | None = None
    application: str | None = None
    commands_digest: str | None = None
    signature_scheme: str | None = "ed25519"
    network: str | None = None
    """The links in words, which differ for different networks; None: loopback."""
    faults: tuple[str, ...] = ()
    """As planned, in the words of `--fault`."""
    engine_options: dict[str, Any] = {}
    """Those that differ from the engine's defaults, such as timeouts that fit the network."""
    link_ms: float | None = None
    """Of a simulated run, as the next two: the delay, if all links have the same."""
    sync_ms: float | None = None
    seed: int | None = None

    measured_s: float
    latency_ms: Latency
    low_load_latency_ms: Latency | None = None
    commit_gap_ms: float | None = None
    """The longest of the `events`."""
    link_delays: float | None = None
    cpu_s_per_1000_tx: float | None = None
    relay_late_p99_ms: float | None = None
    """How much longer than planned the links of a real run took, because the relay waited for a processor."""
    generator_cpu_share: float | None = None
    commands_per_block: float | None = None
    messages_per_block: float | None = None
    signatures_per_block: float | None = None
    fsyncs_per_block: float | None = None
    messages_per_decision: Traffic | None = None
    bytes_per_decision: Traffic | None = None
    within_limit: bool | None = None
    """Of a trial of `bench saturation`."""
    refused: int | None = None
    """Commands that a user's application has refused, or that have failed; `refusal` is the most frequent reason."""
    refused_share: float | None = None
    refusal: str | None = None
    changed_state: bool | None = None
    verdicts: list[GroupVerdict] = []
    repeats: int = 1
    throughput_spread_tx_s: tuple[float, float] | None = None
    spread: Spread | None = None

    @property
    def all_events(self) -> list[list[RunEvent]]:
        """The events of each repeat; `events` are those of the median one."""
        return (self.spread.events if self.spread else []) or [self.events]

    @property
    def is_too_short(self) -> bool:
        """Whether replies took longer than the measurement: its throughput then depends on when it started."""
        return self.latency_ms.p50 is None or self.latency_ms.p50 > self.measured_s * 1000


class LeftOut(msgspec.Struct, frozen=True):
    """A combination that cannot run."""

    engine: str
    replicas: int
    reason: str


class Runs(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", tag="runs"):
    """The result of `bench run` or `bench simulate`. ValueError unless there are runs, and all have its `mode`."""

    mode: Mode
    runs: list[Run]
    left_out: list[LeftOut] = []
    network: Topology | None = None
    notes: list[str] = []
    """Sentences that a reader of the figures needs; they stand below the table and on the page."""
    environment: dict[str, Any] = {}
    """The machine and its software, see `load.environment`."""
    command: str = ""
    """The command line that repeats the measurement."""

    def __post_init__(self) -> None:
        if (modes := {run.mode for run in self.runs}) != {self.mode}:
            raise ValueError(f"a result needs runs of the mode {self.mode} and no others, but has {sorted(modes)}")

    @property
    def is_safe(self) -> bool:
        """Whether all runs are."""
        return all(run.is_safe for run in self.runs)

    @property
    def has_failed_swap(self) -> bool:
        """Whether a planned engine change did not take place, in any repeat."""
        return any(each.kind == FAILED_SWAP for run in self.runs for events in run.all_events for each in events)


class Saturation(Runs, frozen=True, kw_only=True, tag="saturation"):
    """The result of `bench saturation`; `runs` are the closed loop and every trial."""

    rate_tx_s: float | None
    exceeded_at_tx_s: float | None
    closed_loop_tx_s: float
    limit_ms: float
    quantile: str


class SwapFigures(msgspec.Struct, frozen=True, kw_only=True):
    """One engine swap."""

    before: str = msgspec.field(name="from")
    to: str
    sealed_at: int
    pause_ms: int | None
    handover_ms: int | None
    commit_gap_ms: int


class Swaps(Observed, frozen=True, kw_only=True, tag_field="kind", tag="swaps"):
    """The result of `bench swap`."""

    before: str = msgspec.field(name="from")
    to: str
    pairs: int
    swaps: int
    commit_gap_ms: Latency
    median_commit_latency_ms: float | None
    each: list[SwapFigures]
    environment: dict[str, Any] = {}
    command: str = ""


class LeaderKill(msgspec.Struct, frozen=True, kw_only=True):
    """What followed the kill in the demonstration."""

    leader: str
    commit_gap_ms: int
    longest_pause_ms: int | None
    committed_after: int
    caught_up_batches: int | None
    caught_up_under_load: bool


class MemberReturn(msgspec.Struct, frozen=True):
    """The return of the killed member."""

    member: str
    commit_gap_ms: int


class DemoResult(Observed, frozen=True, kw_only=True, tag_field="kind", tag="demo"):
    """The result of `bftkit demo`."""

    verdict: str
    missing: list[str]
    engine: str
    swapped_to: str | None
    agreeing: int
    first_commit_s: float
    leader_kill: LeaderKill | None
    member_return: MemberReturn | None
    swap: SwapFigures | None
    processes: int
    seconds: float
    environment: dict[str, Any] = {}
    command: str = ""


Result = Runs | Saturation | Swaps | DemoResult


def read_result(path: Path) -> Result:
    """Read what a verb printed with `--json`; ConfigurationError if the file contains anything else."""
    try:
        content = msgspec.json.decode(path.read_bytes())
        match content:
            case {"error": reason}:
                raise ConfigurationError(f"{path} contains no figures: that run failed with {reason!r}")
            case {"runs": [{"mode": mode}, *_]}:
                content = {"kind": "runs", "mode": mode} | content  # version 0.1 wrote neither
        result: Result = msgspec.convert(content, Result)
    except DECODE_ERRORS as error:
        raise ConfigurationError(f"{path} is no output of `bftkit bench run --json` or the like: {error}") from error
    return result
