"""Inject a benchmark's faults and hot swaps into a simulated cluster."""

from collections.abc import Sequence

from bftkit.bench.experiment.faults import TimedFault
from bftkit.bench.experiment.injector import FaultInjector, FaultRecord
from bftkit.bench.experiment.network import Topology, fitting_options
from bftkit.bench.results import FAILED_SWAP
from bftkit.bench.simulated.world import BenchmarkWorld
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change, config_after
from bftkit.testing.byzantine.members import make_byzantine, tolerated_byzantine

EXPIRES_AFTER = 1_000_000
"""The lifetime of a hot swap request in blocks, chosen to outlast any benchmark."""
POLL_US = 5_000
"""Interval for polling whether a hot swap has completed."""


class SimulatedFaults(FaultInjector):
    """Schedules faults in the simulator, relative to the current virtual time."""

    def __init__(self, world: BenchmarkWorld, network: Topology | None, faults: tuple[TimedFault, ...]) -> None:
        ordered = sorted(dict.fromkeys(faults), key=lambda fault: fault.at_s)
        super().__init__(ordered, network, [f"n{node.index}" for node in world.machines])
        self._world = world
        self.open_swaps: int = sum(fault.kind == "engine" for fault in set(faults))
        self.epoch: int = 0
        """The epoch that the cluster reaches once all requested hot swaps complete."""
        self._is_swapping = False
        for number, fault in enumerate(ordered):  # at equal times, one fault ends before the next starts
            world.events.after(round(fault.at_s * 1e6), self._inject, number)
            if fault.until_s is not None:
                world.events.after(round(fault.until_s * 1e6), self._undo, number)

    def _now(self) -> float:
        return self._world.events.now_us / 1e6

    def _leader_votes(self, member: int) -> int:
        running = (node for node in self._world.machines if node.index not in self._down)
        return sum(node.member.leadership.leader == self._world.machines[member].first.name for node in running)

    def _is_alive(self, member: int) -> bool:
        return self._world.machines[member].alive

    def _take_down(self, members: Sequence[int], *, kill: bool) -> None:
        for node in (self._world.machines[member] for member in members):
            if not kill:
                node.is_frozen = True
            elif node.alive:
                self._world.members.switch_off(node)

    def _revive(self, member: int) -> None:
        node = self._world.machines[member]
        (node.thaw if node.alive else node.start)()

    def _impair(self, fault: TimedFault, members: Sequence[int], *, active: bool) -> None:
        world = self._world
        for node in (world.machines[member] for member in members):
            if fault.kind == "slow":
                node.slow_us += round(fault.delay_ms * (1000 if active else -1000))
            elif fault.kind == "partition":
                change = world.network.cut if active else world.network.heal
                for other in (each.index for each in world.machines if each.index not in members):
                    change(node.index, other)
                    change(other, node.index)
            elif active:
                make_byzantine(world.context, world.members, node.index, fault.behaviour)
                if len(world.checkers.suspects) > (most := tolerated_byzantine(node.replica.settings)):
                    raise ConfigurationError(
                        f"invalid fault {fault}: the group tolerates at most {most} Byzantine members; increase "
                        "--replicas"
                    )
            else:
                node.behaviour = None

    def _swap(self, engine: str) -> None:
        world, spec = self._world, load_engine(engine)
        replica = max((node.replica for node in world.machines), key=lambda each: each.settings.epoch)
        if self._is_swapping:  # one change at a time
            world.events.after(POLL_US, self._swap, engine)
        elif replica.settings.spec.name != spec.name:
            genesis, options = replica.settings.genesis, spec.options_type(**fitting_options(spec, self._network))
            config, expires = config_after(genesis.config, spec, options), replica.commits.height + EXPIRES_AFTER
            world.operators.request(genesis, Change(config, expires, allow_missing=True, allow_downgrade=True))
            self.epoch += 1
            self._await_swap(spec.name, world.events.now_us)
        else:
            self.open_swaps -= 1
            self.history.append(FaultRecord(self._now(), FAILED_SWAP, f"{spec.name}: nothing would change"))

    def _await_swap(self, engine: str, asked_us: int) -> None:
        events = self._world.events
        self._is_swapping = all(node.replica.settings.epoch < self.epoch for node in self._world.machines)
        if self._is_swapping:
            events.after(POLL_US, self._await_swap, engine, asked_us)
        else:
            self.open_swaps -= 1
            self.history.append(FaultRecord(self._now(), "swap", engine, (events.now_us - asked_us) / 1e6))
