"""One simulated machine that runs a replicated class. It replaces only the parts of `Node` that need an event loop."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO

from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.replicated import Replicated
from bftkit.apps.replicated.node.application import ClassApplication
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.state import FirstState, State
from bftkit.apps.replicated.node.summary import Summary
from bftkit.chain.application import ProposalContext
from bftkit.chain.formats.block import Block, Certificate
from bftkit.chain.formats.executed import Executed
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.protocol import events
from bftkit.chain.protocol.mempool.pool import Admission
from bftkit.chain.storage.store import ChainStore
from bftkit.errors import ApplicationError, ConfigurationError, StorageError, TransactionRejected
from bftkit.testing.faults.disk_files import SimulatedCrash
from bftkit.testing.simulator.ledger import Ledger
from bftkit.testing.simulator.node import ChainNode


class _SilentLog(FailureLog):
    def _ignore(self, *arguments: Any, **options: Any) -> None:
        pass

    note = note_trouble = note_large_field = _ignore


class SimulatedState(State):
    """A state that logs nothing and interrupts no query, so that the machine's speed does not affect a run."""

    def __init__(self, machine: TypedMachine, genesis: Genesis, first: FirstState) -> None:
        super().__init__(machine, genesis, first, _SilentLog(""))

    def _within[T](self, limit_s: float, function: Callable[[], T]) -> T:
        return function()


class ClassLedger(Ledger):
    """Passes the calls of a node to a new `ClassApplication` after each start, and adds the faults of a `Ledger`."""

    state: State
    application: ClassApplication

    results: list[Executed]
    executed: Executed | None

    def __init__(
        self, node: ClassNode, owner: type[Replicated], genesis: Genesis, first: FirstState, check: Callable[..., Any]
    ) -> None:
        super().__init__(genesis.initial_height, lambda height: (None, None), {})
        self._node, self._first, self._check = node, first, check
        self.genesis: Genesis = genesis
        self.owner: type[Replicated] = owner
        """The version of the class with which the node starts next."""
        self.newest: type[Replicated] = owner
        """The version that the operator installs if the node cannot follow the chain."""
        self.keep_blocks: int | None = None
        self.tamper: Callable[[bytes | None], bytes | None] | None = None
        """Returns what a Byzantine node proposes in place of a payload. Such a node accepts all blocks."""

    def start(self) -> None:
        """Make a new application, whose state is not open."""
        node, self.state = self._node, SimulatedState(TypedMachine(self.owner()), self.genesis, self._first)
        self.application = ClassApplication(self.state, self.genesis, node.disk, node.wall_ms, self.keep_blocks)
        self.application.check = self._check

    def tip(self) -> int:
        """Open the state on the node's disk."""
        self.results = [Executed(self.application.tip(), self.state.committed.app_hash)]
        return self.height

    def propose(self, context: ProposalContext) -> bytes | None:
        """Return the application's payload, unless the node is Byzantine."""
        payload = b"" if self.censors else self.application.propose(context)
        return payload if self.tamper is None else self.tamper(payload)

    def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        """Refuse what the application refuses, and what the local view contradicts."""
        return self.tamper is not None or (self.accepts(block) and self.application.validate(block, pending))

    def execute(self, block: Block) -> Executed:
        """Execute a block, and halt if it has an upgrade that should have waited for this node."""
        self.state.adopt()
        charter = self.state.committed.charter
        try:
            self.executed = self.application.execute(block)
        except (ConfigurationError, TransactionRejected) as error:
            if self.owner is self.newest or self._node.key in {*charter.missing(), *charter.ready}:
                raise ApplicationError(str(error)) from error
            raise
        return self.executed

    def commit(self, block: Block, certificate: Certificate) -> None:
        """Commit the executed block, without a sync."""
        assert self.executed is not None
        self.application.commit(block, certificate)
        self.application.new_events.clear()
        self.results = [self.executed]
        if self.state.has_garbage:
            self.state.collect()

    def admit(self, transactions: list[Any]) -> list[Admission | str]:
        """Run the stateful check of the mempool."""
        admissions: list[Admission | str] = []
        for transaction in transactions:
            try:
                admissions.append(self.application.admit(transaction))
            except TransactionRejected as error:
                admissions.append(str(error))
        return admissions

    def export(self, highest: int) -> Any:
        """Open a snapshot."""
        return self.application.export(highest)

    def restore(self, height: int, file: BinaryIO) -> Executed:
        """Replace the state with a snapshot. After an error, the validator tries another one."""
        try:
            self.results = [self.application.restore(height, file)]
        except StorageError as error:
            raise ApplicationError(str(error)) from error
        return self.results[-1]


class ClassNode(ChainNode):
    """A node whose callers wait for its state and its barriers."""

    ledger: ClassLedger
    chunk_bytes: int = 2_048
    watchers: Sequence[Callable[[], bool]] = ()
    """Each is called whenever a caller could see a change, until it returns True or the node crashes."""

    def wall_ms(self) -> int:
        """Read the wall clock."""
        return self._clocks()[1]

    @property
    def is_serving(self) -> bool:
        """Whether the node runs, and has a certified state."""
        return self.machine is not None and not self.ledger.state.is_restoring

    @property
    def committed(self) -> Summary:
        """The state that readers see, or saw last if the node is down."""
        return self.ledger.state.committed

    def is_fresh(self, barrier: int) -> bool:
        """Return whether a barrier has passed, and the node has committed its height and at least the first block."""
        return self.fresh.number >= barrier and self.height >= max(
            self.fresh.height, self.ledger.genesis.initial_height
        )

    def _tip(self, *, has_state: bool) -> object:
        self.ledger.start()
        with self._upgrading():
            return self.ledger.tip() if has_state else None

    @contextmanager
    def _upgrading(self) -> Iterator[None]:
        """Restart the node with the newest class if the chain has upgraded without it."""
        try:
            yield
        except ConfigurationError:
            if self.ledger.owner is self.ledger.newest:
                raise
            self.ledger.owner = self.ledger.newest
            raise SimulatedCrash from None

    def _lose_results(self) -> None:
        self.watchers = ()  # the disk decides which commits are lost

    def _perform(self, output: events.Output, store: ChainStore) -> None:
        super()._perform(output, store)
        if isinstance(output, events.Fresh):
            self._notify()

    def _call(self, call: events.Call, store: ChainStore) -> None:
        with self._upgrading():
            super()._call(call, store)
        if isinstance(call, events.Execute | events.Commit | events.Restore):
            self._notify()

    def _notify(self) -> None:
        watchers, self.watchers = self.watchers, ()
        waiting = [each for each in watchers if not each()]
        self.watchers = [*waiting, *self.watchers]
