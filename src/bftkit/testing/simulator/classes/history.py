"""Compare what the callers have seen with the final blocks.

A further instance of the class executes those blocks, and notes which calls reach the class. The checks do not read the
lanes. Each result and each answer gets the position at which this instance computes it, and the history is linearizable
if real time allows the order of these positions.
"""

from collections import Counter, defaultdict
from typing import NamedTuple

from bftkit.apps.replicated.execution.context import Caller, caller
from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.execution.user_code import failure_of
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import BUILT_IN, name_in
from bftkit.apps.replicated.model.replicated import Replicated
from bftkit.apps.replicated.node.state import FirstState, State
from bftkit.apps.replicated.node.transaction import decode, decode_payload
from bftkit.chain import Block, Genesis, MemoryStorage
from bftkit.errors import CommandFailed, Rejected
from bftkit.testing.linearizability import NEVER, Model, Operation, check_history
from bftkit.testing.simulator.checks import ChainChecks
from bftkit.testing.simulator.classes.node import SimulatedState
from bftkit.testing.simulator.environment import Environment
from bftkit.testing.violation import Violation

USURPER = "usurper"
"""The account that only Byzantine validators try to add."""

_CONFIRMATION = BUILT_IN + "ready"
_IN_ORDER = Model((0, 0), lambda last, position: (position, position >= last))
"""The state is the position of the last operation: a height, and an index in that block."""


class Seen(NamedTuple):
    """What a caller has received from a node."""

    called_us: int
    returned_us: int
    final: int
    """The highest final block at the return."""
    request: tuple[Caller, Call] | tuple[int, bytes]
    """A call with its caller, or a query with the node's height."""
    result: Result | str


def answer_of(state: State, request: bytes) -> bytes | str:
    """Return the answer to a query, or a description of its failure."""
    try:
        return state.query(request)
    except (Rejected, CommandFailed) as error:
        return repr(error)


class _Recorder(TypedMachine):
    """Notes each command that reaches the class."""

    applied: list[tuple[Caller, bytes, Result]]

    def apply(self, command: bytes) -> bytes:
        try:
            self.applied.append((caller(), command, result := super().apply(command)))
        except Exception as error:
            self.applied.append((caller(), command, failure_of(error)))
            raise
        return result


class History:
    """The calls and reads of a run.

    Raises:
        ConfigurationError: The class cannot make its first state.
    """

    def __init__(
        self,
        owner: type[Replicated],
        genesis: Genesis,
        first: FirstState,
        checks: ChainChecks,
        environment: Environment,
    ) -> None:
        self._checks, self._environment, self._machine = checks, environment, _Recorder(owner())
        self._state = SimulatedState(self._machine, genesis, first)
        self._state.open(MemoryStorage())
        self._ran: dict[tuple[Caller, str, int], tuple[tuple[int, int], Result]] = {}
        """The position and the result of each call, by caller, lane and number."""
        self.made: set[tuple[Caller, Call]] = set()
        """The calls that their callers have signed."""
        self.seen: list[Seen] = []

    def note(self, called_us: int, request: tuple[Caller, Call] | tuple[int, bytes], result: Result | str) -> None:
        """Note that a caller receives a result or an answer now."""
        self.seen.append(Seen(called_us, self._environment.events.now_us, self._checks.height, request, result))

    def check(self) -> None:
        """Check the whole run, once.

        Raises:
            Violation: A call is forged or has run twice, or a caller has seen what the chain does not explain.
        """
        reads, answers = defaultdict[int, list[bytes]](list), dict[object, tuple[tuple[int, int], Result | str]]()
        for height, request in (each.request for each in self.seen):
            if isinstance(height, int) and isinstance(request, bytes):
                reads[height].append(request)
        for height, block in self._checks.blocks.items():
            self._execute(block)
            answers |= {(height, each): ((height, NEVER), answer_of(self._state, each)) for each in reads[height]}
        operations = []
        for each in self.seen:
            who, what = each.request
            if isinstance(who, Caller) and isinstance(what, Call):
                found, text = self._ran.get((who, what.lane, what.number)), _described(who, what)
            else:
                found, text = answers.get(each.request), f"a query at height {who}"  # type: ignore[assignment]
            if found is None or found[0][0] > each.final:
                raise Violation(f"certified_results: {text} has returned before a final block had its result")
            if found[1] != each.result:
                raise Violation(f"certified_results: {text} has returned {each.result!r:.80}, not {found[1]!r:.80}")
            operations.append(Operation(0, each.called_us, each.returned_us, found[0], output=True))
        if not (verdict := check_history(operations, _IN_ORDER)).ok:
            raise Violation(f"linearizable: the callers have seen the blocks out of order: {verdict.reason}")

    def _execute(self, block: Block) -> None:
        before, counters, height = self._state.committed, self._environment.counters, block.height
        transactions, self._machine.applied = [*map(decode, decode_payload(block.payload))], []
        self._state.execute(block, transactions)
        self._state.commit()
        after, shares = self._state.committed, Counter[str]()
        if after.app_hash != self._checks.results[height].app_hash:
            raise Violation(f"deterministic: another execution of block {height} gives another state")
        # Equal commands are different objects, so the identity of a command shows which call has run.
        calls = {id(call.command): (each, call) for each in transactions for call in each.calls}
        for index, (who, command, result) in enumerate(self._machine.applied):
            transaction, call = calls[id(command)]
            text, procedure = (
                f"{_described(who, call)} has run in block {height}",
                before.program.commands.decode(command),
            )
            if (who, call) not in self.made:
                raise Violation(f"genuine: {text}, but its caller has not signed it")
            if (who, call.lane, call.number) in self._ran:
                raise Violation(f"at_most_once: {text} for the second time")
            if call.expires_ms <= block.time_ms:
                raise Violation(f"at_most_once: {text}, after its expiry")
            if not (
                transaction.account or name_in(command) == _CONFIRMATION or (procedure[0] and procedure[0].is_open)
            ):
                raise Violation(f"genuine: {text}, but the command is not open to all keys")
            shares[before.share_of(transaction)] += 1
            self._ran[who, call.lane, call.number] = (height, index), result
        if max(shares.values(), default=0) > before.charter.limits.max_calls_per_block:
            raise Violation(f"quotas: an account has exceeded max_calls_per_block in block {height}")
        if USURPER in after.accounts:
            raise Violation(f"governed: a change that no correct account has approved is in effect at height {height}")
        counters["calls run"] += shares.total()
        if before.program.version < after.program.version:
            counters["upgrades"] += 1
        counters["changes of keys"] += before.accounts != after.accounts
        counters["changes of limits"] += before.charter.limits != after.charter.limits


def _described(who: Caller, call: Call) -> str:
    return f"call {call.number} of {call.lane!r} ({name_in(call.command)} for {who})"
