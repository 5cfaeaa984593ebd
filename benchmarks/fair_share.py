"""What is left to correct members while f others attack: `python -m benchmarks.fair_share --help`.

Everything is in the simulator's virtual time, at the prices of `bftkit.core.batch` and
`bftkit.replication.replica.message_cost`. So the figures are the same on every machine.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from random import Random

from bftkit.core.batch import most_commands, price_us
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
"""A local network, the default limits, and floods of several times what an account allows."""

REFILL_US = 5_000
"""Pause after which the backlogs of correct members are full again."""

MEASURED_MS = 2_000
"""For how long throughput is measured."""

TURN_MS = 8_000
"""Time after which a faulty leader that has not been replaced is measured as it is."""

Attacks = Mapping[int, tuple[str, ...]]
"""The attacks of each faulty member."""


class Run:
    """A simulated group with the engine's default options, and the work that it has executed for correct members."""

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
        """Wait until the attackers have used their savings, and a lasting leader is correct or has had its chance."""
        self.wait(1_000)
        replica, faulty = self.correct[-1].replica, self.world.checkers.suspects
        for _ in range(len(faulty) * TURN_MS // 500):
            if replica.settings.spec.view_for_each_position or replica.engine.status().leader not in faulty:
                break
            self.wait(500)
        # Where leaders take turns, the first turns of each faulty one cost timeouts, which have a bound of their own.
        self.wait(1_000 + 3_000 * (len(faulty) - 1) * replica.settings.spec.view_for_each_position)

    def throughput(self, ms: int = MEASURED_MS) -> float:
        """Return the part of the next milliseconds for which a correct member executes batches of correct members."""
        replica, origins, work_us = self.correct[-1].replica, {node.index for node in self.correct}, 0
        for _ in range(ms // 100):  # in steps, because the log is trimmed
            before = replica.commits.executed
            self.wait(100)
            refs = (ref for position, ref in replica.commits.batches() if before < position <= replica.commits.executed)
            work_us += sum(price_us(0, most_commands(ref), ref.size) for ref in refs if ref.origin in origins)
        return work_us / (1_000 * ms)

    def lone_delays_ms(self, ms: int) -> list[float]:
        """Return how long each command of a caller took that sends one after the other to a correct member."""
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
    """Return the throughput of the correct members, each with a backlog, as a part of their fair share."""
    run = Run(engine, replicas, attacks, seed)
    run.load([node.index for node in run.correct])
    run.settle()
    return run.throughput() / undisturbed(engine, replicas) * replicas / len(run.correct)


def alone(name: str, replicas: int) -> Attacks:
    """Return one attack by the first f members, which lead first. A tactic comes with the batches that it needs."""
    return dict.fromkeys(range((replicas - 1) // 3), ("full batches", name) if name in TACTICS else (name,))


def combination(seed: int, replicas: int) -> Attacks:
    """Return random attacks for f members; every other time, those that lead first."""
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
    print(f"{given.engine}, {given.replicas} members: what the correct ones get of their fair share; 67% are promised")
    least = float("inf")
    for seed, attacks in cases:
        share = fair_share(given.engine, given.replicas, attacks, seed)
        least = min(least, share)
        print(f"{share:4.0%}  seed {seed}: {dict(attacks)}", flush=True)
    return int(least < 2 / 3)


if __name__ == "__main__":
    sys.exit(main())
