"""What tools ask the replicas of a cluster, outside its log: their status, explanations and proofs."""

from collections.abc import Callable, Mapping
from typing import TypeVar

import msgspec

from bftkit.client.admin_messages import AdminRequest, AdminResponse
from bftkit.client.admin_queries import AdminQueries, SendQuery
from bftkit.client.connector import Reachability
from bftkit.client.epoch_tracker import EpochTracker
from bftkit.client.ordered_reads import ClientReads
from bftkit.client.proofs import ClientProofs
from bftkit.client.receipt import Receipt
from bftkit.execution.command_proof import CommandProof
from bftkit.observability.node_status import NodeStatus, SilentNode

UNREADABLE = "its answer cannot be read"
"""The problem of a replica whose response has the wrong form."""

T = TypeVar("T")


class ClientAdmin:
    """The requests of tools to single replicas: `Client.admin`.

    All methods raise `NotReady` as those of `Client` do.
    """

    def __init__(
        self,
        queries: AdminQueries,
        send: SendQuery,
        reachability: Reachability,
        epochs: EpochTracker,
        proofs: ClientProofs,
        reads: ClientReads,
        require_open: Callable[[], None],
    ) -> None:
        self._queries = queries
        self._send = send
        self._reachability = reachability
        self._epochs = epochs
        self._proofs = proofs
        self._reads = reads
        self._require_open = require_open

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of the replicas, by index."""
        return self._reachability.names

    @property
    def equal_answers_needed(self) -> int:
        """Return how many replicas must give the same answer before it counts: one of them is then correct."""
        return self._queries.quorum.weak

    def connected_names(self) -> set[str]:
        """Return the names of the replicas that are connected now."""
        return {self.names[replica] for replica in self._reachability.connected}

    async def status(self, *, timeout: float = 2.0) -> list[NodeStatus | SilentNode]:
        """Return the status of every replica; a `SilentNode` for each that does not answer in time."""
        self._require_open()
        await self._epochs.wait_until_known()
        return status_reports(await self.ask("status", timeout=timeout))

    async def explain(self, *, timeout: float = 2.0) -> dict[str, list[str]]:
        """Return, by name, what each replica waits for, in sentences."""
        return explanations(await self.ask("explain", timeout=timeout))

    async def prove(self, command: Receipt | tuple[int, bytes], *, timeout: float = 10.0) -> CommandProof:
        """Return a proof that a command of this client is in the log; it can be verified without any member.

        `command` is its receipt, or its height and bytes.

        Raises:
            Rejected: the command is not at that height, or the height is trimmed from the log.
            NotReady: no certified checkpoint covered the height within `timeout` seconds.
        """
        self._require_open()
        return await self._proofs.fetch(command, timeout)

    async def barrier(self, *, timeout: float = 10.0) -> int:
        """Order a request without any effect; return its height, which is above every command acknowledged before.

        Raises NotReady if it is not decided within `timeout` seconds.
        """
        self._require_open()
        return (await self._reads.read(None, timeout)).height or 0

    async def ask_one(self, name: str, verb: str, body: bytes, *, timeout: float) -> AdminResponse | None:
        """Send an `AdminRequest` to one replica; return None if it does not respond within `timeout` seconds."""
        self._require_open()

        def send(replica: int, request: AdminRequest) -> bool:
            return self.names[replica] == name and self._send(replica, request)

        answers = await self._queries.ask_all(verb, send, timeout, body)
        return next((answer for answer in answers if answer is not None), None)

    async def ask(self, verb: str, body: bytes = b"", *, timeout: float = 2.0) -> dict[str, AdminResponse]:
        """Send an `AdminRequest` to every replica; return the responses by name, also a failed one for each timeout."""
        self._require_open()
        answers = await self._queries.ask_all(verb, self._send, timeout, body)
        return {
            name: answer or AdminResponse(0, False, self._reachability.problem_of(replica).encode(), retry=True)
            for replica, (name, answer) in enumerate(zip(self.names, answers, strict=True))
        }


def status_reports(answers: Mapping[str, AdminResponse]) -> list[NodeStatus | SilentNode]:
    """Decode the answers to "status", sorted by name."""
    reports: list[NodeStatus | SilentNode] = []
    for name, answer in sorted(answers.items()):
        report, problem = read_answer(answer, NodeStatus)
        if report is not None and report.id != name:
            # The handshake has proved the name; a faulty member must not report in the place of another.
            report, problem = None, "its status has the name of another member"
        reports.append(SilentNode(name, problem) if report is None else report)
    return reports


def explanations(answers: Mapping[str, AdminResponse]) -> dict[str, list[str]]:
    """Decode the answers to "explain": by name, what each replica waits for."""
    decoded = {name: read_answer(answer, list[str]) for name, answer in sorted(answers.items())}
    return {
        name: [f"It does not answer: {problem}."] if lines is None else lines
        for name, (lines, problem) in decoded.items()
    }


def read_answer(answer: AdminResponse, kind: type[T]) -> tuple[T | None, str]:
    """Decode a JSON answer of the given type; return it, or None, with the problem to report if it is unusable."""
    if not answer.ok:
        return None, answer.body.decode("utf-8", "replace")
    try:
        return msgspec.json.decode(answer.body, type=kind), UNREADABLE
    except (ValueError, RecursionError):
        return None, UNREADABLE
