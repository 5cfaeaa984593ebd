"""A simulated chain whose nodes run a replicated class, with its accounts, their keys and the time of its callers."""

from collections.abc import Callable, Generator, Mapping, Sequence
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple

from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.apps.replicated.model.replicated import Replicated
from bftkit.apps.replicated.node.readiness import require_running
from bftkit.apps.replicated.node.state import FirstState
from bftkit.apps.replicated.node.transaction import DEFAULT_LIFETIME_MS, Transaction, check, decode_payload, sign
from bftkit.chain.protocol.events import Submitted, Woken
from bftkit.chain.protocol.health.status import status_of
from bftkit.chain.protocol.settings import MempoolRules, StateSync
from bftkit.errors import ConfigurationError
from bftkit.signatures import SigningKey
from bftkit.testing.simulator.classes.history import History
from bftkit.testing.simulator.classes.node import ClassLedger, ClassNode
from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.signing import SignatureRegistry, key_of
from bftkit.testing.simulator.world import ChainWorld

ACCOUNTS = "acme", "bank", "city"
"""The correct accounts. A change needs the approvals of all three."""

ROGUE = "rogue"
"""The account of the Byzantine validators."""

POLL_MS = 300
"""The longest time after which a node looks for a due timer, or repeats its confirmation of a change."""


class Wait(NamedTuple):
    """Suspends a process for some time, or until `look` returns a value after a change at a running node."""

    ms: int
    node: ClassNode | None = None
    look: Callable[[], Any] = lambda: None


Process = Generator[Wait, Any, Any]
"""A task in virtual time. It receives the value that has ended its wait, or None."""


class _Registry(SignatureRegistry):
    """Simulates the signatures of votes, for real public keys, with which validators also sign transactions."""

    def public_key(self, name: str) -> bytes:
        return key_of(name).public_key


class ClassWorld(ChainWorld):
    """The nodes of a replicated class in virtual time. They are not started.

    Args:
        owner: The newest version of the class.
        *arguments: As for `ChainWorld`.
        is_outdated: Whether the nodes start with the previous version, if the class names one.
        genesis_arguments: The arguments of the class's `@genesis` method.
        limits: The limits in the first state.
        **options: As for `ChainWorld`.
    """

    node_type: type[ChainNode] = ClassNode
    registry_type: type[SignatureRegistry] = _Registry
    nodes: list[ClassNode]  # type: ignore[assignment]  # `node_type` makes them

    def __init__(
        self,
        owner: type[Replicated],
        *arguments: Any,
        is_outdated: bool = False,
        genesis_arguments: Mapping[str, Any] | None = None,
        limits: Limits | None = None,
        **options: Any,
    ) -> None:
        self.signers: dict[bytes, SigningKey] = {}
        """All private keys, by public key."""
        self.first_keys: dict[str, list[bytes]] = {
            name: [self.new_key(), self.new_key()] for name in (*ACCOUNTS, ROGUE)
        }
        """The call keys in the genesis."""
        accounts = {name: [key.hex() for key in keys] for name, keys in self.first_keys.items()}
        super().__init__(*arguments, app_state={"accounts": accounts}, **options)
        self.signers |= {key.public_key: key for key in (key_of(f"v{number}") for number in range(len(self.keys)))}
        first, cached = FirstState(limits or Limits(), genesis_arguments), cache(partial(check, self.genesis.hash))
        installed = interface_of(owner).versions[-1 - is_outdated :][0].parts[0].owner
        self.history: History = History(owner, self.genesis, first, self.checks, self.environment)
        self.transactions: list[bytes] = []
        """All transactions that their keys' owners have signed."""
        self._ahead_ms, self._lanes = 0, count()
        for node in self.nodes:
            node.ledger = ClassLedger(node, installed, self.genesis, first, cached)
            node.ledger.newest, node.mempool = owner, MempoolRules(cached, decode_payload, 1 << 20, 4_096)
            node.state_sync = StateSync()
            self.spawn(self._attend(node))

    @property
    def is_busy(self) -> bool:
        """Never: a class has work only while its callers do."""
        return False

    def new_key(self) -> bytes:
        """Make a call key, and return its public key."""
        key = key_of(f"caller {len(self.signers)}")
        self.signers[key.public_key] = key
        return key.public_key

    def new_call(self, command: bytes, name: str = "", lifetime_ms: int = DEFAULT_LIFETIME_MS) -> Call:
        """Return the first call of a new lane."""
        return Call(name, f"lane {next(self._lanes)}", 1, self.wall_ms + lifetime_ms, command)

    def sign(self, key: bytes, account: str, calls: Sequence[Call]) -> bytes:
        """Sign calls for their rightful caller."""
        transaction = Transaction(key, account, tuple(calls))
        self.history.made.update((transaction.caller_of(call), call) for call in calls)
        self.transactions.append(sign(transaction, self.signers[key], self.genesis.hash))
        return self.transactions[-1]

    @property
    def wall_ms(self) -> int:
        """The callers' wall clock."""
        return BEGINNING_MS + self.now_ms + self._ahead_ms

    def skip(self, duration_ms: int, delays_ms: Sequence[int] = ()) -> None:
        """Move all wall clocks forward, which costs nothing. The clock of each node may follow after a delay."""

        def follow(node: ClassNode) -> None:
            node.skew_ms += duration_ms

        self._ahead_ms += duration_ms
        for node in self.nodes:
            self.environment.events.after(1_000 * delays_ms[node.instance] if delays_ms else 0, follow, node)

    def spawn(self, process: Process, value: Any = None) -> None:
        """Run a process up to its next wait, and continue it after that."""
        if (wait := _advance(process, value)) is None:
            return
        is_over = False

        def resume(found: Any) -> None:
            nonlocal is_over
            if not is_over:
                is_over = True
                self.spawn(process, found)

        def watch() -> bool:
            if not is_over and (found := wait.look()) is not None:
                resume(found)
            return is_over

        self.environment.events.after(max(1_000 * wait.ms, self.environment.timer_step_us), resume, None)
        if wait.node is not None and wait.node.machine is not None and not watch():
            wait.node.watchers = [*wait.node.watchers, watch]

    def _attend(self, node: ClassNode) -> Process:
        """Announce due timers, and confirm the pending change, as the tasks of a `Node` do."""
        while True:
            yield Wait(POLL_MS)
            if not node.is_serving:
                continue
            if node.committed.is_due(node.wall_ms()):
                node.submit(Woken())
            if node.is_correct and (command := self._answer_to_change(node)) is not None:
                node.submit(Submitted(self.sign(node.key, "", [self.new_call(command)])))

    def _answer_to_change(self, node: ClassNode) -> bytes | None:
        """Return the command with which a node confirms the pending change or withdraws that, if it has one to send."""
        charter, application = node.committed.charter, node.ledger.application
        if node.machine is None or node.key not in charter.confirmers():
            return None
        try:
            require_running(charter, status_of(node.machine), self.genesis)
        except ConfigurationError:
            return application.withdrawal(node.key)
        try:
            return application.confirmation(node.key)
        except ConfigurationError:  # the node lacks the next version
            return None


def _advance(process: Process, value: Any) -> Wait | None:
    try:
        return process.send(value)
    except StopIteration:
        return None
