"""Admin requests that tools send to individual replicas: status, explanations and proofs."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import anyio
import msgspec

from bftkit.app.execution.command_proof import CommandProof
from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.admin_messages import (
    AdminOperation,
    AdminRequest,
    AdminResponse,
    GetExplanation,
    GetStatus,
)
from bftkit.client.admin_queries import LAST_REPLIES_S, RETRY_S, AdminQueries, SendQuery
from bftkit.client.connector import NO_ANSWER, Reachability
from bftkit.client.epochs.tracker import EpochTracker
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.proofs import ClientProofs
from bftkit.client.receipt import Receipt
from bftkit.client.status.node_status import NodeStatus, Sentences, Silence, SilentNode
from bftkit.core.bounds import Integer
from bftkit.errors import NotReady

UNREADABLE = "its response is malformed"
"""The error reported for a replica whose response cannot be decoded."""
STILL_HEARD = f"{NO_ANSWER.text}, but its peers still hear from it: it is busy or has only just hung"

_SILENCES = {
    RefusalCode.NO_ANSWER: Silence.NO_ANSWER,
    RefusalCode.NOT_DIALLED: Silence.NOT_DIALLED,
    RefusalCode.STALLED: Silence.STALLED,
}

T = TypeVar("T")


class ClientAdmin:
    """Admin requests to individual replicas, available as `Client.admin`.

    The request methods raise `NotReady` unless the client is open in the current event loop.

    Args:
        queries: The table of pending admin requests.
        send: Sends a request to one replica.
        reachability: The connection state of each replica.
        epochs: The client's epoch tracker.
        proofs: Fetches and verifies proofs.
        barrier: Orders an empty read, given a timeout in seconds.
        require_open: Raises `NotReady` unless the client is open.
    """

    def __init__(
        self,
        queries: AdminQueries,
        send: SendQuery,
        reachability: Reachability,
        epochs: EpochTracker,
        proofs: ClientProofs,
        barrier: Callable[[float], Awaitable[QueryResult]],
        require_open: Callable[[], None],
    ) -> None:
        self._queries = queries
        self._send = send
        self._reachability = reachability
        self._epochs = epochs
        self._proofs = proofs
        self._barrier = barrier
        self._require_open = require_open

    @property
    def names(self) -> tuple[str, ...]:
        """The replica names, by index."""
        return self._reachability.names

    @property
    def equal_answers_needed(self) -> int:
        """The number of matching answers needed to guarantee that one comes from a correct replica."""
        return self._queries.quorum.weak

    def connected_names(self) -> set[str]:
        """List the currently connected replicas.

        Returns:
            The replica names.
        """
        return {self.names[replica] for replica in self._reachability.connected}

    async def status(self, *, timeout: float = 2.0) -> list[NodeStatus | SilentNode]:
        """Fetch the status of every replica.

        A slow replica gets the full timeout as long as its peers still hear from it. Otherwise it gets only a short
        grace period, in which it can report that it is stalled.

        Args:
            timeout: Maximum time to wait, in seconds.

        Returns:
            The statuses, sorted by name, with a `SilentNode` for each replica that sent no valid status in time.
        """
        self._require_open()
        await self._epochs.wait_until_known()
        deadline = anyio.current_time() + timeout
        answers = await self.ask(GetStatus(), timeout=timeout, by_all=False)
        await self._await_busy(answers, deadline)
        reports = status_reports(answers)
        busy = _busy(answers)
        return [SilentNode(each.id, STILL_HEARD, Silence.NO_ANSWER) if each.id in busy else each for each in reports]

    async def _await_busy(self, answers: dict[str, AdminResponse], deadline: float) -> None:
        """Add the statuses of slow replicas to `answers`, waiting as long as their peers still hear from them."""

        async def ask(name: str) -> None:
            with suppress(NotReady):  # the client is closed: raised below, outside the task group
                answers.update(await self.ask_until((name,), GetStatus(), deadline))
            if not _busy(answers):
                tasks.cancel_scope.cancel()

        others = [name for name, answer in answers.items() if answer.refusal is None]
        async with anyio.create_task_group() as tasks:
            for name in _busy(answers):
                tasks.start_soon(ask, name)
            with suppress(NotReady):
                while _busy(answers) and (left_s := deadline - anyio.current_time()) > 0:
                    await anyio.sleep(min(LAST_REPLIES_S, left_s))
                    answers.update(await self._ask_some(others, GetStatus(), LAST_REPLIES_S))
            tasks.cancel_scope.cancel()
        self._require_open()

    async def explain(self, *, timeout: float = 2.0, expected: Collection[str] = ()) -> dict[str, list[str]]:
        """Ask every replica what it is waiting for.

        Args:
            timeout: Maximum time to wait, in seconds.
            expected: Replicas that get the full timeout; see `ask`.

        Returns:
            Human-readable sentences, by replica name.
        """
        return explanations(await self.ask(GetExplanation(), timeout=timeout, expected=expected))

    async def prove(self, command: Receipt | tuple[int, bytes], *, timeout: float = 10.0) -> CommandProof:
        """Fetch a proof that one of this client's commands is in the log.

        Args:
            command: The command's receipt, or its height and bytes.
            timeout: Maximum time to wait, in seconds.

        Returns:
            A proof that can be verified offline.

        Raises:
            Rejected: The command is not at that height, the height was trimmed, or this client is not a reader.
            NotReady: No quorum signed the height in time.
        """
        self._require_open()
        return await self._proofs.fetch(command, timeout)

    async def barrier(self, *, timeout: float = 10.0) -> int:
        """Order an empty read through the log.

        Args:
            timeout: Maximum time to wait, in seconds.

        Returns:
            A height that covers every command acknowledged before this call.

        Raises:
            NotReady: The read timed out.
        """
        self._require_open()
        return (await self._barrier(timeout)).height or 0

    async def ask_one(self, name: str, operation: AdminOperation, *, timeout: float) -> AdminResponse | None:
        """Send an admin request to one replica.

        Args:
            name: The replica's name.
            operation: The operation to request.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The response, or None if the replica is unreachable or did not respond in time.
        """
        self._require_open()
        if name not in self.connected_names():
            await self._epochs.wait_until_known()
        return (await self._ask_some((name,), operation, timeout)).get(name)

    async def ask(
        self,
        operation: AdminOperation,
        *,
        timeout: float = 2.0,
        expected: Collection[str] = (),
        by_all: bool = True,
        retry: bool = False,
        only: Collection[str] | None = None,
    ) -> dict[str, AdminResponse]:
        """Send an admin request to every replica.

        Once a quorum has responded, the remaining replicas get only a short grace period.

        Args:
            operation: The operation to request.
            timeout: Maximum time to wait, in seconds.
            expected: Replicas that get the full timeout. They may receive the request twice.
            by_all: Whether to wait briefly for all replicas to connect first. Ignored if `expected` is given.
            retry: Whether to retry until some replica responds or all are unreachable. This helps after a membership
                change, which may replace every connection. Use it only for read-only requests.
            only: The replicas to ask, if not all of them. The others are missing from the result.

        Returns:
            The responses by replica name. A missing response is replaced by a refusal that gives the reason.
        """

        def send(replica: int, request: AdminRequest) -> bool:
            return (only is None or self.names[replica] in only) and self._send(replica, request)

        self._require_open()
        if by_all and not expected:
            await self._epochs.wait_until_known()
        deadline = anyio.current_time() + timeout
        responses = await self._queries.ask_all(operation, send, timeout)
        while retry and not any(responses) and self._any_may_answer() and anyio.current_time() + RETRY_S < deadline:
            await anyio.sleep(RETRY_S)
            self._require_open()
            responses = await self._queries.ask_all(operation, send, deadline - anyio.current_time())
        asked = {name: each for name, each in zip(self.names, responses, strict=True) if only is None or name in only}
        answers = {name: each or self._failed(name) for name, each in asked.items()}
        late = [name for name, each in asked.items() if each is None and name in expected]
        return answers | await self.ask_until(late, operation, deadline)

    async def ask_until(
        self, names: Collection[str], operation: AdminOperation, deadline: float
    ) -> dict[str, AdminResponse]:
        """Retry a request until each named replica responds or proves unreachable, allowing for pending handshakes.

        Args:
            names: The replicas to ask.
            operation: The operation to request.
            deadline: When to give up, in seconds on the `anyio.current_time` clock.

        Returns:
            The responses by replica name. A missing response is replaced by a refusal that gives the reason.
        """
        answers: dict[str, AdminResponse] = {}
        while (left_s := deadline - anyio.current_time()) > 0:
            missing = [
                name for name in names if name not in answers and self._problem_of(name).code is RefusalCode.NO_ANSWER
            ]
            if not missing:
                break
            arrived = await self._ask_some(missing, operation, left_s)
            answers |= arrived
            if not arrived:
                await anyio.sleep(RETRY_S)
        return {name: answers.get(name) or self._failed(name) for name in names}

    async def _ask_some(
        self, names: Collection[str], operation: AdminOperation, timeout: float
    ) -> dict[str, AdminResponse]:
        """Send an admin request once to each replica in `names`, and return the responses that arrive in time."""
        self._require_open()
        asked: dict[int, str] = {}

        def send(replica: int, request: AdminRequest) -> bool:
            asked[replica] = self.names[replica]
            return asked[replica] in names and self._send(replica, request)

        responses = await self._queries.ask_all(operation, send, timeout)
        return {asked[replica]: each for replica, each in enumerate(responses) if each is not None}

    def _any_may_answer(self) -> bool:
        return any(self._problem_of(name).code is RefusalCode.NO_ANSWER for name in self.names)

    def _problem_of(self, name: str) -> Reason:
        if name not in self.names:
            return Reason.unavailable("it has left the group")
        return self._reachability.problem_of(self.names.index(name))

    def _failed(self, name: str) -> AdminResponse:
        return AdminResponse(0, refusal=self._problem_of(name))


def status_reports(answers: Mapping[str, AdminResponse]) -> list[NodeStatus | SilentNode]:
    """Decode the answers to `GetStatus`, sorted by name."""
    reports: list[NodeStatus | SilentNode] = []
    for name, answer in sorted(answers.items()):
        report, problem = read_answer(answer, NodeStatus)
        if report is not None and report.id != name:
            # The handshake authenticated the name. A faulty member must not report on behalf of another.
            report, problem = None, "its status carries another member's name"
        reports.append(_silent_node(name, problem, answer) if report is None else report)
    return reports


def _busy(answers: Mapping[str, AdminResponse]) -> list[str]:
    """List the replicas that have not answered `GetStatus` although their peers still hear from them."""
    from bftkit.client.status.causes import Survey  # slow to import, and most clients never ask for a status

    survey = Survey(status_reports(answers))
    return [each.id for each in survey.silent if each.id in survey.heard and each.cause is Silence.NO_ANSWER]


def _silent_node(name: str, problem: str, answer: AdminResponse) -> SilentNode:
    cause = Silence.OTHER if answer.refusal is None else _SILENCES.get(answer.refusal.code, Silence.OTHER)
    if cause is Silence.STALLED:
        with suppress(ValueError, RecursionError):  # `null`, or nonsense from a faulty member
            return SilentNode(name, problem, cause, msgspec.json.decode(answer.body, type=tuple[Integer, Integer]))
    return SilentNode(name, problem, cause)


_EXPLANATION: Any = Sentences


def explanations(answers: Mapping[str, AdminResponse]) -> dict[str, list[str]]:
    """Decode the responses to `GetExplanation` into sentences, keyed by replica name."""
    decoded = {name: read_answer(answer, _EXPLANATION) for name, answer in sorted(answers.items())}
    return {
        name: [f"It does not answer: {problem}."] if lines is None else list(lines)
        for name, (lines, problem) in decoded.items()
    }


def read_answer(answer: AdminResponse, kind: type[T]) -> tuple[T | None, str]:
    """Decode a JSON response.

    Returns:
        The value (None on failure), and the error message to report if the value is unusable.
    """
    if answer.refusal is not None:
        return None, answer.refusal.text
    try:
        return msgspec.json.decode(answer.body, type=kind), UNREADABLE
    except (ValueError, RecursionError):
        return None, UNREADABLE
