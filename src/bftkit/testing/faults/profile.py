"""Fault profiles: what goes wrong in a simulated run, how often and how badly; fixed, or drawn from a seed.

Drawn profiles use swarm testing (Groce et al., "Swarm Testing", ISSTA 2012): each seed enables a random subset of the
faults at random rates. Runs with every fault at once would hide bugs that only show when one fault is frequent.
"""

from random import Random
from typing import Any

import msgspec

from bftkit.errors import ConfigurationError
from bftkit.testing.faults.damage_map import Spare
from bftkit.testing.faults.disk_files import CrashMode


class Profile(msgspec.Struct, frozen=True):
    """The environment of one run. Delays are (least, spread) in virtual microseconds."""

    name: str = "calm"
    duration_ms: int = 4_000
    """How long faults may strike; after that everything heals."""
    link_us: tuple[int, int] = (200, 1_000)
    """Delay of a message. Each link draws its own share of the spread."""
    in_order: bool = True
    """Whether a link keeps the order of its messages, as one connection does."""
    adversarial: bool = False
    """Whether events run in an adversarial order instead of by time: see `AdversarialHeap`."""
    loss: float = 0.0
    """Share of messages lost between two members, and between clients and members."""
    duplication: float = 0.0
    """Share of messages that arrive twice."""
    spike: float = 0.0
    """Share of messages that take a hundred times as long."""
    replay: float = 0.0
    """Share of messages that are accompanied by an old one, from any link and session."""
    corruption: float = 0.0
    """Share of frames that are changed or cut short in transit. Applies only to encoded messages."""
    partitions: int = 0
    """Splits of the members into two groups."""
    partial_partitions: int = 0
    """Splits of some members into two groups that the other members still connect."""
    cuts: int = 0
    """Links that lose all messages in one direction."""
    flaps: int = 0
    """Pairs whose connection opens and closes, about as fast as views time out."""
    clogs: int = 0
    """Rounds in which links are blocked one by one, lose nothing, and are released in random order."""
    throttles: int = 0
    """Links with low bandwidth: each message occupies them for a while."""
    lost_bulk: int = 0
    """Members whose links lose batch bodies and snapshots for a while, and nothing else."""
    resets: int = 0
    """Connections that break and reopen."""
    crashes: int = 0
    """Crashes of single members, at any moment."""
    crashes_at_output: int = 0
    """Crashes of single members between two outputs of one step."""
    crashes_in_disk: int = 0
    """Crashes of single members during a disk operation."""
    crashes_in_recovery: int = 0
    """Members that crash, then crash again several times while they recover."""
    crash_loops: int = 0
    """Members that crash repeatedly for a while."""
    power_cuts: int = 0
    """Crashes of all members at once."""
    failpoints: int = 0
    """Crashes of single members at a named failpoint, see `bftkit.node.failpoints`."""
    sync_errors: int = 0
    """Disk syncs that fail, which stops the member until it is restarted."""
    full_disks: int = 0
    """Disks that are full for a while."""
    stalled_disks: int = 0
    """Disks whose syncs, reads or writes take up to two seconds for a while."""
    short_writes: int = 0
    """Writes that fail halfway, which stops the member until it is restarted."""
    io_errors: int = 0
    """Reads, writes and renames that fail, which stops the member until it is restarted."""
    rot: int = 0
    """Members whose disk loses or misplaces data, as far as `FaultAtlas` allows it."""
    spare: Spare = Spare.QUORUM
    """What disk damage must leave intact. With `Spare.NOTHING`, the group may stop making progress after a loss."""
    set_backs: int = 0
    """Disks that are rolled back to an older copy, if the member may forget its votes or its peers will detect it."""
    wipes: int = 0
    """Disks that are emptied after their member may have voted; it must never vote again."""
    pauses: int = 0
    """Members that freeze for a while and then continue."""
    clock_leaps: int = 0
    """Clocks that jump forward."""
    late_timers: float = 0.0
    """Share of timers that fire up to ten times too late."""
    clock_rates: tuple[int, ...] = (1_000,)
    """Microseconds that a clock counts in a thousand; one rate is drawn for each member."""
    wrong_clocks: int = 0
    """Members whose wall clock is days off, jumps by days, or drifts. With the Byzantine ones, there are at most f."""
    false_times: bool = False
    """Whether the `byzantine` members lie about their clocks, and omit, replay or forge the readings in batches."""
    byzantine: int = msgspec.field(default=0, name="liars")
    """Byzantine members. Together with damaged ones, there are never more than the engine tolerates.

    Recorded cases store this field under the name above.
    """
    twins: bool = False
    """Whether the first Byzantine member is two correct instances with one key instead."""
    attacks: bool = False
    """Whether the other `byzantine` members run a combination of attacks on throughput instead of a behaviour."""
    flood: int = 1
    """Messages that an attack sends to each member in 10 ms."""
    down_ms: tuple[int, int] = (20, 800)
    """How long a member stays down, or a link stays cut."""
    crash_modes: tuple[CrashMode, ...] = (CrashMode.TORN,)
    """What crashes leave of unsynced writes; one mode is drawn for each crash."""
    sync_us: tuple[int, int] = (100, 400)
    """How long a sync of the log takes."""
    apply_us: tuple[int, int] = (20, 200)
    """How long one turn of the apply loop takes."""
    swaps: int = 0
    """Reconfigurations requested during the run: another engine, other options or other members."""
    governs: bool = False
    """Whether a run without a workload has an application that requests reconfigurations too."""
    aimed: bool = False
    """Whether planned faults wait until a reconfiguration is under way."""
    hand_overs: int = 0
    """Leadership transfers requested during the run, if the engine supports them."""
    planned_stops: int = 0
    """Members that stop in order, with a handover, and start again."""
    clients: int = 3
    envelopes: int = 12
    """Requests of each client, besides the one for its session."""
    think_ms: int = 100
    """Longest pause of a client between two requests."""
    repeat: float = 0.0
    """Share of requests that a client also sends to another member, though it need not retry."""
    reads: float = 0.0
    """Share of requests that are accompanied by a read."""
    two_faced: float = 0.0
    """Share of requests for which a client sends other commands under the same sequences to some members."""
    encoded: bool = False
    """Whether messages between members are encoded as frames instead of passed by reference."""
    workers: int = 0
    """Worker processes of each member; they are used only if messages are `encoded`."""
    turn_us: int = 0
    """How long a turn keeps a member busy. What arrives meanwhile is handled together."""
    checks_health: bool = False
    """Whether members judge their health, and so delay their votes while they lag, or hand over the lead."""
    real_signatures: bool = False
    """Whether signatures are Ed25519 instead of tags, which cost nothing and cannot be forged either."""
    checkpoint_interval: int = 8
    snapshot_positions: int = 24
    """See `ReplicaTuning`. Small, so that runs include snapshots, trimming and state transfer."""
    snapshot_spread: float = 0.0
    """See `ReplicaTuning`. With 0, members take their snapshots at the same positions."""
    max_log_bytes: int = 0
    """See `ReplicaTuning`; 0 keeps its default, which no simulated run reaches."""
    segment_bytes: int = 16_384
    """Size of a log segment."""
    max_sessions: int = 0
    """See `Limits`, also for the next three; 0 keeps the workload's.

    With fewer sessions than clients, sessions get evicted.
    """
    session_window: int = 0
    """At least the number of commands in one request."""
    session_reply_bytes: int = 0
    open_batches: int = 0
    clock_ms: int = 0
    """See `Limits`; 0 keeps the workload's. Otherwise a run without a workload has commands that set timers."""
    collect_requests: int = 0
    """How many of the longest requests may wait for a batch; 0 keeps the default of `ReplicaTuning`."""
    signers: int = 0
    """Members whose key is with a signer outside the node; twins are the first of them."""
    signer_faults: float = 0.0
    """Share of requests at which a signer is slow, loses the request, or crashes and stays down for a while."""

    @property
    def faults(self) -> int:
        """Return the number of planned faults."""
        return sum(getattr(self, kind) for kind in PLANNED)


_MOST = {
    "crashes": 6,
    "crashes_at_output": 5,
    "crashes_in_disk": 5,
    "crashes_in_recovery": 3,
    "crash_loops": 2,
    "power_cuts": 2,
    "failpoints": 8,
    "sync_errors": 3,
    "full_disks": 3,
    "stalled_disks": 2,
    "short_writes": 3,
    "io_errors": 4,
    "rot": 2,
    "pauses": 4,
    "clock_leaps": 3,
    "partitions": 4,
    "partial_partitions": 3,
    "cuts": 5,
    "flaps": 2,
    "clogs": 2,
    "throttles": 3,
    "lost_bulk": 4,
    "resets": 6,
}
"""The most planned faults of each kind."""

PLANNED = tuple(_MOST)
"""Fields of a profile that count faults planned before the run, each at one moment."""

CALM = Profile()
"""No faults."""

_NETWORK = ("loss", "duplication", "spike", "replay", "corruption", "reorder", "adversarial", "partitions",
            "partial_partitions", "cuts", "flaps", "clogs", "throttles", "lost_bulk", "resets")  # fmt: skip
_CRASH = ("crashes", "crashes_at_output", "crashes_in_disk", "crashes_in_recovery", "crash_loops", "power_cuts",
          "failpoints", "pauses", "slow_apply")  # fmt: skip
_DISK = ("sync_errors", "full_disks", "stalled_disks", "short_writes", "io_errors", "slow_disk", "rot",
         "crashes_in_disk", "power_cuts")  # fmt: skip
_CLOCK = ("late_timers", "clock_rates", "clock_leaps", "pauses")
_BYZANTINE = ("byzantine", "two_faced")

_EVERYTHING = tuple(dict.fromkeys(_NETWORK + _CRASH + _DISK + _CLOCK + _BYZANTINE))

_CLASSES = {
    "calm": (),
    "network": _NETWORK,
    "crash": _CRASH + _DISK,
    "disk": _DISK,
    "clock": _CLOCK,
    "byzantine": _NETWORK + _BYZANTINE,
    "changes": _EVERYTHING,
    "clocks": _EVERYTHING,
    "governed": _EVERYTHING,
    "signer": _EVERYTHING,
    "all": _EVERYTHING,
}

PROFILES = tuple(_CLASSES)
"""The names that `draw_profile` accepts."""

_ALWAYS = {"byzantine": ("byzantine",)}
"""Faults that a profile always includes."""

_SHARES = (0.15, 0.3, 0.5)
"""Share of its faults that a seed enables."""

_REAL_SIGNATURES = 100
"""One in this many seeds signs with Ed25519."""


def draw_profile(name: str, random: Random) -> Profile:
    """Draw a random subset of the faults that a named profile stands for.

    Raises ConfigurationError for an unknown name.
    """
    if name not in _CLASSES:
        raise ConfigurationError(f"there is no profile {name!r}: use one of {', '.join(PROFILES)}")
    classes = _CLASSES[name]
    share = random.choice(_SHARES)
    always = _ALWAYS.get(name, ())
    on = {fault: random.random() < share or fault in always for fault in classes}

    def rate(fault: str, most: float) -> float:
        return random.random() * most if on.get(fault) else 0.0

    def count(fault: str, most: int) -> int:
        return random.randint(1, most) if on.get(fault) else 0

    counts: dict[str, Any] = {kind: count(kind, most) for kind, most in _MOST.items()}
    rates: dict[str, Any] = {kind: rate(kind, most) for kind, most in _RATES.items()}
    spread = random.choice((200, 1_000, 5_000, 20_000))
    return Profile(
        name=name,
        duration_ms=random.randint(1_000, 4_000) if classes else 1_500,
        link_us=(random.choice((50, 200, 1_000)), spread),
        in_order=not on.get("reorder"),
        adversarial=bool(on.get("adversarial")),
        **rates,
        **counts,
        spare=random.choice((Spare.QUORUM, Spare.COPY, Spare.COPY, Spare.NOTHING)),
        clock_rates=random.choice(((900, 1_100), (990, 1_010), (900, 1_000))) if on.get("clock_rates") else (1_000,),
        byzantine=random.choice((1, 1, 1, 31)) if on.get("byzantine") else 0,
        twins=bool(on.get("byzantine")) and random.random() < 0.2,
        down_ms=(random.choice((1, 20, 100)), random.choice((50, 500, 2_000))),
        crash_modes=tuple(mode for mode in CrashMode if random.random() < 0.6) or (CrashMode.TORN,),
        sync_us=(100, 20_000) if on.get("slow_disk") else (50, 400),
        apply_us=(20, 50_000) if on.get("slow_apply") else (10, 200),
        clients=random.randint(1, 4),
        envelopes=random.randint(4, 16),
        think_ms=random.choice((1, 30, 200)),
        repeat=random.choice((0.0, 0.1, 0.5)) if classes else 0.0,
        encoded=random.random() < 0.1 or rates["corruption"] > 0.0,
        real_signatures=random.randrange(_REAL_SIGNATURES) == 0,
        checkpoint_interval=random.choice((2, 4, 8, 16)),
        snapshot_positions=random.choice((4, 16, 64)),
        segment_bytes=random.choice((4_096, 16_384, 131_072)),
        reads=random.choice((0.0, 0.1, 0.3)),
        **_draw_bounds(random, _SMALL if classes else 0.0),
        workers=random.choice((0, 2)),
        turn_us=random.choice((0, 300, 1_000)),
        checks_health=random.random() < 0.5,
        attacks=bool(on.get("byzantine")) and random.random() < 0.2,
    )


def _draw_bounds(random: Random, rate: float) -> dict[str, Any]:
    """Draw small limits for some of the runs, so that code at the limits is exercised."""
    small = random.random() < rate
    return {name: random.choice(values) for name, values in _BOUNDS.items() if small and random.random() < 0.5}


def profile_of(profile: str | Profile, seed: int) -> Profile:
    """Return a fixed profile unchanged, or draw one by name. Raises ConfigurationError for an unknown name."""
    if isinstance(profile, Profile):
        return profile
    # These have random sources of their own, so that they do not change which other faults a seed draws.
    swaps = Random(f"{seed}/swaps").choice(_MANY_SWAPS if profile == "changes" else _SWAPS)
    image = Random(f"{seed}/disk images").random() if profile in _WITH_BACKUPS else 1.0
    set_backs, wipes = int(image < _SET_BACKS), int(_SET_BACKS <= image < _SET_BACKS + _WIPES)
    hand_overs = Random(f"{seed}/hand-overs").choice(_HAND_OVERS)
    drawn = draw_profile(profile, Random(f"{seed}/profile"))
    if profile == "changes":
        # Few commands and no adversarial order: short runs leave time for more of them.
        drawn = msgspec.structs.replace(
            drawn,
            adversarial=False,
            aimed=True,
            crashes=max(1, drawn.crashes),
            duration_ms=drawn.duration_ms // 4,
            envelopes=2,
            think_ms=30,
        )
    if profile == "clocks":
        drawn = _with_time(drawn, Random(f"{seed}/clocks"))
    if profile == "governed":
        drawn = msgspec.structs.replace(drawn, governs=True)
    if profile == "signer":
        drawn = _with_signers(drawn, Random(f"{seed}/signers"))
    stops = Random(f"{seed}/planned stops").choice(_PLANNED_STOPS) if drawn.crashes else 0
    return msgspec.structs.replace(
        drawn, swaps=swaps, set_backs=set_backs, wipes=wipes, hand_overs=hand_overs, planned_stops=stops
    )


def _with_time(drawn: Profile, random: Random) -> Profile:
    """Return a profile with agreed time, and mostly with clocks that are wrong or lie."""
    lies = random.random() < 0.4
    return msgspec.structs.replace(
        drawn,
        clock_ms=random.choice((50, 250)),
        wrong_clocks=random.choice((0, 1, 31)),
        false_times=lies,
        byzantine=max(drawn.byzantine, int(lies)),
    )


def _with_signers(drawn: Profile, random: Random) -> Profile:
    """Return a profile with signers, and often with a node that is started twice."""
    twins = drawn.twins or random.random() < 0.25
    return msgspec.structs.replace(
        drawn,
        signers=random.choice((1, 2, 31, 31)),
        signer_faults=random.choice((0.0, 0.01, 0.05, 0.2)),
        twins=twins,
        byzantine=max(drawn.byzantine, int(twins)),
        clock_ms=random.choice((0, 0, 0, 250)),
    )


_SWAPS = (0, 0, 1, 1, 2, 4)
"""Draws the number of reconfigurations."""

_MANY_SWAPS = (4, 8)
"""The same for the profile "changes"."""

_HAND_OVERS = (0, 0, 1, 4)
"""Draws the number of leadership transfers."""

_PLANNED_STOPS = (0, 1, 2, 4)
"""Draws the number of planned stops, in runs with crashes."""

_WITH_BACKUPS = ("crash", "disk", "changes", "clocks", "governed", "signer", "all")
"""Profiles that may roll back disks."""

_SET_BACKS = 0.2
"""Share of their runs that roll back a disk."""

_WIPES = 0.1
"""Share of their runs that empty a disk instead."""

_SMALL = 0.25
"""Share of runs that may have small limits."""

_BOUNDS = {
    "max_sessions": (2, 3, 4),
    "session_window": (5, 8, 12),
    "session_reply_bytes": (10, 40, 160),
    "open_batches": (1, 2, 4, 8),
    "collect_requests": (1, 2),
}
"""The small limits to draw from."""

_RATES = {
    "loss": 0.25,
    "duplication": 0.2,
    "spike": 0.05,
    "replay": 0.1,
    "corruption": 0.02,
    "late_timers": 0.3,
    "two_faced": 0.3,
}
"""The highest rate of each fault that hits a share of messages, timers or requests."""
