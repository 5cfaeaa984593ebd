"""Cause the faults of a real run at their times, undo them before the verdict, and record what has happened."""

import signal
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import pairwise
from math import inf
from typing import Any, NamedTuple

from bftkit.admin.processes.cluster import STOP_TIMEOUT_S, NodeProcess
from bftkit.bench.engine_swaps import Swap, Swapper
from bftkit.bench.experiment.faults import OUTAGES, ROLES, TimedFault
from bftkit.bench.experiment.network import Topology
from bftkit.bench.experiment.relay import Relay
from bftkit.bench.results import FAILED_SWAP, RunEvent
from bftkit.errors import ClientError, NotReady

LOOK_AHEAD_S = 0.2
"""The members' status is requested so long before a fault, and one round trip more."""
SAME_MOMENT_S = 0.25


class Happening(NamedTuple):
    """An event, on the clock of the replies."""

    at_s: float
    kind: str
    target: str
    took_s: float = 0.0
    """Since the request of a swap. Its pause may be over before the operator learns of the new engine."""


def look_times(faults: Sequence[TimedFault], network: Topology | None) -> tuple[float, ...]:
    """Return when the load generator must request the status: before the first fault, and before each with a role."""
    ahead_s = LOOK_AHEAD_S + (network.longest_delay_ms / 500 if network else 0)
    return tuple(max(0.0, at_s - ahead_s) for at_s in _times_with_look(faults))


def _times_with_look(faults: Sequence[TimedFault]) -> list[float]:
    with_role = [fault.at_s for fault in faults if set(ROLES) & set(fault.target.split("+"))]
    return sorted({*with_role, *sorted(fault.at_s for fault in faults)[:1]})


def pause_after_ms(at_s: float, events_s: Sequence[float], replies_ms: Sequence[int]) -> int | None:
    """Return the whole length of the pause between replies that takes most of the time from one event to the next."""
    begin, end = at_s * 1000, min((each for each in events_s if each > at_s + SAME_MOMENT_S), default=inf) * 1000
    pauses = ((min(later, end) - max(earlier, begin), later - earlier) for earlier, later in pairwise(replies_ms))
    overlap, length = max(pauses, default=(0, 0))
    return length if overlap > 0 else None


def with_pauses(happened: Sequence[Happening], began: float, ended: float, replies_ms: Sequence[int]) -> list[RunEvent]:
    """Return the events of a measurement. If replies never resume, the pause lasts until its end."""
    times = [ended, *(each.at_s - each.took_s for each in happened)]
    replies_ms = [*replies_ms, max([round(ended * 1000), *replies_ms[-1:]])]
    return [
        RunEvent(round(at_s - began, 3), kind, target, pause_after_ms(at_s - took_s, times, replies_ms))
        for at_s, kind, target, took_s in sorted(happened, key=lambda each: each.at_s)
    ]


class ProcessFaults:
    """The faults of one run. Pass it the load generator's events, and call `advance` every few milliseconds."""

    def __init__(
        self,
        faults: Sequence[TimedFault],
        network: Topology | None,
        nodes: Sequence[NodeProcess],
        relay: Relay,
        *,
        swapper: Callable[[], Swapper],
        options: dict[str, dict[str, Any]],
    ) -> None:
        """Prepare; `nodes` has the process of each member, by its index, and `options` those of each next engine."""
        self._options = options
        self._faults, self._network, self._nodes, self._relay, self._swapper = faults, network, nodes, relay, swapper
        starts = [(fault.at_s, True, number) for number, fault in enumerate(faults)]
        ends = [(fault.until_s, False, number) for number, fault in enumerate(faults) if fault.until_s is not None]
        self._steps = deque(sorted(starts + ends))
        self._awaited_looks = deque(_times_with_look(faults))
        self._began = self._ended = inf
        self._leader = 0
        self._active: dict[int, list[int]] = {}
        """The members of each fault that is in force, by its number."""
        self._down: set[int] = set()
        self._swaps: list[tuple[TimedFault, Future[Swap]]] = []
        self._happened: list[Happening] = []

    def on_event(self, event: dict[str, Any]) -> None:
        """Note the start and the end of the measurement, and the leader of the newest view."""
        match event["event"]:
            case "open" if any(fault.kind == "engine" for fault in self._faults):
                self._swapper()  # connects now, not during the measurement
            case "measuring":
                self._began = event["at"]
            case "look":
                self._awaited_looks.popleft()
            case "measured":
                self._ended = self._began + event["seconds"]
        statuses = event.get("status") or ()
        if views := [(each["epoch"], each["view"], each["leader"]) for each in statuses if each.get("leader")]:
            self._leader = [node.name for node in self._nodes].index(max(views)[2])

    def advance(self) -> bool:
        """Do what is due; return whether all is undone and the load may end. NotReady if a member ended by itself."""
        for member, node in enumerate(self._nodes):
            if member not in self._down and not node.is_running:
                raise NotReady(node.how_it_ended())
        while self._steps and self._is_due(self._steps[0][0]):
            _, starts, number = self._steps.popleft()
            (self._start if starts else self._undo)(number)
        for fault, request in [each for each in self._swaps if each[1].done()]:
            self._swaps.remove((fault, request))
            try:
                swap = request.result()
                self._happened.append(Happening(swap.live_at, "swap", fault.target, swap.live_at - swap.asked_at))
            except ClientError as error:
                self._happened.append(Happening(time.monotonic(), FAILED_SWAP, f"{fault.target}: {error}"))
        if self._ended == inf or self._steps:
            return False
        recorded = len(self._happened)
        for number in list(self._active):
            self._undo(number)
        del self._happened[recorded:]  # no part of the experiment
        return not self._swaps

    def events(self, replies_ms: Sequence[int]) -> list[RunEvent]:
        """Return what has happened; `replies_ms` are the times at which clients got replies."""
        return with_pauses(self._happened, self._began, self._ended, replies_ms)

    def _is_due(self, at_s: float) -> bool:
        awaits_look = bool(self._awaited_looks) and self._awaited_looks[0] <= at_s
        return self._began + at_s <= time.monotonic() and not awaits_look

    def _start(self, number: int) -> None:
        fault = self._faults[number]
        if fault.kind == "engine":
            options = self._options[fault.target]
            may_miss = any(each.kind != "engine" for each in self._faults)
            self._swaps.append((fault, self._swapper().start(fault.target, allow_missing=may_miss, options=options)))
            return
        # While no member leads, the first one that runs stands for the leader.
        leader = max(range(len(self._nodes)), key=lambda each: (each not in self._down, each == self._leader))
        members = fault.members(len(self._nodes), self._network, leader, self._down)
        if fault.kind == "restart":
            self._take_down([member for member in members if member not in self._down], signal.SIGKILL)
            self._bring_back(members)
            for held in self._outages():
                held[:] = [member for member in held if member not in members]
            return
        self._active[number] = members
        self._note(fault.kind, members)
        if fault.kind in OUTAGES:
            self._take_down(members, signal.SIGKILL if fault.kind == "kill" else signal.SIGSTOP)
        self._shape_links()

    def _undo(self, number: int) -> None:
        members = self._active.pop(number)
        if self._faults[number].kind in OUTAGES:
            self._bring_back([member for member in members if all(member not in held for held in self._outages())])
        else:
            self._note("heal", members)
            self._shape_links()

    def _outages(self) -> list[list[int]]:
        return [members for number, members in self._active.items() if self._faults[number].kind in OUTAGES]

    def _take_down(self, members: Sequence[int], number: int) -> None:
        self._down.update(members)
        for member in members:
            self._nodes[member].signal(number)
        for member in members if number == signal.SIGKILL else ():
            self._nodes[member].wait(STOP_TIMEOUT_S)

    def _bring_back(self, members: Sequence[int]) -> None:
        stopped = [member for member in members if self._nodes[member].is_running]
        self._note("resume", stopped)
        self._note("restart", [member for member in members if member not in stopped])
        for member in members:
            self._down.remove(member)
            if member in stopped:
                self._nodes[member].signal(signal.SIGCONT)
            else:
                self._nodes[member].start(may_fork=False)  # a forked child would keep the relay's connections open

    def _shape_links(self) -> None:
        active = [(self._faults[number], members) for number, members in self._active.items()]
        self._relay.partitions = tuple(frozenset(members) for fault, members in active if fault.kind == "partition")
        self._relay.slow_ms = {
            member: sum(fault.delay_ms for fault, members in active if member in members)
            for member in range(len(self._nodes))
        }

    def _note(self, kind: str, members: Sequence[int]) -> None:
        if members:
            names = "+".join(self._nodes[each].name for each in members)
            self._happened.append(Happening(time.monotonic(), kind, names))
