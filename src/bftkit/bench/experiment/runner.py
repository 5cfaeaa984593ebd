"""The steps of one run, which are the same on real processes and in virtual time."""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from random import Random
from typing import Any

import msgspec

from bftkit.bench.application import Call
from bftkit.bench.experiment.injector import FaultInjector, FaultRecord, with_pauses
from bftkit.bench.experiment.network import Topology
from bftkit.bench.load.generator import Clock, Load
from bftkit.bench.load.measurement import Measurement
from bftkit.bench.percentiles import percentiles
from bftkit.bench.plan import RunPlan
from bftkit.bench.results import FAILED_SWAP, Caveat, Run
from bftkit.chain import EngineChoice

TIMEOUT_S = 120.0
"""Timeout for the start, for the first replies, for the last ones, and for the states to converge at the end."""
STALLED_SETTLE_S = 1.0
"""How long the members of a stalled chain get to report their states."""
POLL_S = 0.005
"""Interval for polling whether the members are connected, or a hot swap has completed."""
LONGEST_PHASE_S = 5.0
MOST_SKIPPED_TERMS = 16
"""Bounds on the random start of a run, which would otherwise take longer than its measurement."""


class Runner(FaultInjector):
    """One run with its faults. A subclass supplies the members. Call `warm_up`, and then `measure`.

    Repeats must be independent samples of a long run, so the measurement begins at a moment that `random` chooses.
    """

    def __init__(self, plan: RunPlan, clock: Clock, random: Random) -> None:
        faults = sorted(dict.fromkeys(plan.faults), key=lambda fault: fault.at_s)
        super().__init__(faults, plan.network, plan.validators, clock)
        self._plan = plan
        self._random = random
        self._term_s = min(plan.validator_config().genesis.term_ms / 1000, LONGEST_PHASE_S)
        self._load = Load(clock, *plan.share_of(0), self._submit)
        self._engine, self._swaps = plan.engine, list[tuple[str, float]]()
        """The running engine, and the requested ones with the time of each request."""

    def warm_up(self) -> None:
        """Start the members and the load, and wait for a steady state, or until the chain has stalled.

        The first round of replies is not representative, because all streams of a closed loop start together.

        Raises:
            NotReady: The members do not start.
        """
        plan, load = self._plan, self._load
        self._start()
        began = self._clock.now()
        load.start()
        first_round = 1 if plan.rate else len(load.streams)
        self._wait_while_replying(lambda: load.answered >= first_round, plan.first_patience_s)
        round_s = self._clock.now() - began
        if plan.leader_region:
            self._use(self.place_leader(plan.leader_region))
        answered = load.answered
        self._clock.wait(plan.warm_up_s)
        if load.answered >= first_round:
            self._prepare_window(load.answered - answered)
            self._clock.wait(self._random_phase_s(round_s))

    def _random_phase_s(self, round_s: float) -> float:
        """Return how much later the measurement begins, given the time of a round of replies.

        A closed loop is periodic. Without this delay, each repeat would cut the same rounds at the same places. If the
        powers differ, some terms pass too, because the heaviest member always leads first.
        """
        plan = self._plan
        terms = self._random.randrange(min(plan.validators, MOST_SKIPPED_TERMS)) if len(set(plan.powers())) > 1 else 0
        return terms * self._term_s + self._random.uniform(0, round_s)

    def measure(self) -> Run:
        """Inject the faults, run the safety check and return the results.

        A fault without an end lasts until all figures are taken. It is undone only for the safety check.

        Raises:
            NotReady: A member fails.
        """
        plan, load, clock = self._plan, self._load, self._clock
        window, _ = load.measure(plan.seconds)
        for number, fault in enumerate(self._faults):  # at equal times, one fault ends before the next starts
            clock.after(fault.at_s, self._inject, number)
            if fault.until_s is not None:
                clock.after(fault.until_s, self._undo, number)
        clock.after(plan.seconds, self._end)
        costs = self._costs(min((fault.at_s for fault in plan.faults), default=plan.seconds))
        clock.wait(plan.seconds + TIMEOUT_S, lambda: load.has_ended)
        self._wait_while_replying(lambda: not load.in_flight and not self._swaps, plan.patience_s)
        is_stalled = self._is_stalled()
        self._give_up_swaps()
        figures = self._figures(self._measurement(), window.began, costs.get("payloads_per_block"))
        if is_stalled:
            figures["warnings"].append(Caveat.NO_PROGRESS)
        verdict = self._check_safety(is_stalled=is_stalled)
        return Run(**plan.settings() | figures | costs | verdict | self._conditions())

    def _wait_while_replying(self, until: Callable[[], bool], patience_s: float) -> None:
        """Wait for a condition, but not once calls have waited for `patience_s` without any reply."""
        clock = self._clock
        ends_at = clock.now() + max(TIMEOUT_S, patience_s)
        while not until():
            left_s = min(ends_at - clock.now(), patience_s - self._silence_s())
            if left_s < POLL_S:
                return
            clock.wait(left_s, until)

    def _silence_s(self) -> float:
        """Return how long calls have waited since the last reply, and since the last fault began or ended."""
        since = self._load.waits_since
        if since is None:
            return 0.0
        return self._clock.now() - max([since, *(each.at_s for each in self.history)])

    def _is_stalled(self) -> bool:
        """Return whether the chain has stopped replying, and no fault explains that."""
        is_explained = self.has_active_fault and self._load.answered > 0
        return not is_explained and self._silence_s() > self._plan.patience_s - POLL_S

    def _measurement(self) -> Measurement:
        """Give up on the calls in flight, and return what the clients have seen."""
        return self._load.measurement()

    def _has_calls_in_flight(self) -> bool:
        return bool(self._load.in_flight)

    def _figures(self, seen: Measurement, began: float, payloads_per_block: float | None) -> dict[str, Any]:
        """Return the fields of `Run` for a measurement."""
        plan = self._plan
        latency = percentiles(seen.latencies_us)
        link_ms = max(plan.delays_ms) if len(plan.delays_ms) == 1 else None
        bytes_per_s = None if plan.workload else seen.throughput * plan.payload_bytes
        uplink_mbit = plan.uplink_mbit
        return {
            "topology": self.network,
            "committed": seen.answered * plan.batching.payloads_per_call,
            "throughput_tx_s": seen.throughput,
            "throughput_error": None if plan.faults else seen.throughput_error,  # a pause is part of the result
            "committed_bytes_per_s": bytes_per_s,
            "uplink_share": None if bytes_per_s is None or not uplink_mbit else bytes_per_s * 8 / (uplink_mbit * 1e6),
            "unanswered": seen.unanswered,
            "blocks_per_s": seen.throughput / payloads_per_block if payloads_per_block and not plan.faults else None,
            "warnings": [*seen.warnings],
            "latency_ms": latency,
            "link_delays": latency.p50 / link_ms if latency.p50 and link_ms else None,
            "timeline": seen.timeline,
            "events": with_pauses(self.history, began, began + plan.seconds, self._load.replies_ms),
        }

    def _check_safety(self, *, is_stalled: bool) -> dict[str, Any]:
        """Undo the faults, let the members catch up, and return the verdict."""
        self.undo_all()
        if is_stalled:
            self._clock.wait(STALLED_SETTLE_S, self._is_settled)
        else:
            self._clock.wait(TIMEOUT_S, lambda: not self._has_calls_in_flight() and self._is_settled())
        verdict = self._verdict()
        if verdict["unknown"] and not verdict["equal_state"]:
            verdict["equal_state"] = None  # the members are at different heights, so their states say nothing
        return verdict

    def _verdict(self) -> dict[str, Any]:
        """Return the fields of `Run` for the safety check."""
        counts, is_equal = self._state()
        return msgspec.structs.asdict(self._load.verdict(counts, is_equal=is_equal))

    def _end(self) -> None:
        """End the load."""
        self._load.end()

    def _swap(self, engine: str) -> None:
        self._swaps.append((engine, self._clock.now()))
        if len(self._swaps) == 1:
            self._advance_swaps(is_requested=False)

    def _give_up_swaps(self) -> None:
        now = self._clock.now()
        self.history.extend(FaultRecord(now, FAILED_SWAP, f"{engine}: timed out") for engine, _ in self._swaps)
        self._swaps.clear()

    def _advance_swaps(self, is_requested: bool) -> None:
        """Request the oldest hot swap, or look whether it has completed."""
        while self._swaps:
            (engine, asked_at), now = self._swaps[0], self._clock.now()
            if engine == self._engine:
                self.history.append(FaultRecord(now, FAILED_SWAP, f"{engine}: nothing would change"))
            elif is_requested and self._newest_engine() == engine:
                self._engine = engine
                self.history.append(FaultRecord(now, "swap", self._plan.title_of(engine), now - asked_at))
            else:
                if not is_requested:
                    self._request_swap(EngineChoice.of(engine, self._plan.options_for(engine)))
                self._clock.after(POLL_S, self._advance_swaps, True)
                return
            del self._swaps[0]
            is_requested = False

    # --- The members -------------------------------------------------------------------------------------------------

    @abstractmethod
    def _start(self) -> None:
        """Start the members, and return when they are ready for the load."""

    def _prepare_window(self, warm_up_calls: int) -> None:
        """Do what would disturb the measurement, given the number of calls that the warm-up has answered."""

    @abstractmethod
    def _submit(self, call: Call) -> None:
        """Send a call to all members, or a signed one to one member. `Load.on_replies` must follow."""

    @abstractmethod
    def _use(self, network: Topology) -> None:
        """Move the members to their regions in a network."""

    @abstractmethod
    def _costs(self, seconds: float) -> dict[str, Any]:
        """Run until shortly before the first fault or the end, and return the fields of `Run` for the costs."""

    @abstractmethod
    def _request_swap(self, engine: EngineChoice) -> None:
        """Change the engine in the configuration of all members."""

    @abstractmethod
    def _newest_engine(self) -> str:
        """Return the engine of the member that is furthest ahead."""

    @abstractmethod
    def _is_settled(self) -> bool:
        """Return whether all members have executed everything."""

    @abstractmethod
    def _state(self) -> tuple[Mapping[int, int], bool]:
        """Return the counts of the member that is furthest ahead, and whether all members have its app hash."""

    @abstractmethod
    def _conditions(self) -> dict[str, Any]:
        """Return the fields of `Run` that say where the run has taken place."""
