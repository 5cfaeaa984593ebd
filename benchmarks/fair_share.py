"""Measure the throughput of correct members while f members attack: `python -m benchmarks.fair_share --help`.

The benchmark runs in virtual time with the library's fixed CPU cost model, so results are the same on every machine.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from random import Random

from bftkit.core.batch import cost_us, max_commands
from bftkit.core.epoch import Limits
from bftkit.testing import Profile, Workload, World
from bftkit.testing.byzantine.attacks import ATTACKS, BACKLOGS, TACTICS, draw_attacks, idle_commands, keep_backlog
from bftkit.testing.engine_specs import spec_of

PROFILE = Profile(
    duration_ms=10**6,
    link_us=(300, 200),
    sync_us=(300, 200),
    apply_us=(0, 1),
    clients=0,
    flood=40,
    turn_us=300,
    checkpoint_interval=128,
    snapshot_positions=512,
    segment_bytes=1 << 22,
)
"""A local network with default limits, and floods at several times the rate limit."""

REFILL_US = 5_000
"""Interval at which the backlogs of correct members are refilled."""

MEASURED_MS = 2_000
"""Duration of a throughput measurement."""

TURN_MS = 8_000
"""Maximum time to wait for each faulty leader to be replaced before measuring."""

Attacks = Mapping[int, tuple[str, ...]]
"""The attacks of each faulty member."""


class Run:
    """A simulated group with default engine options, which measures the work executed for correct members."""

    def __init__(self, engine: str, replicas: int, attacks: Attacks, seed: int = 0, profile: Profile = PROFILE) -> None:
        options, workload = spec_of(engine).options_type(), Workload(limits=Limits())
        self.world = World(
            seed, profile, engine=engine, replicas=replicas, options=options, workload=workload, byzantine=attacks
        )
        self.correct = [node for node in self.world.nodes if node.index not in attacks]
        self.world.start()

    def wait(self, ms: int) -> None:
        """Let virtual time pass."""
        events = self.world.events
        events.after(1_000 * ms, lambda: None)
        events.run(events.now_us + 1_000 * ms)

    def load(self, members: Sequence[int], backlog: tuple[bytes, int, int] = BACKLOGS["full batches"]) -> None:
        """Keep requests waiting at these members from now on."""
        for node in map(self.world.nodes.__getitem__, members):
            node.run_when_resumed(keep_backlog, node, *backlog)
        self.world.events.after(REFILL_US, self.load, members, backlog)

    def settle(self) -> None:
        """Wait until attackers have spent their burst allowance and faulty leaders have had time to be replaced."""
        self.wait(1_000)
        replica, faulty = self.correct[-1].replica, self.world.checkers.suspects
        for _ in range(len(faulty) * TURN_MS // 500):
            if replica.settings.spec.view_for_each_position or replica.engine.status().leader not in faulty:
                break
            self.wait(500)
        # With rotating leaders, each faulty member's first turns cause timeouts, which are bounded separately.
        self.wait(1_000 + 3_000 * (len(faulty) - 1) * replica.settings.spec.view_for_each_position)

    def throughput(self, ms: int = MEASURED_MS) -> float:
        """Run for `ms` milliseconds, and return the fraction spent executing the batches of correct members."""
        replica, origins, work_us = self.correct[-1].replica, {node.index for node in self.correct}, 0
        for _ in range(ms // 100):  # in steps, because the log is trimmed
            before = replica.commits.executed
            self.wait(100)
            refs = (ref for position, ref in replica.commits.batches() if before < position <= replica.commits.executed)
            work_us += sum(cost_us(0, max_commands(ref), ref.size) for ref in refs if ref.origin in origins)
        return work_us / (1_000 * ms)

    def lone_delays_ms(self, ms: int) -> list[float]:
        """Send commands sequentially to a correct member for `ms` milliseconds, and return their latencies."""
        events, delays = self.world.events, list[float]()
        end_us = events.now_us + 1_000 * ms
        while (began_us := events.now_us) < end_us:
            self._call()
            delays.append((events.now_us - began_us) / 1_000)
            self.wait(20)
        return delays

    def _call(self) -> None:
        """Submit a command, and wait until f + 1 correct members have executed it, as a client does."""
        node, positions = self.correct[-1], dict[int, int]()
        replica, events = node.replica, self.world.events
        while not replica.tracks.free_number():
            self.wait(1)
        number = replica.tracks.free_number()
        node.run_when_resumed(keep_backlog, node, idle_commands(1, 1), 1, 1)

        def is_answered() -> bool:
            answers = 0
            for other in self.correct:
                commits = other.replica.commits
                if commits.used.is_used(node.index, number):
                    answers += commits.executed >= positions.setdefault(other.index, commits.position)
            return answers >= replica.settings.membership.quorum.weak

        events.run(events.now_us + 60_000_000, is_answered)


@cache
def undisturbed(engine: str, replicas: int) -> float:
    """Return the throughput with a backlog at every member, and no attack."""
    run = Run(engine, replicas, {})
    run.load(range(replicas))
    run.wait(500)
    return run.throughput()


def fair_share(engine: str, replicas: int, attacks: Attacks, seed: int = 0) -> float:
    """Return the throughput of the correct members, each with a backlog, as a fraction of their fair share."""
    run = Run(engine, replicas, attacks, seed)
    run.load([node.index for node in run.correct])
    run.settle()
    return run.throughput() / undisturbed(engine, replicas) * replicas / len(run.correct)


def alone(name: str, replicas: int) -> Attacks:
    """Assign an attack to the first f members, which lead first. Tactics are combined with full batches."""
    return dict.fromkeys(range((replicas - 1) // 3), ("full batches", name) if name in TACTICS else (name,))


def combination(seed: int, replicas: int) -> Attacks:
    """Assign random attacks to f members, which are the first leaders for half of the seeds."""
    random, faults = Random(seed), (replicas - 1) // 3
    faulty = random.sample(range(replicas), faults) if random.random() < 0.5 else range(faults)
    return {member: draw_attacks(random) for member in faulty}


def main() -> int:
    """Print the share for each attack, or for random combinations; return 1 if one is below two thirds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", default="pbft")
    parser.add_argument("--replicas", type=int, default=4)
    parser.add_argument("--seeds", metavar="A:B", help="random combinations, instead of each attack alone")
    parser.add_argument("attacks", nargs="*", default=ATTACKS, help=f"by default each of: {', '.join(ATTACKS)}")
    given = parser.parse_args()
    cases = [(0, alone(name, given.replicas)) for name in given.attacks]
    if given.seeds:
        cases = [(seed, combination(seed, given.replicas)) for seed in range(*map(int, given.seeds.split(":")))]
    print(f"{given.engine}, {given.replicas} members: fair share achieved by correct members (guaranteed: 67%)")
    least = float("inf")
    for seed, attacks in cases:
        share = fair_share(given.engine, given.replicas, attacks, seed)
        least = min(least, share)
        print(f"{share:4.0%}  seed {seed}: {dict(attacks)}", flush=True)
    return int(least < 2 / 3)


if __name__ == "__main__":
    sys.exit(main())
