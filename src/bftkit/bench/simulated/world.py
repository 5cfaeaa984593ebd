"""A simulated cluster with production settings, one CPU per member, and bandwidth-limited links.

The model is implemented in subclasses so that it does not affect the schedules of ordinary simulations.
"""

from collections import deque
from collections.abc import Callable
from math import ceil
from typing import Any, cast

from bftkit.app.execution.requests import AnyReply, Result
from bftkit.bench.experiment.network import Link, Topology, fitting_options
from bftkit.bench.experiment.traffic import purpose_of
from bftkit.bench.load.tally import Tally
from bftkit.bench.simulated.costs import SYNC_OPERATIONS, CpuCosts
from bftkit.core.batch import CommittedBatch
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Limits
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.node.apply_loop import REPLY_THRESHOLD
from bftkit.node.body_cache import MEMORY_BYTES
from bftkit.replication.member import effects
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.testing.checks.engine_invariants import load_invariants
from bftkit.testing.checks.reconfiguration import ChangeWatch
from bftkit.testing.checks.safety import Checkers
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.client_links import ClientLinks, Line, LinkedClient
from bftkit.testing.sim.network import Network as SimulatedNetwork
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World

MIN_DELAY_US = 50
"""Minimum link delay, which is typical of machines in the same rack."""


class BenchmarkNode(SimulatedNode):
    """A simulated member with a single CPU.

    Events that arrive while the CPU is busy are queued and then handled together.
    """

    memory_bytes = MEMORY_BYTES
    reply_threshold = REPLY_THRESHOLD
    cpu_costs: CpuCosts

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self.has_unlimited_cpu = True  # exempt from the fixed CPU costs of ordinary simulations
        self.worked_us: float = 0.0
        self.syncs: int = 0
        self.slow_us: int = 0
        """The extra delay added to every outgoing message."""
        self._free_at_us = 0.0

    def start(self) -> None:
        """Start the member from its on-disk state.

        Recovery takes no virtual time.
        """
        self._inbox = deque[tuple[Callable[..., None], tuple[Any, ...]]]()
        self._counted_us = 0.0
        self.is_frozen: bool = False
        self.leads: bool = False
        """Whether the member has announced itself to clients as the leader."""
        self._is_pass_planned = self._needs_turn = False
        super().start()

    def charge(self, us: float = 0.0) -> int:
        """Charge the member's CPU for `us` microseconds plus any work counted since the last call.

        Return the number of microseconds until the CPU is idle.
        """
        cpu_costs, counters, now_us = self.cpu_costs, self.member.counters, self.context.events.now_us
        counted_us = counters.turns * cpu_costs.operation + counters.signatures * cpu_costs.sign
        counted_us += self.processor.misses * cpu_costs.verify
        us, self._counted_us = us + counted_us - self._counted_us, counted_us
        self.worked_us += us
        self._free_at_us = max(self._free_at_us, now_us) + us
        return ceil(self._free_at_us - now_us)

    def charge_message(self, size: int) -> int:
        """Charge for sending or receiving `size` bytes, and return the microseconds until the CPU is idle."""
        return self.charge(self.cpu_costs.operation + self.cpu_costs.kib * size / 1024)

    def run_when_resumed(self, function: Callable[..., None], *arguments: Any) -> None:
        """Queue an event to be handled once the member's CPU is free."""
        if self.alive:
            self._inbox.append((function, arguments))
            if not self._is_pass_planned:
                self._is_pass_planned = True
                self.context.events.after(0, self._pass, self.incarnation)

    def thaw(self) -> None:
        """Resume a frozen member and process the events that were queued in the meantime."""
        self.is_frozen = False
        self._pass(self.incarnation)

    def _pass(self, incarnation: int) -> None:
        if incarnation != self.incarnation or self.is_frozen:
            return
        if busy_us := self.charge():
            self.context.events.after(busy_us, self._pass, incarnation)
            return
        self._is_pass_planned = False
        for _ in range(len(self._inbox)):
            self.run_event(*self._inbox.popleft())
        if self._needs_turn:
            self._needs_turn = False
            self.run_event(self.turn, ())
        self.charge()

    def _turn_when_free(self) -> None:
        self._needs_turn = True

    def _receive(self, sender: int, message: Any) -> None:
        self.charge_message(len(message))
        super()._receive(sender, message)

    def _submit(self, line: Line, data: bytes) -> None:
        self.charge_message(len(data))
        super()._submit(line, data)

    def _begin_sync(self, job: effects.Sync) -> None:
        self.syncs += 1
        busy_us = self.charge(SYNC_OPERATIONS * self.cpu_costs.operation)
        self.later(busy_us + self.context.profile.sync_us[0], self.turn, self._sync(job))

    def _effect_handlers(self) -> dict[type, Callable[[Any], None]]:
        return super()._effect_handlers() | {effects.AnnounceLead: lambda effect: setattr(self, "leads", effect.leads)}


class Wires:
    """The network links between all simulated machines.

    Each link transmits one message at a time.
    """

    def __init__(self, network: Topology | None, nodes: list[BenchmarkNode]) -> None:
        ends = (None, *range(len(nodes)))
        self._links = {(one, other): network.link(one, other) if network else Link() for one in ends for other in ends}
        self._free_at_us = dict.fromkeys(self._links, 0.0)
        self._nodes = nodes
        self._events = nodes[0].context.events

    def round_trips_ms(self) -> dict[int, int]:
        """Return the round-trip time between a client and each member, on idle links."""
        links = self._links
        return {each: int(links[None, each].delay_ms + links[each, None].delay_ms) for each in range(len(self._nodes))}

    def delay_us(self, sender: int | None, receiver: int | None, size: int) -> int:
        """Account for a message's CPU and transmission time, and return the delay until the message arrives.

        A `sender` or `receiver` of None denotes a client.
        """
        ends, now_us = (sender, receiver), self._events.now_us
        link, ready_us = self._links[ends], now_us
        if sender is not None:
            ready_us += self._nodes[sender].charge_message(size) + self._nodes[sender].slow_us
        sent_us = self._free_at_us[ends] = max(ready_us, self._free_at_us[ends]) + link.sending_s(size) * 1e6
        return ceil(sent_us + max(MIN_DELAY_US, link.delay_ms * 1000)) - now_us


class _WiredNetwork(SimulatedNetwork):
    wires: Wires

    def _transmit(self, link: int, session: int, sender: int, receiver: int, message: Any) -> None:
        events, delay_us = self._context.events, self.wires.delay_us(sender, receiver, len(message))
        events.after(delay_us, self._arrive, link, session, sender, receiver, message, events.now_us)


class _WiredClientLinks(ClientLinks):
    wires: Wires

    def request(self, member: ReplicaIndex, client: int, data: bytes, *, is_copy: bool = False) -> None:
        delay_us, line = self.wires.delay_us(None, member, len(data)), self.lines[2 * client + is_copy]
        self._context.events.after(delay_us, self._nodes[member].submit, line, data)

    def answer(self, member: ReplicaIndex, client: LinkedClient, reply: AnyReply) -> None:
        delay_us = self.wires.delay_us(member, None, len(canonical(reply)))
        self._context.events.after(delay_us, client.receive, member, reply)


class _LeanCheckers(Checkers):
    """Safety checkers that store no per-command data.

    Such data is omitted because a benchmark executes millions of commands, which `Tally` already counts.
    """

    _height = 0

    def applied(self, member: ReplicaIndex, batch: CommittedBatch, results: list[Result]) -> None:
        if batch.height > self._height:
            self._height = batch.height
            self.commands += len(results)


class BenchmarkWorld(World):
    """A simulated world whose members run `Tally`.

    The benchmark adds its own clients and faults.
    """

    max_members = 100
    node_type: type[SimulatedNode] = BenchmarkNode
    network_type: type[SimulatedNetwork] = _WiredNetwork
    links_type: type[ClientLinks] = _WiredClientLinks
    tuning: ReplicaTuning | None = ReplicaTuning()

    def __init__(
        self, seed: int, spec: EngineSpec, replicas: int, network: Topology | None, cpu_costs: CpuCosts, sync_ms: float
    ) -> None:
        profile = Profile(
            name="measured", sync_us=(round(sync_ms * 1000), 0), apply_us=(0, 0), clients=0, encoded=True,
            checks_health=True, checkpoint_interval=0, segment_bytes=1 << 20,
        )  # fmt: skip
        options, workload = spec.options_type(**fitting_options(spec, network)), Workload(Tally, limits=Limits())
        super().__init__(seed, profile, engine=spec.name, replicas=replicas, options=options, workload=workload)
        self.machines: list[BenchmarkNode] = cast(list[BenchmarkNode], self.nodes)
        self.messages: list[int] = [0, 0, 0]
        """The number of messages sent between members for each purpose, in the order of the `Traffic` fields."""
        self.bytes: list[int] = [0, 0, 0]
        self.wires: Wires = Wires(network, self.machines)
        cast(_WiredNetwork, self.network).wires = cast(_WiredClientLinks, self.links).wires = self.wires
        for node in self.machines:
            node.cpu_costs = cpu_costs
        self.watchers.executions.append(self._charge_commands)

    def _charge_commands(self, member: ReplicaIndex, batch: CommittedBatch, results: list[Result]) -> None:
        node = self.machines[member]
        node.charge(len(results) * node.cpu_costs.command)

    def _make_checkers(self, workload: Workload, seed: int) -> Checkers:
        invariants = load_invariants(self.settings.spec.name, len(self.settings.membership))
        changes = ChangeWatch(self._observe_log, self._is_time_reached)
        return _LeanCheckers(None, invariants, self.settings, self.signatures.verify, changes)

    def send(self, sender: int, receiver: int, message: Any) -> None:
        """Send a frame and add it to the traffic counters."""
        purpose = purpose_of(message)
        self.messages[purpose] += 1
        self.bytes[purpose] += len(message)
        self.network.send(sender, receiver, message)
