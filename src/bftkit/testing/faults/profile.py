"""Fault profiles: the kinds, rates and severity of the faults in a run, either fixed or drawn from a seed.

Drawn profiles use swarm testing (Groce et al., "Swarm Testing", ISSTA 2012): each seed enables a random subset of the
faults at random rates. Runs with every fault at once would hide bugs that only show when one fault is frequent.
"""

from random import Random
from typing import Any

import msgspec

from bftkit.errors import ConfigurationError
from bftkit.testing.faults.disk_files import CrashMode


class Profile(msgspec.Struct, frozen=True):
    """The faults and the load of one simulated run.

    A delay is a pair `(minimum, spread)` in virtual time; actual values lie between `minimum` and `minimum + spread`.

    Attributes:
        name: The name under which reports show the profile.
        duration_ms: Duration of the fault phase, after which all faults heal.
        link_us: Minimum and spread of the message delay.

            Each network link uses a random fraction of the spread.
        connect_us: Minimum and spread of the time that it takes to open a session.
        in_order: Whether each link delivers messages in order, like a TCP connection.
        adversarial: Whether the adversary attacks the chain, phase by phase.
        loss: Fraction of messages that are lost.
        duplication: Fraction of messages that arrive twice.
        spike: Fraction of messages whose delay is multiplied by 100.
        replay: Fraction of messages that trigger the replay of an old message from any link and session.
        partitions: Number of network partitions that split the nodes into two sides.
        partial_partitions: Number of partitions in which at least one node can still reach both sides.
        cuts: Number of link failures that drop all messages in one direction.
        flaps: Number of connections that repeatedly break and reopen, about twice per leader timeout.
        clogs: Number of rounds in which links are blocked one by one, without loss, and released in random order.
        throttles: Number of periods in which some of a node's links have low bandwidth.
        narrow_links: Number of periods in which some machines have a slow uplink or downlink, so that queues grow.
        lost_bulk: Number of periods in which some of a node's links drop only proposals and blocks.
        resets: Number of connection resets.
        crashes: Number of single-node crashes at random times.
        crashes_at_output: Number of single-node crashes between two outputs of one turn.
        crashes_in_disk: Number of single-node crashes during a disk operation.
        crashes_in_recovery: Number of crashes that are followed by more crashes during recovery.
        crash_loops: Number of periods in which a node crashes repeatedly.
        power_cuts: Number of simultaneous crashes of all nodes.
        sync_errors: Number of failed disk syncs, each of which forces the node to restart.
        full_disks: Number of periods in which a disk is full.
        stalled_disks: Number of periods in which a disk's syncs take up to half a second.
        crawling_disks: Number of periods in which the syncs of several disks take up to two leader timeouts.
        short_writes: Number of partial writes, each of which forces the node to restart.
        io_errors: Number of failed writes, each of which forces the node to restart.
        pauses: Number of times that a node freezes and later resumes.
        clock_leaps: Number of forward clock jumps.
        refusals: Number of periods in which some applications refuse the blocks of all other validators.
        price_moves: Number of times that all earlier blocks become invalid, which each application notices at another
            time.
        slow_builders: Number of periods in which some applications' `propose` is slow, or hangs.
        slow_applications: Number of periods in which `validate`, `execute` or `commit` takes up to two leader timeouts
            on several nodes.
        key_failures: Number of periods in which some validators' keys fail to make all, or half, of their signatures.
        lost_data: Whether an operator empties the data directory of a node, puts back a copy of it, or mounts the
            volumes of several nodes late. A chain of a replicated class leaves this fault out.
        rotten_blocks: Number of bits that flip in the stored blocks of one node. A chain of a replicated class leaves
            this fault out too.
        outage_ms: Duration of one long fault that follows the others, such as a partition or applications that all
            disagree.
        clock_rates: Clock rates for nodes to draw from, in microseconds per millisecond of virtual time.
        byzantine: Number of Byzantine validators, which is reduced to fewer than a third of the validators and of the
            power.
        twins: Whether the first Byzantine validator runs as twins: two correct instances that share one key.
        down_ms: Duration of a node's downtime or of a link failure, in milliseconds.
        crash_modes: Crash modes to draw from, which determine the unsynced writes that survive a crash.
        sync_us: Minimum and spread of the log sync latency.
        apply_us: Minimum and spread of the duration of one call to the application.
        swaps: Number of hot swaps that operators request through the configuration.
        transactions: Number of transactions that are submitted during the fault phase.
        barriers: Number of barriers that random nodes request during the fault phase.
        real_signatures: Whether to use Ed25519 instead of simulated signatures, which are faster and also unforgeable.
    """

    name: str = "calm"
    duration_ms: int = 4_000
    link_us: tuple[int, int] = (200, 1_000)
    connect_us: tuple[int, int] = (500, 20_000)
    in_order: bool = True
    adversarial: bool = False
    loss: float = 0.0
    duplication: float = 0.0
    spike: float = 0.0
    replay: float = 0.0
    partitions: int = 0
    partial_partitions: int = 0
    cuts: int = 0
    flaps: int = 0
    clogs: int = 0
    throttles: int = 0
    lost_bulk: int = 0
    resets: int = 0
    crashes: int = 0
    crashes_at_output: int = 0
    crashes_in_disk: int = 0
    crashes_in_recovery: int = 0
    crash_loops: int = 0
    power_cuts: int = 0
    sync_errors: int = 0
    full_disks: int = 0
    stalled_disks: int = 0
    short_writes: int = 0
    io_errors: int = 0
    pauses: int = 0
    clock_leaps: int = 0
    refusals: int = 0
    price_moves: int = 0
    slow_builders: int = 0
    key_failures: int = 0
    outage_ms: int = 0
    clock_rates: tuple[int, ...] = (1_000,)
    byzantine: int = 0
    twins: bool = False
    down_ms: tuple[int, int] = (20, 800)
    crash_modes: tuple[CrashMode, ...] = (CrashMode.TORN,)
    sync_us: tuple[int, int] = (100, 400)
    apply_us: tuple[int, int] = (20, 200)
    swaps: int = 0
    transactions: int = 12
    barriers: int = 6
    real_signatures: bool = False
    lost_data: bool = False
    rotten_blocks: int = 0
    narrow_links: int = 0
    crawling_disks: int = 0
    slow_applications: int = 0


_MAX_FAULTS = {
    "crashes": 6,
    "crashes_at_output": 5,
    "crashes_in_disk": 8,
    "crashes_in_recovery": 3,
    "crash_loops": 2,
    "power_cuts": 2,
    "sync_errors": 3,
    "full_disks": 3,
    "stalled_disks": 2,
    "short_writes": 3,
    "io_errors": 4,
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
    "refusals": 3,
    "price_moves": 4,
    "slow_builders": 3,
    "key_failures": 4,
    "narrow_links": 3,
    "crawling_disks": 2,
    "slow_applications": 2,
}
"""Maximum number of planned faults of each kind."""

PLANNED = tuple(_MAX_FAULTS)
"""Names of the `Profile` fields that count faults scheduled before the run starts."""

CALM = Profile()
"""The profile without faults."""

_RATES = {"loss": 0.25, "duplication": 0.2, "spike": 0.05, "replay": 0.1}
"""Maximum rate of each fault that affects a fraction of the messages."""

_NETWORK = (*_RATES, "reorder", "adversarial", "partitions", "partial_partitions", "cuts", "flaps", "clogs",
            "throttles", "lost_bulk", "resets")  # fmt: skip
_CRASH = ("crashes", "crashes_at_output", "crashes_in_disk", "crashes_in_recovery", "crash_loops", "power_cuts",
          "pauses", "slow_apply")  # fmt: skip
_DISK = ("sync_errors", "full_disks", "stalled_disks", "short_writes", "io_errors", "slow_disk", "crashes_in_disk",
         "power_cuts")  # fmt: skip
_CLOCK = ("clock_rates", "clock_leaps", "pauses")
_APPLICATION = ("refusals", "price_moves", "slow_builders", "slow_apply")

_CLASSES = {
    "calm": (),
    "network": _NETWORK,
    "crash": _CRASH + _DISK,
    "disk": _DISK,
    "clock": _CLOCK,
    "application": (*_APPLICATION, "outage"),
    "byzantine": (*_NETWORK, "outage", "byzantine"),
    "all": (*_NETWORK, *_CRASH, *_DISK, *_CLOCK, *_APPLICATION, "outage", "byzantine"),
}
"""The faults from which each named profile draws."""

_DRAWN_APART = {
    "key_failures": ("keys", ("application", "all")),
    "narrow_links": ("narrow links", ("network", "byzantine", "all")),
    "crawling_disks": ("crawling disks", ("disk", "crash", "all")),
    "slow_applications": ("slow applications", ("application", "all")),
}
"""Further faults, each with its own random stream and its profiles. A new one changes no other fault of a seed."""

PROFILES = tuple(_CLASSES)
"""The names that `profile_of` accepts."""

_SHARES = (0.15, 0.3, 0.5)
"""Possible values for the fraction of a profile's fault kinds that a seed enables."""

_FIXED_SHARES = {"adversarial": 0.5, "crashes_in_disk": 0.5, "byzantine": 0.45, "outage": 0.12}
"""The fraction of seeds that enable a fault, for faults that do not depend on the seed's share."""

_ATTACK_MS = 1_500
"""Extra duration of the fault phase under the adversary, because each failed view takes a timeout."""

_ROTTEN_BLOCKS = 4
"""Number of flipped bits in a run with that fault."""

_REAL_SIGNATURES = 100
"""Inverse of the probability that a simulation uses real Ed25519 signatures."""


def profile_of(profile: str | Profile, seed: int) -> Profile:
    """Return a `Profile` unchanged, or draw a random subset of the faults in a named profile.

    Raises:
        ConfigurationError: The name is unknown.
    """
    if isinstance(profile, Profile):
        return profile
    if profile not in _CLASSES:
        raise ConfigurationError(f"unknown profile {profile!r}: choose one of {', '.join(PROFILES)}")
    random, possible = Random(f"{seed}/profile"), _CLASSES[profile]
    share = random.choice(_SHARES)
    on = {fault for fault in dict.fromkeys(possible) if random.random() < _FIXED_SHARES.get(fault, share)}
    byzantine = random.choice((1, 1, 1, 31)) if "byzantine" in on or profile == "byzantine" else 0
    twins = byzantine > 0 and random.random() < 0.2
    if "adversarial" in on and "byzantine" in possible and not byzantine and random.random() < 0.25:
        byzantine, twins = 1, True  # twins provide the conflicting messages that the adversary needs for a fork
    counts: dict[str, Any] = {kind: random.randint(1, most) for kind, most in _MAX_FAULTS.items() if kind in on}
    rates: dict[str, Any] = {kind: random.random() * most for kind, most in _RATES.items() if kind in on}
    for kind, (stream, profiles) in _DRAWN_APART.items():
        apart = Random(f"{seed}/{stream}")
        if profile in profiles and apart.random() < share:
            counts[kind] = apart.randint(1, _MAX_FAULTS[kind])
    return Profile(
        name=profile,
        duration_ms=(random.randint(800, 2_500) if possible else 1_000) + _ATTACK_MS * ("adversarial" in on),
        link_us=(random.choice((50, 200, 1_000)), random.choice((200, 1_000, 5_000, 20_000))),
        in_order="reorder" not in on,
        adversarial="adversarial" in on,
        **rates,
        **counts,
        outage_ms=random.randint(120_000, 300_000) * ("outage" in on),
        clock_rates=random.choice(((900, 1_100), (990, 1_010), (900, 1_000))) if "clock_rates" in on else (1_000,),
        byzantine=byzantine,
        twins=twins,
        down_ms=(random.choice((1, 20, 100)), random.choice((50, 500, 2_000))),
        crash_modes=tuple(mode for mode in CrashMode if random.random() < 0.6) or (CrashMode.TORN,),
        sync_us=(100, 20_000) if "slow_disk" in on else (50, 400),
        apply_us=(20, 50_000) if "slow_apply" in on else (10, 200),
        swaps=random.choice((0, 0, 1, 1, 2, 4)),
        transactions=random.randint(4, 16),
        real_signatures=random.randrange(_REAL_SIGNATURES) == 0,
        lost_data=profile in ("disk", "crash", "all") and Random(f"{seed}/lost data").random() < share,
        rotten_blocks=_ROTTEN_BLOCKS * (profile in ("disk", "all") and Random(f"{seed}/rot").random() < share),
    )
