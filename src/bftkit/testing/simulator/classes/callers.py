"""Callers that send one call to one correct node after another, and readers that wait for a barrier."""

from collections.abc import Generator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.lanes import PERIOD_MS, Call
from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.model.governance import Governance
from bftkit.apps.replicated.model.machine import Interface, interface_of
from bftkit.apps.replicated.model.procedures import encode_call
from bftkit.apps.replicated.node.state import Outcome
from bftkit.apps.replicated.node.transaction import DEFAULT_LIFETIME_MS, Transaction
from bftkit.chain.protocol.events import Submitted
from bftkit.errors import CallConflict, CallExpired, NotReady, TransactionRejected
from bftkit.testing.simulator.classes.history import answer_of
from bftkit.testing.simulator.classes.node import ClassNode
from bftkit.testing.simulator.classes.world import ClassWorld, Process, Wait
from bftkit.testing.violation import Violation

PATIENT_MS = PERIOD_MS - DEFAULT_LIFETIME_MS
"""The longest lifetime of a call."""

_LIFETIMES_MS = 300, DEFAULT_LIFETIME_MS, PATIENT_MS, PATIENT_MS
_TIMEOUTS_MS = 30, 300, 300, 1_000
_PAUSES_MS = 0, 20, 200, 600


class Callers:
    """The processes of a world's callers.

    Args:
        world: The nodes, and the history that receives all results.
        random: Decides the calls, the nodes and the timeouts.
    """

    def __init__(self, world: ClassWorld, random: Random) -> None:
        self._world, self._random, self._counters = world, random, world.environment.counters
        self._waiting: dict[tuple[str, Call], None] = {}
        """The calls without a result, each with its account."""
        self.are_ending: bool = False
        """Whether each caller and each reader ends after its next result."""

    def _node(self) -> Generator[Wait, Any, ClassNode]:
        while not (nodes := [each for each in self._world.nodes if each.is_correct and each.is_serving]):
            yield Wait(_TIMEOUTS_MS[1])
        return self._random.choice(nodes)

    def call(
        self, who: Caller, call: Call, *, own_key: bytes = b"", attempts: int = -1, called_us: int | None = None
    ) -> Generator[Wait, Any, Outcome]:
        """Repeat a call until it has a result, has expired, or has used its attempts, and return the last outcome.

        Without `own_key`, each node signs with its own key of the account, and adds other calls of that account.
        """
        world, account = self._world, "" if who.key else who.account
        called_us = world.environment.events.now_us if called_us is None else called_us
        self._waiting[account, call], outcome = None, None
        while attempts:
            node, attempts = (yield from self._node()), attempts - 1
            keys = node.committed.accounts.get(account, [])
            key = own_key if own_key in keys or not account else keys[node.instance % len(keys)]
            others = [each for owner, each in self._waiting if owner == account and each != call and not own_key]
            room = self._random.choice((0, node.committed.charter.limits.max_calls_per_block - 1))
            node.submit(Submitted(world.sign(key, account, [*others[:room], call])))
            self._counters["attempts"] += 1
            look = partial(_outcome, node, Transaction(key, account, (call,)))
            outcome = yield Wait(self._random.choice(_TIMEOUTS_MS), node, look)
            if isinstance(outcome, CallConflict):
                raise Violation(f"own_lanes: another caller has used a lane of {who}: {outcome}")
            if isinstance(outcome, Result):
                world.history.note(called_us, (who, call), outcome)
            if isinstance(outcome, TransactionRejected) and account:  # the key has been replaced, or a clock is wrong
                yield Wait(_TIMEOUTS_MS[0])
            elif outcome is not None:
                break
            self._counters["retries"] += bool(attempts)
        del self._waiting[account, call]
        self._counters["results"] += isinstance(outcome, Result)
        self._counters["expired calls"] += isinstance(outcome, CallExpired)
        return outcome

    def keep_calling(self, who: Caller, own_key: bytes = b"") -> Process:
        """Make one call after another. Abandon some, and repeat some that have a result."""
        world, random, last = self._world, self._random, None
        while True:
            yield Wait(random.choice(_PAUSES_MS))
            is_last, called_us = self.are_ending, world.environment.events.now_us
            command = self._command((yield from self._node()), is_open=bool(who.key))
            call = world.new_call(command, who.name, PATIENT_MS if is_last else random.choice(_LIFETIMES_MS))
            if last is not None and random.random() < 0.7:
                call = replace(call, lane=last.lane, number=last.number + 1)
            last, send = call, partial(self.call, who, call, own_key=own_key, called_us=called_us)
            self._counters["calls"] += 1
            outcome = yield from send(attempts=-1 if is_last or random.random() < 0.85 else 1)
            if is_last:
                if isinstance(outcome, CallExpired):
                    raise Violation(f"progress: a call of {who} has expired after the faults have ended")
                return
            if isinstance(outcome, Result) and random.random() < 0.4:  # as if the reply had been lost
                yield Wait(random.choice(_PAUSES_MS))
                self._counters["retries"] += 1
                yield from send()

    def _command(self, node: ClassNode, *, is_open: bool) -> bytes:
        interface = _interface_at(node)
        for _ in range(10 * is_open):
            procedure = interface.commands.decode(command := interface.make_command(self._random))[0]
            if procedure is not None and procedure.is_open:
                return command
        return interface.make_command(self._random)

    def keep_reading(self) -> Process:
        """Ask one node after another for a barrier, and run a query there if it passes."""
        world, random = self._world, self._random
        while True:
            yield Wait(random.choice(_PAUSES_MS))
            node, is_last = (yield from self._node()), self.are_ending
            called_us, look = world.environment.events.now_us, partial(_freshness, node, node.barrier())
            if (yield Wait(random.choice(_TIMEOUTS_MS), node, look)):
                request = _interface_at(node).make_query(random) or _STATUS
                world.history.note(called_us, (node.height, request), answer_of(node.ledger.state, request))
                self._counters["reads"] += 1
                if is_last:
                    return


_STATUS = encode_call(Governance.status)


def _outcome(node: ClassNode, transaction: Transaction) -> Outcome:
    with suppress(NotReady):  # the execution has failed, which the node is about to report
        return node.ledger.state.outcomes(transaction, node.wall_ms())[0] if node.is_serving else None
    return None


def _freshness(node: ClassNode, barrier: int) -> bool | None:
    return (node.is_serving and node.is_fresh(barrier)) or None


def _interface_at(node: ClassNode) -> Interface:
    versions = interface_of(node.ledger.newest).versions
    return next(each for each in versions if each.version == node.committed.program.version)
