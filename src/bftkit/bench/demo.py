"""The demonstration: start a cluster under load, kill and restart its leader, swap the engine, check the outcome."""

import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from bftkit.admin.processes.cluster import LocalCluster, temporary_testnet
from bftkit.bench.engine_swaps import Swap, Swapper, commit_gap_ms, longest_pause_ms, successor_of
from bftkit.bench.load.environment import environment, syncs_to_disk
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.bench.load.tally import APPLICATION
from bftkit.bench.report.summary import acknowledged_after, all_synced, all_use_tls, observed
from bftkit.bench.results import DemoResult, LeaderKill, MemberReturn, RunEvent
from bftkit.core.quorum import Quorum
from bftkit.errors import BftkitError, NotReady
from bftkit.host.platform import process_age_s
from bftkit.plugins import load_engine

# Times without another explanation count from the start of the process.
KILL_AT_S = 3.0
"""When the leader is killed, at the earliest."""
RESTART_AT_S = 6.0
"""When the killed leader is restarted, at the earliest."""
DOWN_AT_LEAST_S = 2.0
"""How long the killed leader stays down, if the others commit without it by then."""
DOWN_AT_MOST_S = 8.0
SWAP_AT_S = 4.0
"""When the engine is swapped at the earliest; after a kill, only once the killed replica has caught up."""
SWAP_WITHOUT_VICTIM_AT_S = 10.0
"""When the engine is swapped even if the killed replica has not caught up, but not before the planned end."""
AFTER_SWAP_S = 2.0
"""How long the load continues after the swap: so far `commit_gap_ms` looks."""
LATE_S = 30.0
"""How much longer than planned the load continues at most, if something has not happened yet."""
HOLD_S = 32.0
"""The same limit in the load generator, from the end of its measurement."""
BEFORE_AND_AFTER_S = 2.5
"""How long start, last replies and the check of the state take together."""
WORTH_A_LINE_MS = 300
"""Later pauses between commits are reported from this length on."""
TIMEOUT_S = 75.0
"""The demonstration fails if the load has not ended so long after the planned end."""
CAUGHT_UP_WITHIN = 64
"""A replica has caught up if it is at most so many heights behind the highest: under load, it is never level."""


class DemoPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What to show."""

    engine: str = "pbft"
    replicas: int = 4
    seconds: float = 12.0
    kill: bool = True
    swap: str | None = ""
    """The engine to swap to. Empty: choose one, None: do not swap."""
    payload_bytes: int = 128
    outstanding: int = 6400


class Demo:
    """One demonstration.

    `log` receives each line with its time. `show` receives the time, the last status of all replicas, and the commands
    per second.
    """

    def __init__(
        self,
        plan: DemoPlan,
        log: Callable[[float, str], None],
        show: Callable[[float, Sequence[dict[str, Any]], float], None],
    ) -> None:
        self._plan = plan
        self._log = log
        self._show = show
        self._began = time.monotonic() - process_age_s()
        self._status: list[dict[str, Any]] = []
        self._rate = 0.0
        self._has_committed = False
        self._crashed: dict[str, str] = {}
        """Nodes that ended without being killed, each with the message about it."""

        self._must_kill = False
        self._victim = ""
        """The killed leader."""
        self._killed_at = 0.0
        self._height_at_kill = 0
        self._view_at_kill = 0
        self._resumed: dict[str, Any] | None = None
        """The report that replies have resumed, until the new leader is known."""
        self._others_commit = False
        """Whether the others have committed under a new leader."""
        self._restarted = False
        self._returned_at = 0.0
        """When the restarted replica has first answered."""
        self._caught_up: int | None = None
        """How many batches the restarted replica has caught up."""
        self._caught_up_under_load = False

        self._successor = ""
        """The engine to swap to; empty: do not swap."""
        self._request: Future[Swap] | None = None
        self._swap: Swap | None = None
        self._swap_problem = ""
        self._stack = ExitStack()

    def _now(self) -> float:
        return time.monotonic() - self._began

    def run(self) -> DemoResult:
        """Show everything and return the figures; NotReady if the cluster does not start."""
        plan = self._plan
        why_not = no_kill_reason(plan)
        self._must_kill = why_not is None
        if why_not is not None:
            self._log(self._now(), f"- no kill: {why_not}")
        self._successor, why_not = chosen_successor(plan)
        if why_not is not None:
            self._log(self._now(), f"- no swap: {why_not}")
        with temporary_testnet("demo", replicas=plan.replicas, engine=plan.engine, application=APPLICATION) as net:
            config = LoadConfig(
                client=str(net),
                payload_bytes=plan.payload_bytes,
                outstanding=plan.outstanding,
                warm_up_s=0.5,
                seconds=max(2.0, plan.seconds - BEFORE_AND_AFTER_S),
                sessions=min(plan.replicas, 4),
                watch=True,
                hold_s=HOLD_S,
            )
            with LocalCluster(net) as cluster, LoadProcess(config) as load, self._stack:
                self._follow(cluster, load)
                self._after_the_load(load)
                return self._figures(load, on_disk=syncs_to_disk(net), processes=len(cluster.nodes))

    def _follow(self, cluster: LocalCluster, load: LoadProcess) -> None:
        """Handle the load generator's events until its end. Kill, restart and swap when the time has come."""
        deadline = self._plan.seconds + TIMEOUT_S
        ending = False
        while "done" not in load.events:
            if self._now() > deadline:
                raise NotReady("the load generator did not finish in time")
            self._note_crashes(cluster)
            # The timeline shows one undisturbed second before the first event.
            may_act = "progress" in load.events
            if may_act and self._must_kill:
                self._kill_or_restart(cluster)
            if may_act and self._successor and not self._swap_problem:
                try:
                    self._swap_engine(cluster.directory)
                except BftkitError as error:
                    self._swap_problem = str(error)
            is_late = self._now() >= self._plan.seconds + LATE_S
            if not ending and "measured" in load.events and (self._is_complete() or is_late):
                load.enough()
                ending = True
            event = load.next_event(0.05)
            if event is not None:
                self._on_event(event)

    def _is_complete(self) -> bool:
        """Return whether everything has happened for which the load must continue."""
        is_back = self._caught_up is not None or not self._must_kill
        is_swapped = self._swap is not None and time.monotonic() >= self._swap.live_at + AFTER_SWAP_S
        return is_back and (is_swapped or bool(self._swap_problem) or not self._successor)

    def _note_crashes(self, cluster: LocalCluster) -> None:
        for name, node in cluster.nodes.items():
            is_killed = name == self._victim and not self._restarted
            if not is_killed and name not in self._crashed and node.exit_code is not None:
                self._crashed[name] = node.how_it_ended()
                self._log(self._now(), f"x {self._crashed[name]}")

    # -- kill and restart the leader --------------------------------------------------------------

    def _kill_or_restart(self, cluster: LocalCluster) -> None:
        now = self._now()
        if not self._victim:
            if now >= KILL_AT_S and self._status and self._has_committed:
                self._kill_leader(cluster)
        elif not self._restarted:
            down_s = time.monotonic() - self._killed_at
            is_shown = self._others_commit and down_s >= DOWN_AT_LEAST_S and now >= RESTART_AT_S
            if is_shown or down_s >= DOWN_AT_MOST_S:
                node = cluster.nodes[self._victim]
                node.wait(0)
                node.start()
                self._restarted = True
                self._log(self._now(), f"+ started {self._victim} again")

    def _kill_leader(self, cluster: LocalCluster) -> None:
        view, leader = newest_view(self._status)
        if leader is None:
            return
        self._victim = leader
        self._view_at_kill = view
        self._height_at_kill = max(status["applied"] for status in self._status if "applied" in status)
        cluster.nodes[leader].signal(signal.SIGKILL)
        self._killed_at = time.monotonic()
        self._log(self._now(), f"x killed leader {leader}")

    # -- swap the engine --------------------------------------------------------------------------

    def _swap_engine(self, net: Path) -> None:
        """Request the swap when the time has come, and log it when it is complete."""
        if self._request is None:
            is_back = self._caught_up is not None or not self._must_kill
            latest = max(SWAP_WITHOUT_VICTIM_AT_S, self._plan.seconds)
            if self._status and self._now() >= (SWAP_AT_S if is_back else latest):
                swapper = self._stack.enter_context(Swapper(net))
                # Without this a swap needs all replicas, and the killed one may never catch up.
                self._request = swapper.start(self._successor, allow_missing=not is_back)
        elif self._swap is None and self._request.done():
            self._swap = swap = self._request.result()
            self._log(self._now(), swap_line(swap))

    # -- events of the load generator -------------------------------------------------------------

    def _on_event(self, event: dict[str, Any]) -> None:
        at = event["at"] - self._began
        match event["event"]:
            case "first_commit":
                self._has_committed = True
                self._log(at, "first commit")
            case "resumed" if self._killed_at and event["at"] > self._killed_at:
                self._on_resumed(event)
            case "progress":
                self._rate = event["throughput_tx_s"]
            case "measuring":
                self._status = event["status"]
            case "replicas":
                self._status = event["status"]
                self._note_new_leader(event)
                self._note_caught_up(at)
        self._show(at, self._status, self._rate)

    def _on_resumed(self, event: dict[str, Any]) -> None:
        if not self._others_commit:
            # A second, shorter pause may end before the new leader is known. Report the longest.
            if self._resumed is None or event["after_ms"] > self._resumed["after_ms"]:
                self._resumed = event
        elif event["after_ms"] >= WORTH_A_LINE_MS:
            self._log(event["at"] - self._began, f"~ commits again · no commit for {event['after_ms']} ms")

    def _note_new_leader(self, event: dict[str, Any]) -> None:
        """Log that commits have resumed, once a later status names the leader."""
        resumed = self._resumed
        if resumed is None or event["asked_at"] < resumed["at"]:
            return
        view, leader = newest_view(event["status"])
        if leader is None:
            return
        self._resumed = None
        # A pause that ended under the old leader began before the kill.
        if leader != self._victim:
            self._others_commit = True
            self._log(
                resumed["at"] - self._began,
                f"~ commits again, view {self._view_at_kill} -> {view}, leader {leader} · "
                f"no commit for {resumed['after_ms']} ms",
            )

    def _note_caught_up(self, at: float, when: str = "") -> None:
        if not self._restarted or self._caught_up is not None:
            return
        applied = {status["id"]: status["applied"] for status in self._status if "applied" in status}
        own = applied.get(self._victim)
        if own is not None and not self._returned_at:
            self._returned_at = at + self._began
        # A status from before the kill may arrive after it, so the height must have grown since.
        if own is not None and own > self._height_at_kill and own >= max(applied.values()) - CAUGHT_UP_WITHIN:
            self._caught_up = own - self._height_at_kill
            self._log(at, f"+ {self._victim} back, caught up {self._caught_up:,} batches{when}")

    def _after_the_load(self, load: LoadProcess) -> None:
        """Check once more whether the killed replica has caught up: it is easier without load."""
        self._caught_up_under_load = self._caught_up is not None
        self._status = load.events["done"]["status"]
        self._note_caught_up(self._now(), " after the load had ended")

    # -- figures ----------------------------------------------------------------------------------

    def _leader_kill(self, done: dict[str, Any]) -> LeaderKill | None:
        if not self._victim:
            return None
        killed_ms = int(self._killed_at * 1000)
        return LeaderKill(
            leader=self._victim,
            commit_gap_ms=commit_gap_ms(done["replies_ms"], killed_ms),
            longest_pause_ms=longest_pause_ms(done["replies_ms"], killed_ms),
            committed_after=acknowledged_after(done["replies_ms"], done["acknowledged_by"], killed_ms),
            caught_up_batches=self._caught_up,
            caught_up_under_load=self._caught_up_under_load,
        )

    def _member_return(self, replies_ms: list[int]) -> MemberReturn | None:
        if not self._caught_up_under_load:
            return None
        return MemberReturn(member=self._victim, commit_gap_ms=commit_gap_ms(replies_ms, int(self._returned_at * 1000)))

    def _events(self, began: float, replies_ms: list[int]) -> list[RunEvent]:
        found = [(self._killed_at, "kill", self._victim), (self._returned_at, "return", self._victim)]
        if self._swap is not None:
            found.append((self._swap.live_at, "swap", self._swap.record.engine))
        return [
            RunEvent(at - began, kind, who, commit_gap_ms(replies_ms, int(at * 1000)))
            for at, kind, who in sorted(found)
            if at
        ]

    def _figures(self, load: LoadProcess, *, on_disk: bool, processes: int) -> DemoResult:
        done, measured, verdict = load.events["done"], load.events["measured"], load.events["done"]["verdict"]
        leader_kill = self._leader_kill(done)
        missing = what_is_missing(leader_kill, self._plan.outstanding) if self._must_kill else []
        missing += self._crashed.values()
        if self._successor and self._swap is None:
            missing.append(f"the engine was not swapped: {self._swap_problem or 'there was no time left'}")
        return DemoResult(
            verdict=verdict_word(verdict, missing),
            missing=missing,
            engine=self._plan.engine,
            swapped_to=self._swap.record.engine if self._swap is not None else None,
            replicas=self._plan.replicas,
            **observed(load.events),
            events=self._events(load.events["measuring"]["at"], done["replies_ms"]),
            environment=environment(Path(tempfile.gettempdir())),
            agreeing=verdict["agreeing"],
            first_commit_s=round(load.events["first_commit"]["at"] - self._began, 3),
            leader_kill=leader_kill,
            member_return=self._member_return(done["replies_ms"]),
            swap=self._swap.figures(done["replies_ms"]) if self._swap is not None else None,
            tls=all_use_tls(done["status"]),
            fsync=on_disk and all_synced(measured["before"], done["status"]),
            processes=processes,
            seconds=round(self._now(), 2),
        )


def no_kill_reason(plan: DemoPlan) -> str | None:
    """Return why the leader is not killed, or None if it is."""
    if not plan.kill:
        return "disabled by --no-kill"
    faults = Quorum.of(load_engine(plan.engine).fault_model, plan.replicas).faults
    return None if faults else f"a cluster of {plan.replicas} on {plan.engine} tolerates no fault"


def chosen_successor(plan: DemoPlan) -> tuple[str, str | None]:
    """Return the engine to swap to, or an empty name and the reason."""
    if plan.swap is None:
        return "", "disabled by --swap none"
    engine = plan.swap or successor_of(plan.engine, plan.replicas)
    return (engine, None) if engine else ("", f"no other engine tolerates a fault in a cluster of {plan.replicas}")


def swap_line(swap: Swap) -> str:
    """Return the line about a completed swap."""
    record = swap.record
    pause = f" · pause {record.pause_ms} ms" if record.pause_ms is not None else ""
    return f"> swap {swap.before} -> {record.engine} proposed … live at height {record.sealed_at + 1}{pause}"


def newest_view(status: Sequence[dict[str, Any]]) -> tuple[int, str | None]:
    """Return the highest view of any replica and its leader; (0, None) if no replica replied."""
    views = [(replica["view"], replica["leader"]) for replica in status if replica.get("leader")]
    return max(views, default=(0, None))


def what_is_missing(leader_kill: LeaderKill | None, outstanding: int) -> list[str]:
    """List what a demonstration with a killed leader has not shown.

    Up to `outstanding` commands were in flight at the kill. More replies than that prove that new ones were committed.
    """
    if leader_kill is None:
        return ["no leader was killed"]
    missing = []
    if leader_kill.committed_after <= outstanding:
        missing.append(f"no commits after {leader_kill.leader} was killed")
    if leader_kill.caught_up_batches is None:
        missing.append(f"{leader_kill.leader} did not catch up")
    return missing


def verdict_word(verdict: dict[str, Any], missing: Sequence[str]) -> str:
    """Return "violated" after a safety violation, "incomplete" if something was not shown, else "ok"."""
    if verdict["lost"] or verdict["duplicated"] or not verdict["equal_state"]:
        return "violated"
    return "incomplete" if missing else "ok"
