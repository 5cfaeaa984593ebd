"""Run a chain of real processes for a long time, and check for stalls and leaks.

    python -m tests.chain.soak MINUTES

The stake changes and the engine is swapped as in `tests.chain.kills`, whose checks end the run. Node 0 is never killed.
The others are killed in turn, each after the previous victim has caught up, so a quorum is always up. The run fails if
node 0 commits no block for more than --stall-s seconds, or if memory or open files do not level off. Caches take
minutes to fill, so a run of less than 30 minutes only reports growth.
"""

import argparse
import random
import sys
import time
from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace
from itertools import cycle, pairwise
from statistics import median_low, quantiles

import psutil

from tests.chain.kills import GENESIS, Cluster, Node, Record, check, finish, new_cluster, read_records, summary
from tests.platforms.support import memory_mib

BLOCK_INTERVAL_MS = 200
SAMPLE_S = 1.0
LONGEST_GAPS = 10
LEVEL_MINUTES = 30
SLACK_SHARE, SLACK = 0.05, 8
"""What a level figure may gain: a share, and so many MiB or files."""

Samples = dict[tuple[str, str], list[list[float]]]
"""By node and figure, the samples of each third of the run."""


def growth(samples: Samples, victims: Collection[str]) -> list[str]:
    """Name the figures whose median in the last third exceeds that in the second. The first is for warming up.

    A victim starts with empty caches, so its measure is the peak of the second third.
    """
    found = []
    for (name, kind), (_, second, third) in samples.items():
        if not (second and third):
            found.append(f"{name}: {kind} was not sampled in each third")
            continue
        before, after = max(second) if name in victims else median_low(second), median_low(third)
        if after > before * (1 + SLACK_SHARE) + SLACK:
            found.append(f"{name}: {kind} grew from {before} to {after}")
    return found


class Soak:
    """The kills and samples of one run."""

    def __init__(self, cluster: Cluster, minutes: float) -> None:
        self.cluster, self.seconds = cluster, 60 * minutes
        self.survivor, *self.victims = cluster.nodes
        self.samples: Samples = defaultdict(lambda: [[], [], []])
        self.outages: list[tuple[int, float, float, float]] = []
        """For each kill: the victim, and when it was killed, was started and had caught up, in Unix seconds."""
        self.began = time.time()

    def run(self, kill_s: float, rng: random.Random) -> None:
        """Start the nodes, and kill the victims in turn until the time is over."""
        cluster, victims = self.cluster, cycle(self.victims)
        cluster.restart(cluster.nodes)
        cluster.wait_for_growth()
        self.began = time.time()
        while time.time() < self.began + self.seconds:
            self._sample_for(kill_s * rng.uniform(0.5, 1.5))
            victim, killed = next(victims), time.time()
            cluster.kill([victim])
            self._sample_for(rng.uniform(0, kill_s))
            started = time.time()
            victim.start()
            height = cluster.wait_for_growth()
            self.outages.append((victim.number, killed, started, time.time()))
            sys.stderr.write(
                f"{time.strftime('%T')} height {height}: node {victim.number} was away {started - killed:.1f} s, "
                f"back in {time.time() - started:.1f} s; node 0 has {measure(self.survivor)}\n"
            )

    def _sample_for(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self.cluster.request_swap()
            third = min(2, int(3 * (time.time() - self.began) / self.seconds))
            for node in self.cluster.nodes:
                for kind, value in measure(node).items():
                    self.samples[f"node {node.number}", kind][third].append(value)
            time.sleep(min(left, SAMPLE_S))

    def report(self, stall_s: float) -> list[str]:
        """Print the gaps between the survivor's blocks, and the samples. Return the problems."""
        gaps = [
            (after.committed_at - before.committed_at, before, after)
            for before, after in pairwise(read_records(self.survivor.home))
            if after.committed_at > self.began
        ]
        gaps.sort(key=lambda gap: -gap[0])
        cuts = quantiles([gap[0] for gap in gaps], n=100, method="inclusive")
        lines = [f"Gaps between blocks at node 0: median {cuts[49]:.2f} s, 99th percentile {cuts[98]:.2f} s. Longest:"]
        lines += [self._describe(*gap) for gap in gaps[:LONGEST_GAPS]]
        lines.append("Median/peak in each third of the run:")
        for (name, kind), thirds in self.samples.items():
            figures = (f"{median_low(some)}/{max(some)}" if some else "-" for some in thirds)
            lines.append(f"{name} {kind}: {', '.join(figures)}")
        grown = growth(self.samples, [f"node {node.number}" for node in self.victims])
        sys.stdout.write("\n".join([*lines, f"Growth: {grown or 'none'}", ""]))
        stalls = [f"stall of {self._describe(*gap)}" for gap in gaps if gap[0] > stall_s]
        return stalls + (grown if self.seconds >= 60 * LEVEL_MINUTES else [])

    def _describe(self, seconds: float, before: Record, after: Record) -> str:
        parent, header, start, end = (
            before.certificate.result,
            after.block.header,
            before.committed_at,
            after.committed_at,
        )
        facts = [f"{seconds:.2f} s until {time.strftime('%T', time.localtime(end))}", f"block {header.height}"]
        swap = f" after a swap from {before.block.header.engine.name}" if parent.next_engine else ""
        facts.append(header.engine.name + swap)
        if parent.next_validators:
            facts.append("new stake")
        facts += [
            f"node {number} killed at {killed - start:+.1f} s, started at {started - start:+.1f} s"
            for number, killed, started, back in self.outages
            if killed < end and start < back
        ]
        return ", ".join(facts)


def measure(node: Node) -> dict[str, float]:
    """Return the memory and the number of open files of a node, or nothing while it is killed."""
    if node.process is None:
        return {}
    assert node.process.poll() is None, f"node {node.number} has exited with {node.process.returncode}"
    pid = node.process.pid
    return {"memory_mib": round(memory_mib(pid, "RssAnon", "VmSwap"), 1), "files": psutil.Process(pid).num_fds()}


def soak(minutes: float, *, kill_s: float, stall_s: float, seed: int) -> str:
    """Run and check a chain, and return its summary."""
    with new_cluster(replace(GENESIS, block_interval_ms=BLOCK_INTERVAL_MS)) as cluster:
        run = Soak(cluster, minutes)
        run.run(kill_s, random.Random(seed))
        height, seconds = finish(cluster), time.time() - run.began
        problems = run.report(stall_s)
        records = check(cluster, height)
        assert not problems, "\n".join(problems)
    return summary(len(run.outages), records, seconds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("minutes", type=float)
    parser.add_argument("--kill-s", type=float, default=15.0, help="mean time from a recovery to the next kill")
    parser.add_argument("--stall-s", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=1)
    sys.stdout.write(soak(**vars(parser.parse_args())) + "\n")
