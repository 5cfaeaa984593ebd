"""An operator's mistake: a node starts on a data directory that is empty, or that was put back from a copy.

The node stays correct, so the run's checks hold its key to one result for each height. The mistake is made only where
bftkit promises that: always for a node with a home or a signer, and else once all peers are correct and ahead of it.
A lasting loss strikes one node that the chain can do without. Volumes that are mounted late may strike any number.
"""

from collections.abc import Callable
from random import Random

from bftkit.chain.formats.executed import Executed
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.world import ChainWorld

POLL_US = 20_000
"""How often the operator looks whether the time for the mistake has come."""


class DataLoss:
    """Replaces the data of one node, with an empty directory unless `take_copy` has been called.

    Args:
        world: The chain.
        node: A correct node.
        random: Draws the new disk's faults.
    """

    def __init__(self, world: ChainWorld, node: ChainNode, random: Random) -> None:
        self._world, self._node, self._random = world, node, random
        self._disk = SimulatedDisk(random)
        self._height = world.genesis.initial_height - 1
        """The application's height in that directory."""
        self._has_copy = False
        self._stopped_at = 0
        """The chain's height when the node was stopped to let its peers get ahead."""
        self._right: tuple[SimulatedDisk, list[Executed]] | None = None
        """The directory and the application's state that the mistake has replaced."""

    def take_copy(self) -> None:
        """Keep the node's directory as it is now, like a snapshot of its volume."""
        self._disk, self._height, self._has_copy = self._node.disk.copy(self._random), self._node.height, True

    def strike(self) -> None:
        """Stop the node, and start it on the other directory."""
        node = self._node
        node.crash(CrashMode.KILL if self._needs_whole_watermark else CrashMode.TORN)
        self._right = node.disk, node.ledger.results
        node.disk, node.is_retired = self._disk, False
        node.ledger.results = [each for each in node.ledger.results if each.height <= self._height]
        self._world.environment.hits["data set back" if self._has_copy else "data emptied"] += 1
        node.start()

    def undo(self) -> None:
        """Stop the node, and start it on the directory that it had before `strike`, as if that were mounted late."""
        assert self._right is not None
        node = self._node
        node.crash(CrashMode.KILL)
        node.disk, node.ledger.results = self._right
        node.disk.end_faults()
        node.is_retired, node.error = False, None
        node.start()

    @property
    def _needs_whole_watermark(self) -> bool:
        """Whether only the engine's last steps may show the loss, which a power failure takes from a watermark."""
        return self._has_copy and self._node.home is not None and self._node.signer is None

    def strike_when_promised(self, are_validators_settled: Callable[[], bool]) -> None:
        """Strike as soon as the key is certain not to sign twice, and the others can carry the chain."""
        node, environment = self._node, self._world.environment
        if node.error is not None:
            return
        is_protected = self._are_peers_ahead if node.home is None and node.signer is None else self._is_record_current
        if are_validators_settled() and self._is_dispensable() and is_protected():
            self.strike()
        else:
            environment.events.after(
                POLL_US, environment.unless_healed, self.strike_when_promised, are_validators_settled
            )

    def _is_record_current(self) -> bool:
        """Return whether the watermark knows the present validators. Otherwise the node may refuse to start."""
        if self._needs_whole_watermark and self._node.machine is None:
            return False
        checks = self._world.checks
        return checks.validators_of(self._node.height + 1) == checks.state.validators

    def _is_dispensable(self) -> bool:
        world = self._world
        others = [each.key for each in world.nodes if each.is_correct and each is not self._node]
        validators = world.checks.state.validators
        if self._node.engine is not None and not validators.is_supermajority(others):
            return False  # a swap that it has asked for may be on its way, and would need its vote
        return world.can_make_blocks(others)

    def _are_peers_ahead(self) -> bool:
        """Keep the node down until its peers have left it behind. It must have had to ask one of them."""
        world, node = self._world, self._node
        if world.checks.byzantine or world.checks.validators_of(self._height + 1).is_quorum([node.key]):
            return False
        if not node.is_retired:
            node.is_retired = True
            node.crash()
            self._stopped_at = world.checks.height
        peers = [each for each in world.nodes if not each.is_retired]
        return all(each.height > self._stopped_at + world.genesis.depth for each in peers)

    def give_up(self) -> None:
        """Let the node start again on its own directory, if the time for the mistake has not come."""
        self._node.is_retired = self._node.error is not None


class LateMount:
    """Starts a node on an empty directory, and on its own one later. However many nodes do so, the chain must go on.

    Args:
        world: A chain without Byzantine validators, whose answers a node could take for a promise to vote.
        node: A node with a home or a signer.
        random: Draws the empty disk's faults.
    """

    def __init__(self, world: ChainWorld, node: ChainNode, random: Random) -> None:
        self._world = world
        self._node = node
        self._loss = DataLoss(world, node, random)
        self._is_unmounted = False

    def unmount(self, is_chain_settled: Callable[[], bool], duration_us: int) -> None:
        """Strike once the node is certain to notice it, and no change can make the chain need more validators."""
        environment = self._world.environment
        if is_chain_settled() and self._has_record():
            self._is_unmounted = True
            self._node.may_halt = True  # a validator that is needed refuses to start
            self._loss.strike()
            environment.events.after(duration_us, environment.unless_healed, self.mount)
        else:
            environment.events.after(POLL_US, environment.unless_healed, self.unmount, is_chain_settled, duration_us)

    def _has_record(self) -> bool:
        node = self._node
        if node.machine is None or node.machine.abstention.is_checking:
            return False
        has_block = node.height >= self._world.genesis.initial_height
        return has_block and node.key in self._world.checks.validators_of(node.height + 1)

    def mount(self) -> None:
        """Put the node's directory back, unless it may vote on the new one. A node that has crashed is left alone."""
        node = self._node
        if not self._is_unmounted or (node.machine is None and node.error is None):
            return
        self._is_unmounted = False
        node.may_halt = False
        if node.machine is None or not 0 <= node.machine.abstention.lost_height <= self._world.checks.state.epoch:
            self._world.environment.hits["volume mounted late"] += 1
            self._loss.undo()
