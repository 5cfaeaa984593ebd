"""Carry out the faults and engine changes of a benchmark in a simulated cluster."""

from collections import Counter
from collections.abc import Callable

from bftkit.bench.experiment.faults import TimedFault
from bftkit.bench.experiment.network import Topology, fitting_options
from bftkit.bench.results import RunEvent
from bftkit.bench.simulated.world import PricedNode, PricedWorld
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from bftkit.reconfig.change import Change, config_after
from bftkit.testing.byzantine.members import make_byzantine, tolerated_byzantine
from bftkit.testing.sim.client import TICK_US

EXPIRES_AFTER = 1_000_000
"""Heights after which an engine change lapses: in no run."""
_ENDS = {"kill": "restart", "stop": "resume"}


class SimulatedFaults:
    """Strikes at the faults' times, which count from now, and records what has happened."""

    def __init__(self, world: PricedWorld, network: Topology | None, faults: tuple[TimedFault, ...]) -> None:
        self._world, self._network, self._began_us = world, network, world.events.now_us
        self.events: list[RunEvent] = []
        self.epoch: int = 0
        """The epoch that the requested engine changes lead to."""
        self._open: dict[TimedFault, list[PricedNode]] = {}
        for fault in dict.fromkeys(faults):
            world.events.after(round(fault.at_s * 1e6), self._swap if fault.kind == "engine" else self._strike, fault)
            if fault.until_s is not None:
                world.events.after(round(fault.until_s * 1e6), self._end, fault)

    def undo_all(self) -> None:
        """End the faults that still last."""
        for fault in list(self._open):
            self._undo(fault)

    def _note(self, kind: str, target: str) -> None:
        self.events.append(RunEvent((self._world.events.now_us - self._began_us) / 1e6, kind, target))

    def _strike(self, fault: TimedFault) -> None:
        world = self._world
        down = [node.index for node in world.machines if not node.alive or node.is_frozen]
        named = Counter(node.member.leadership.leader for node in world.machines if node.index not in down)
        # While no member leads, the first one that runs stands for the leader.
        leader = max(world.machines, key=lambda node: (node.index not in down, named[node.first.name])).index
        targets = [world.machines[each] for each in fault.members(len(world.machines), self._network, leader, down)]
        self._open[fault] = targets
        self._note(fault.kind, _names(targets))
        for node in targets:
            if fault.kind == "stop":
                node.is_frozen = True
            elif fault.kind == "slow":
                node.slow_us += round(fault.delay_ms * 1000)
            elif fault.kind == "partition":
                self._each_link(node, targets, world.network.cut)
            elif fault.kind == "byzantine":
                make_byzantine(world.context, world.members, node.index, fault.behaviour)
                if len(world.checkers.suspects) > (most := tolerated_byzantine(node.replica.settings)):
                    raise ConfigurationError(f"{fault}: the group tolerates {most} Byzantine members")
            elif node.alive and (fault.kind == "kill" or not node.is_frozen):
                world.members.switch_off(node)
        if fault.kind == "restart":
            self._undo(fault)

    def _end(self, fault: TimedFault) -> None:
        self._note(_ENDS.get(fault.kind, "heal"), _names(self._open[fault]))
        self._undo(fault)

    def _undo(self, fault: TimedFault) -> None:
        for node in (targets := self._open.pop(fault)):
            if fault.kind == "slow":
                node.slow_us -= round(fault.delay_ms * 1000)
            elif fault.kind == "partition":
                self._each_link(node, targets, self._world.network.heal)
            elif fault.kind == "byzantine":
                node.behaviour = None
            elif node.alive:
                node.thaw()
            elif fault.kind != "stop":
                node.start()

    def _each_link(self, node: PricedNode, side: list[PricedNode], change: Callable[[int, int], None]) -> None:
        for other in self._world.machines:
            if other not in side:
                change(node.index, other.index)
                change(other.index, node.index)

    def _swap(self, fault: TimedFault) -> None:
        world, spec = self._world, load_engine(fault.target)
        replica = max((node.replica for node in world.machines), key=lambda each: each.settings.epoch)
        if replica.settings.epoch < self.epoch:  # one change at a time
            world.events.after(TICK_US, self._swap, fault)
        elif replica.settings.spec.name != spec.name:
            genesis, options = replica.settings.genesis, spec.options_type(**fitting_options(spec, self._network))
            config, expires = config_after(genesis.config, spec, options), replica.commits.height + EXPIRES_AFTER
            world.operators.request(genesis, Change(config, expires, allow_missing=True, allow_downgrade=True))
            self.epoch += 1
            self._note("swap", spec.name)


def _names(nodes: list[PricedNode]) -> str:
    return "+".join(f"n{node.index}" for node in nodes)
