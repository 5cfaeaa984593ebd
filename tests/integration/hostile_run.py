"""Measure what one hostile member, or a client that submits too much, can do to the others.

``python -m tests.integration.hostile_run ATTACK...`` starts real processes with mutual TLS and fsync, puts them under
load, attacks them for ``--seconds``, and measures how they recover. ``all`` runs every attack. A member floods the
others with ``--mib-per-s``:

``valid-votes``         valid votes for positions far ahead
``invalid-votes``       the same votes with wrong signatures
``invalid-batches``     batches full of requests with wrong signatures
``valid-batches``       batches full of valid reads of a client of its own
``large-batches``       batches of the greatest length
``paced-requests``      full batches of valid reads, but only a few at a time, as a correct member would
``paced-batches``       batches of the greatest length, a few at a time
``paired-batches``      the same, but each one to all members but one
``split-batches``       the same, but other ones to each member
``offered-batches``     many of them in the name of another member, each behind an offer of it
``small-batches``       batches of one command
``miscounted-batches``  the same, which claim a million
``batch-offers``        offers of batches that do not exist
``body-requests``       requests for the bodies of the last batches
``commit-requests``     requests for the last commits
``chunk-requests``      requests for the chunks of a snapshot
``engine-requests``     requests for the last proposal (PBFT) or blocks (HotStuff)
``withheld-snapshots``  offers of snapshots that it does not have
``chunks``              chunks of a snapshot that no member has requested
``old-commits``         commits that the others have already
``statuses``            statuses far ahead, votes for checkpoints, and the other short messages of synchronisation
``certificates``        the longest view changes and new views (PBFT), or blocks and timeouts (HotStuff)
``empty-frames``        proposals without any content
``pings``               PING and PONG frames
``addresses``           ever newer addresses of its own, in the longest frames; it disconnects so that they are dialled

Or it does its own part badly:

``slow-reader``         it reads very slowly what the others send
``deaf``                it does not read it at all
``reconnects``          it closes its connections and opens new ones, as fast as it can
``handshakes``          it keeps them, and opens more as fast as it can, whose handshakes it fails at the end
``silent-leader``       it votes, and never proposes
``slow-leader``         it proposes so late that the others have almost given up
``fetching-leader``     it never proposes, and fetches the batches that are offered to it, for which their origins pay
``cut-off-leader``      it proposes, but pretends that its links are cut, and fetches what is offered then (HotStuff)
``withholding-leader``  it proposes batches that only it has
``invalid-leader``      it proposes full batches with one wrong signature each
``greedy-leader``       it proposes valid batches of the greatest length, and does not pause as a correct one would
``hoarding-leader``     the same, but it sends them only on request
``repeating-leader``    it adds decided batches, full of valid reads, to each of its proposals

``client-flood`` is a client that submits ``--times`` the commands that the cluster executed before. ``none``
attacks nothing: it shows how much the machine alone changes the figures.

The hostile member is a real node with its real key (`hostile_member`), which does its duty besides. With Raft, members
trust each other, and only ``slow-reader``, ``deaf`` and ``client-flood`` mean anything.

The speed of a shared machine changes by more than the limits allow, also without an attack. So each attack is made
``--runs`` times, each time on a new cluster, and the mean of the runs is judged. A run during which the host of a
virtual machine has taken much of its processors is repeated, good or bad. The report is one JSON document, with
that mean for each attack (see `mean_of`) and, in ``runs``, an object for each run, also for the disturbed ones:

``attack``, ``engine``, ``hostile``  the attack, and who attacks
``throughput_tx_s``       commands answered in a second: before, during and after the attack
``kept``                  during, as a share of before
``kept_for_others``       the same without the commands of a hostile client
``load_cpu``              processors that the load generator has used before, during and after the attack. Its work for
                          a command is about constant, so this follows the throughput, but not the machine's speed
``stolen``                share of the processors that the host has taken before, during and after the attack
``recovery``              throughput of one second as a share of before, beginning at each tenth after the attack
``recovered_s``           time from the end of the attack to the first second with 95 % of the throughput before
``grown_mib``             for each other member, how much its greatest use of memory has grown
``attacker_messages``     what was sent, withheld, delayed or left unread; of a client, its envelopes
``attacker_cpu``          processors that the attacker has used beyond what it used before
``member_cpu``            the same for each other member: less than 0 where the attack leaves it less to do
``rejected``, ``verified``, ``delayed_batches``  for each other member, how much these counters have grown since
``flood``                 the replies to a hostile client, see `client_flood`
``views``, ``lost``, ``executed_twice``, ``unknown``, ``equal_state``, ``tls``, ``fsync``, ``wrong``, ``safe``
                          as in `endurance_run`; the state need only be equal on all other members

The exit code is 0 only if every attack took place and was harmless: see `is_harmless`.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Self

import msgspec

from bftkit.bench.load.cluster import cpu_seconds
from bftkit.bench.load.environment import syncs_to_disk
from bftkit.bench.report.summary import acknowledged_after
from bftkit.core.quorum import FaultModel
from bftkit.errors import NotReady
from bftkit.network.credentials import write_signing_key
from bftkit.plugins import load_engine
from bftkit.wire.auth import SigningKey
from tests.integration import client_flood, hostile_member
from tests.integration.endurance_run import is_safe, outcome
from tests.integration.endurance_stage import LOOK_S, PATIENCE_S, EnduringCluster, Plan, Stage
from tests.integration.hostile_floods import FLOODS

DIALLING_ATTACKS = (hostile_member.RECONNECTS, hostile_member.HANDSHAKES)
MEMBER_ATTACKS = (*FLOODS, *DIALLING_ATTACKS, *hostile_member.READER_ATTACKS, *hostile_member.LEADER_ATTACKS)
CLIENT_ATTACK = "client-flood"
ATTACKS = (*MEMBER_ATTACKS, CLIENT_ATTACK)
NO_ATTACK = "none"
COUNTERS = ("rejected", "verified", "delayed_batches")

KEPT = 0.7
"""Share of the throughput that must remain during an attack."""
KEPT_BESIDE_CLIENT = 0.2
"""The same for the other clients during the attack of a client: it may get as much as they do."""
LEAST = 0.4
"""Share that each run, also a disturbed one, must keep and have again: a mean must not hide a cluster that stops."""
RECOVERED = 0.95
"""Share of the throughput with which the others have recovered."""
RECOVERY_S = 5.0
"""Longest time for that after the attack of a member."""
CLIENT_RECOVERY_S = 30.0
"""The same after the attack of a client, whose accepted commands must still be executed."""
STOLEN = 0.1
"""Share of the processors that the host may take in any part of a run; with more, the run is disturbed."""
ATTEMPTS = 3
"""Most runs for each one that is wanted: on a host that is always busy, the least disturbed ones count."""
GROWN_MIB = 64
"""Most memory that an attack may cost each of the others."""


class HostileCluster(EnduringCluster):
    """A cluster with one hostile member: the first one, which PBFT lets lead first, if it attacks as leader."""

    def __init__(self, folder: Path, attack: str, rate: int, *, as_primary: bool, **how: object) -> None:
        super().__init__(folder, **how)
        self._attack, self._rate = attack, rate
        attacker = self.names[0 if as_primary or attack in hostile_member.LEADER_ATTACKS else -1]
        self.hostile = attacker if attack in MEMBER_ATTACKS else ""

    def __enter__(self) -> Self:
        """Start the members, and wait for the hostile one; NotReady if it does not come up.

        It prepares its flood for seconds. Under load, clients and leaders would learn to avoid it before it attacks.
        """
        super().__enter__()
        deadline = time.monotonic() + PATIENCE_S
        while self.hostile and not self.is_ready(self.hostile):
            if self.pid(self.hostile) is None or time.monotonic() > deadline:
                self.__exit__()
                raise NotReady(f"the hostile member has not come up: {self.log(self.hostile)[-2000:]}")
            time.sleep(LOOK_S)
        return self

    def command(self, name: str) -> list[str]:
        """Return the command that runs a member."""
        if name != self.hostile:
            return super().command(name)
        module = [sys.executable, "-m", hostile_member.__name__, "--parent", str(os.getpid())]
        return [*module, str(self.folder / name), self._attack, str(self._rate)]

    @property
    def honest(self) -> list[str]:
        """List the other members."""
        return [name for name in self.names if name != self.hostile]


class Attack:
    """The attack of the hostile member."""

    def __init__(self, cluster: HostileCluster) -> None:
        self._cluster = cluster

    def cpu_s(self) -> float:
        """Return the processor time that the attacker has used."""
        return cpu_seconds(self._pid) or 0.0

    @property
    def _pid(self) -> int:
        pid = self._cluster.pid(self._cluster.hostile)
        assert pid is not None, f"the hostile member has ended: {self._cluster.log(self._cluster.hostile)[-2000:]}"
        return pid

    def begin(self, throughput: float) -> None:
        """Begin; `throughput` is that of the cluster before."""
        os.kill(self._pid, hostile_member.BEGIN)

    def end(self) -> None:
        """End the attack."""
        os.kill(self._pid, hostile_member.END)

    def report(self, stage: Stage) -> dict[str, Any]:
        """Return the attacker's part of the report."""
        lines = self._cluster.log(self._cluster.hostile).splitlines()
        before, after = (json.loads(line)["messages"] for line in lines if '"event": "attack"' in line)
        return {"attacker_messages": after - before}


class ClientAttack(Attack):
    """The attack of a client, with a key of its own."""

    def __init__(self, cluster: HostileCluster, times: float) -> None:
        super().__init__(cluster)
        self._times = times
        self._process: subprocess.Popen[bytes] | None = None
        self._folder = cluster.folder.parent / "flood"
        shutil.copytree(cluster.folder / "client", self._folder)
        key = self._folder / "keys" / "signing.key"
        key.unlink()
        write_signing_key(key, SigningKey.generate())

    def cpu_s(self) -> float:
        """Return the processor time that the attacker has used."""
        return (cpu_seconds(self._process.pid) or 0.0) if self._process else 0.0

    def begin(self, throughput: float) -> None:
        """Start a client that submits a multiple of the throughput."""
        module = [sys.executable, "-m", client_flood.__name__, "--parent", str(os.getpid())]
        command = [*module, str(self._folder), str(throughput * self._times)]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE)

    def end(self) -> None:
        """Let the client submit nothing more."""
        assert self._process is not None
        self._process.send_signal(client_flood.ENOUGH)

    def report(self, stage: Stage) -> dict[str, Any]:
        """Return the client's report."""
        process = self._process
        assert process is not None and process.stdout is not None
        stage.until(lambda: process.poll() is not None, "the client has looked after its commands")
        flood = json.loads(process.stdout.read())
        return {"attacker_messages": flood["offered"], "flood": flood}


class NoAttack(Attack):
    """The control: every member is correct."""

    def cpu_s(self) -> float:
        """Return 0: there is no attacker."""
        return 0.0

    def begin(self, throughput: float) -> None:
        """Do nothing."""

    def end(self) -> None:
        """Do nothing."""

    def report(self, stage: Stage) -> dict[str, Any]:
        """Return that nothing was sent."""
        return {"attacker_messages": 0}


class HostilePlan(Plan, frozen=True, kw_only=True):
    """The settings of a measurement."""

    seconds: float = 15.0
    """How long the attack lasts."""
    calm_s: float = 6.0
    """How long the load is measured before and after it."""
    warm_up_s: float = 35.0
    """Long: a cluster is faster until its caches are full and `Tally` counts beyond 256, at 1.6 million commands."""
    rate: float | None = None
    mib_per_s: float = 64.0
    """What a flooding member sends to each of the others, if they read it: more than any allowance pays for."""
    as_primary: bool = False
    """Whether that member is the one that PBFT lets lead first."""
    times: float = 10.0
    """What a hostile client submits, as a multiple of the throughput without it."""


def measure(folder: Path, name: str, plan: HostilePlan) -> dict[str, Any]:
    """Attack a new cluster and return the report.

    NotReady where the cluster does not come up, or the load generator gives up.
    """
    rate = int(plan.mib_per_s * 1_048_576)
    cluster = HostileCluster(folder, name, rate, as_primary=plan.as_primary, engine=plan.engine, replicas=plan.replicas)
    with cluster, Stage(cluster, plan) as stage:
        attack = _attack_on(cluster, name, plan)
        stage.until(lambda: "measuring" in stage.load.events, "the load has begun")
        moments, cpu = list[float](), list[dict[str, float]]()

        def next_part() -> None:
            moments.append(time.monotonic())
            used = {one: cpu_seconds(cluster.pid(one) or 0) or 0.0 for one in cluster.honest}
            used |= {"attacker": attack.cpu_s(), "load": cpu_seconds(stage.load.pid) or 0.0}
            cpu.append(used | {"stolen": _stolen_s()})

        next_part()

        stage.until(lambda: "measured" in stage.load.events, "the load has gone on for a while")
        next_part()
        stage.is_hurt = True
        attack.begin(stage.load.events["measured"]["throughput_tx_s"])
        stage.go_on(plan.seconds)
        next_part()
        attack.end()
        stage.go_on(max(plan.calm_s, CLIENT_RECOVERY_S if name == CLIENT_ATTACK else RECOVERY_S + 1))
        next_part()
        said = attack.report(stage)
        stage.load.enough()
        stage.until(lambda: "done" in stage.load.events, "the load has ended")
        cluster.ended()
        more = {one: _cores(cpu, moments, one, 1) - _cores(cpu, moments, one, 0) for one in cpu[0]}
        report = {
            "attack": name,
            "engine": plan.engine,
            "hostile": cluster.hostile or ("client" if name == CLIENT_ATTACK else None),
            **throughput(stage.load.events["done"], moments, (said.get("flood") or {}).get("meanwhile", 0)),
            "load_cpu": [round(_cores(cpu, moments, "load", part), 3) for part in range(3)],
            "stolen": [round(_cores(cpu, moments, "stolen", part), 3) for part in range(3)],
            "grown_mib": {one: round(stage.memory[one].peak - stage.memory[one].before) for one in cluster.honest},
            **said,
            "attacker_cpu": round(more["attacker"], 2),
            "member_cpu": {one: round(more[one], 2) for one in cluster.honest},
            **{what: _counted(stage.load.events, what, cluster.honest) for what in COUNTERS},
            "views": stage.view,
            **outcome(stage.load.events, on_disk=syncs_to_disk(cluster.folder)),
            # The attacker may lag: what the others have not yet read of its flood delays its own synchronisation.
            "equal_state": stage.load.events["done"]["verdict"]["agreeing"] >= len(cluster.honest),
            "wrong": [*cluster.unexcused, *cluster.complaints()][:20],
        }
    return report | {"safe": is_safe(report)}


def _attack_on(cluster: HostileCluster, name: str, plan: HostilePlan) -> Attack:
    if name == CLIENT_ATTACK:
        return ClientAttack(cluster, plan.times)
    return NoAttack(cluster) if name == NO_ATTACK else Attack(cluster)


def _stolen_s() -> float:
    """Return for how long the host has kept an average processor from this machine: the steal time of proc_stat(5)."""
    steal = int(Path("/proc/stat").read_text("ascii").split(maxsplit=9)[8])
    return steal / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def _cores(cpu: Sequence[dict[str, float]], moments: Sequence[float], name: str, part: int) -> float:
    """Return how many processors a process has used in a part of the measurement."""
    return (cpu[part + 1][name] - cpu[part][name]) / (moments[part + 1] - moments[part])


def _counted(events: dict[str, dict[str, Any]], what: str, names: Sequence[str]) -> dict[str, int]:
    """Return how much a counter of some members has grown since the load was measured."""
    before, after = (
        {one["id"]: one["counters"][what] for one in status if "counters" in one}
        for status in (events["measured"]["after"], events["done"]["status"])
    )
    return {name: after[name] - before[name] for name in names if name in after and name in before}


def throughput(done: dict[str, Any], moments: Sequence[float], by_attacker: int = 0) -> dict[str, Any]:
    """Return the throughput in each part of the measurement.

    `moments` are its begin, the begin and the end of the attack, and its end. `by_attacker` commands of a hostile
    client were executed besides during the attack.
    """
    replies_ms, acknowledged_by = done["replies_ms"], done["acknowledged_by"]

    def answered(begin: float, end: float) -> float:
        later = acknowledged_after(replies_ms, acknowledged_by, int(end * 1000))
        return (acknowledged_after(replies_ms, acknowledged_by, int(begin * 1000)) - later) / max(end - begin, 0.001)

    begin, attacked, over, end = moments
    before, during, after = answered(begin, attacked), answered(attacked, over), answered(over, end)
    all_during = during + by_attacker / max(over - attacked, 0.001)
    tenths = range(int((end - over - 1) * 10) + 1)
    recovery = [round(answered(over + tenth / 10, over + tenth / 10 + 1) / max(before, 1.0), 3) for tenth in tenths]
    return {
        "throughput_tx_s": {"before": round(before), "during": round(all_during), "after": round(after)},
        "kept": round(all_during / max(before, 1.0), 3),
        "kept_for_others": round(during / max(before, 1.0), 3),
        "recovery": recovery,
        "recovered_s": _recovered_s(recovery),
    }


def _recovered_s(recovery: Sequence[float]) -> float | None:
    return next((tenth / 10 for tenth, share in enumerate(recovery) if share >= RECOVERED), None)


def _most_stolen(run: dict[str, Any]) -> float:
    """Return the share of the processors that the host has taken in the worst part of a run."""
    return float(max(run["stolen"]))


def repeated(run: Callable[[int], dict[str, Any]], wanted: int) -> dict[str, Any]:
    """Call `run` with 1, 2 and so on until enough runs were undisturbed; return their mean."""
    runs = list[dict[str, Any]]()
    while len(runs) < ATTEMPTS * wanted and sum(_most_stolen(one) <= STOLEN for one in runs) < wanted:
        runs.append(run(len(runs) + 1))
    return mean_of(runs, wanted)


def mean_of(runs: Sequence[dict[str, Any]], wanted: int) -> dict[str, Any]:
    """Return one report for the runs of an attack.

    Throughput and recovery are the mean of the `wanted` least disturbed runs; `disturbed` says how many of these were
    disturbed all the same. Memory, safety and `least` (see `LEAST`) are the worst of all runs.
    """
    counted = sorted(runs, key=_most_stolen)[:wanted]
    recovery = [fmean(shares) for shares in zip(*(run["recovery"] for run in counted), strict=False)]
    return {
        "attack": runs[0]["attack"],
        "engine": runs[0]["engine"],
        **{what: round(fmean(run[what] for run in counted), 3) for what in ("kept", "kept_for_others")},
        "recovered_s": _recovered_s(recovery),
        "least": min(min(run["kept"], max(run["recovery"])) for run in runs),
        "disturbed": sum(_most_stolen(run) > STOLEN for run in counted),
        "grown_mib": {name: max(run["grown_mib"][name] for run in runs) for name in runs[0]["grown_mib"]},
        "attacker_messages": min(run["attacker_messages"] for run in runs),
        "safe": all(run["safe"] and not (run.get("flood") or {}).get("missing") for run in runs),
        "runs": runs,
    }


def is_possible(attack: str, engine: str) -> bool:
    """Return whether members can attack an engine so: members that trust each other could do anything by lies."""
    if attack == "cut-off-leader":
        return engine == "hotstuff"  # only there do members offer batches around a link that seems cut
    is_honest = attack in (CLIENT_ATTACK, NO_ATTACK, *hostile_member.READER_ATTACKS)
    return is_honest or load_engine(engine).fault_model is FaultModel.BYZANTINE


def is_harmless(report: dict[str, Any]) -> bool:
    """Return whether an attack took place, was safe, and cost no more throughput, time and memory than it may."""
    is_client = report["attack"] == CLIENT_ATTACK
    longest, least = (CLIENT_RECOVERY_S, KEPT_BESIDE_CLIENT) if is_client else (RECOVERY_S, KEPT)
    return bool(
        (report["attacker_messages"] > 0 or report["attack"] == NO_ATTACK)
        and report["safe"]
        and report["kept"] >= KEPT
        and report["least"] >= LEAST
        and report["kept_for_others"] >= least
        and report["recovered_s"] is not None
        and report["recovered_s"] <= longest
        and max(report["grown_mib"].values()) <= GROWN_MIB
    )


def _run(folder: Path | None, name: str, plan: HostilePlan, number: int) -> dict[str, Any]:
    """Measure below a folder, or else below a temporary one."""
    with tempfile.TemporaryDirectory() as temporary:
        where = (folder or Path(temporary)) / f"{name}-{number}"
        where.mkdir(parents=True)
        return measure(where, name, plan)


def main(arguments: list[str]) -> int:
    """Run the command."""
    usual = HostilePlan()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("attack", nargs="+", choices=[*ATTACKS, NO_ATTACK, "all"], metavar="ATTACK")
    parser.add_argument("--engine", default=usual.engine)
    parser.add_argument("--replicas", type=int, default=usual.replicas)
    parser.add_argument("--runs", type=int, default=3, help="how often each attack is made")
    parser.add_argument("--seconds", type=float, default=usual.seconds, help="length of the attack")
    parser.add_argument("--calm-s", type=float, default=usual.calm_s, help="how long to measure before and after")
    parser.add_argument("--warm-up-s", type=float, default=usual.warm_up_s, help="how long to wait before that")
    parser.add_argument(
        "--rate", type=float, default=0, help="commands of the load each second; 0: as many as possible"
    )
    parser.add_argument("--outstanding", type=int, default=usual.outstanding, help="commands of the load in flight")
    parser.add_argument("--mib-per-s", type=float, default=usual.mib_per_s, help="a flooding member's, to each other")
    parser.add_argument("--as-primary", action="store_true", help="the first primary of PBFT floods, not a backup")
    parser.add_argument("--times", type=float, default=usual.times, help="what a hostile client submits")
    parser.add_argument("--folder", type=Path, help="where to keep logs and data; a temporary folder by default")
    given = vars(parser.parse_args(arguments))
    asked, folder, runs = given.pop("attack"), given.pop("folder"), given.pop("runs")
    if runs < 1:
        parser.error("--runs must be at least 1")
    plan = msgspec.convert({**given, "rate": given["rate"] or None}, HostilePlan)
    attacks = [name for name in (ATTACKS if "all" in asked else asked) if is_possible(name, plan.engine)]
    if "all" not in asked and len(attacks) < len(asked):
        parser.error(f"{', '.join(name for name in asked if name not in attacks)}: not with {plan.engine}, see --help")
    reports = []
    for name in attacks:
        report = repeated(partial(_run, folder, name, plan), runs)
        reports.append(report)
        sys.stderr.write(
            f"{'ok  ' if is_harmless(report) else 'FAIL'} {plan.engine} {name}: kept {report['kept_for_others']:.0%}, "
            f"recovered after {report['recovered_s']} s, +{max(report['grown_mib'].values())} MiB, "
            f"worst run {report['least']:.0%}, {report['disturbed']} of {runs} runs disturbed"
            f"{'' if report['safe'] else ', NOT SAFE'}\n"
        )
    sys.stdout.write(json.dumps(reports, indent=1) + "\n")
    return 0 if all(map(is_harmless, reports)) else 4


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
