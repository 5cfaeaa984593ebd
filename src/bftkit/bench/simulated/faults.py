"""Carry out the faults and engine changes of a benchmark in a simulated cluster."""

from collections import Counter
from collections.abc import Callable

from bftkit.bench.experiment.faults import OUTAGES, TimedFault
from bftkit.bench.experiment.injector import Happening
from bftkit.bench.experiment.network import Topology, fitting_options
from bftkit.bench.results import FAILED_SWAP
from bftkit.bench.simulated.world import PricedNode, PricedWorld
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change, config_after
from bftkit.testing.byzantine.members import make_byzantine, tolerated_byzantine

EXPIRES_AFTER = 1_000_000
"""Heights after which an engine change lapses: in no run."""
POLL_US = 5_000
"""Pause between two checks whether an engine change has ended."""


class SimulatedFaults:
    """Strikes at the faults' times, which count from now, and records what has happened."""

    def __init__(self, world: PricedWorld, network: Topology | None, faults: tuple[TimedFault, ...]) -> None:
        self._world, self._network = world, network
        self.happened: list[Happening] = []
        self.open_swaps: int = sum(fault.kind == "engine" for fault in set(faults))
        self.epoch: int = 0
        """The epoch that the requested engine changes lead to."""
        self._is_swapping = False
        self._open: dict[TimedFault, list[PricedNode]] = {}
        for fault in sorted(dict.fromkeys(faults), key=lambda fault: fault.at_s):  # at one moment, ends come first
            world.events.after(round(fault.at_s * 1e6), self._swap if fault.kind == "engine" else self._strike, fault)
            if fault.until_s is not None:
                world.events.after(round(fault.until_s * 1e6), self._undo, fault)

    def undo_all(self) -> None:
        """End the faults that still last."""
        recorded = len(self.happened)
        for fault in list(self._open):
            self._undo(fault)
        del self.happened[recorded:]  # no part of the experiment

    def _note(self, kind: str, target: str, took_s: float = 0.0) -> None:
        if target:
            self.happened.append(Happening(self._world.events.now_us / 1e6, kind, target, took_s))

    def _strike(self, fault: TimedFault) -> None:
        world = self._world
        down = [node.index for node in world.machines if not node.alive or node.is_frozen]
        named = Counter(node.member.leadership.leader for node in world.machines if node.index not in down)
        # While no member leads, the first one that runs stands for the leader.
        leader = max(world.machines, key=lambda node: (node.index not in down, named[node.first.name])).index
        targets = [world.machines[each] for each in fault.members(len(world.machines), self._network, leader, down)]
        if fault.kind == "restart":
            self._restart(targets)
            return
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
            elif node.alive:
                world.members.switch_off(node)

    def _restart(self, targets: list[PricedNode]) -> None:
        for node in targets:
            if node.alive and not node.is_frozen:
                self._world.members.switch_off(node)
        self._bring_back(targets)
        for held in self._outages():
            held[:] = [node for node in held if node not in targets]

    def _outages(self) -> list[list[PricedNode]]:
        return [nodes for fault, nodes in self._open.items() if fault.kind in OUTAGES]

    def _bring_back(self, nodes: list[PricedNode]) -> None:
        self._note("resume", _names([node for node in nodes if node.alive]))
        self._note("restart", _names([node for node in nodes if not node.alive]))
        for node in nodes:
            (node.thaw if node.alive else node.start)()

    def _undo(self, fault: TimedFault) -> None:
        targets = self._open.pop(fault)
        if fault.kind in OUTAGES:
            self._bring_back([node for node in targets if all(node not in held for held in self._outages())])
            return
        self._note("heal", _names(targets))
        for node in targets:
            if fault.kind == "slow":
                node.slow_us -= round(fault.delay_ms * 1000)
            elif fault.kind == "partition":
                self._each_link(node, targets, self._world.network.heal)
            else:
                node.behaviour = None

    def _each_link(self, node: PricedNode, side: list[PricedNode], change: Callable[[int, int], None]) -> None:
        for other in self._world.machines:
            if other not in side:
                change(node.index, other.index)
                change(other.index, node.index)

    def _swap(self, fault: TimedFault) -> None:
        world, spec = self._world, load_engine(fault.target)
        replica = max((node.replica for node in world.machines), key=lambda each: each.settings.epoch)
        if self._is_swapping:  # one change at a time
            world.events.after(POLL_US, self._swap, fault)
        elif replica.settings.spec.name != spec.name:
            genesis, options = replica.settings.genesis, spec.options_type(**fitting_options(spec, self._network))
            config, expires = config_after(genesis.config, spec, options), replica.commits.height + EXPIRES_AFTER
            world.operators.request(genesis, Change(config, expires, allow_missing=True, allow_downgrade=True))
            self.epoch += 1
            self._await_swap(spec.name, world.events.now_us)
        else:
            self.open_swaps -= 1
            self._note(FAILED_SWAP, f"{spec.name}: nothing would change")

    def _await_swap(self, engine: str, asked_us: int) -> None:
        events = self._world.events
        self._is_swapping = all(node.replica.settings.epoch < self.epoch for node in self._world.machines)
        if self._is_swapping:
            events.after(POLL_US, self._await_swap, engine, asked_us)
        else:
            self.open_swaps -= 1
            self._note("swap", engine, (events.now_us - asked_us) / 1e6)


def _names(nodes: list[PricedNode]) -> str:
    return "+".join(f"n{node.index}" for node in nodes)
