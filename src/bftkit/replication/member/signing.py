"""Queue messages for a remote signer, and track the signer's health.

Only messages that need a signature are queued, in order. All others are sent immediately, so a member still follows the
group while its signer is down. One request is in flight at a time; statements queued in the meantime share the next
round trip and sync.
"""

from collections import OrderedDict
from itertools import islice

from msgspec.structs import replace

from bftkit.core.bounds import clipped
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.statement import SignedMessage, Statement, statement_bytes
from bftkit.protocol.wire.sanitize import printable
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import SignerConnection
from bftkit.replication.member.egress import Egress
from bftkit.replication.replica.messages import first_links
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.reports import Report
from bftkit.replication.signer.messages import (
    MAX_STATEMENTS,
    SignAnswer,
    SignerState,
    SignerStatus,
    SignRefusal,
    SignRequest,
)

RETRY_MS = 500
"""Delay before retrying a request to the signer."""

PROBE_MS = 1_000
"""Idle time after which the member probes its signer."""

SILENT_MS = 2_000
"""Response timeout after which the signer is considered silent."""

EXPLAINED_MS = 60_000
"""How long a signer's refusal remains visible in the member's status and diagnostics."""

REFUSALS_IN_A_ROW = 4
"""Number of consecutive refused votes after which the signer's state becomes `REFUSING`.

A few refusals are tolerated because they are normal after a restart.
"""

EXTRA_CAPACITY = 1_024
"""Spare capacity of the signing queue, beyond four statements per position in the engine's window.

If the queue overflows, the oldest statement is dropped.
"""


class SignerReport(Report, frozen=True, tag="signer"):
    """Report that the remote signer's health state has changed."""

    state: SignerState


class SignerRefusedReport(Report, frozen=True, tag="signer refused"):
    """The remote signer refused a statement that the replica's own double-signing guard allowed.

    This report is emitted at most once per signer response.
    """

    statement: Statement


class SigningQueue:
    """Holds messages between the durability gate and the egress until the remote signer has signed them."""

    def __init__(self, context: MemberContext, replica: Replica, egress: Egress, verifier: Verifier) -> None:
        self._context = context
        self._replica = replica
        self._egress = egress
        self._verifier = verifier
        self._waiting: dict[Statement, dict[tuple[type, int | None], Send | Broadcast]] = {}
        """Queued messages by statement, then by type and recipient, so that retransmissions are deduplicated."""
        self._signatures = OrderedDict[Statement, bytes]()
        """Cache of recent signatures, so that a peer requesting retransmissions cannot keep the signer busy."""
        self._open: SignRequest | None = None
        self._number = 0
        self._asked_at = context.now
        self._signer_epoch = context.settings.epoch
        self._refusal, self._refused_at = "", 0
        self._refused_in_a_row = 0
        self._refusals = self._dropped = self._answers = self._latency_ms = self._total_latency_ms = 0
        self._state = SignerState.READY
        self.problem: str = ""
        """Why the signer is not signing in time, or an empty string if it is healthy."""
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Advance the signer to the new epoch.

        Queued messages are dropped, as the old epoch's end is certified.
        """
        self._dropped += len(self._waiting)
        self._waiting.clear()
        self._signatures.clear()
        self._refused_in_a_row = 0
        self._capacity = 4 * self._context.settings.window + EXTRA_CAPACITY
        self._genesis = self._context.settings.genesis.digest()
        self._must_ask = True

    def put(self, output: Send | Broadcast) -> None:
        """Send a message immediately, or queue it if it needs a new signature."""
        message = output.message
        if not isinstance(message, SignedMessage) or getattr(message, "signature", None):
            self._send(output)
        elif (statement := message.statement()) in self._signatures:
            self._send(output, self._signatures[statement])
        else:
            receiver = output.to if isinstance(output, Send) else None
            self._waiting.setdefault(statement, {})[type(message), receiver] = output
            if len(self._waiting) > self._capacity:
                self._drop_obsolete()
            if len(self._waiting) > self._capacity:
                self._dropped += 1
                del self._waiting[next(iter(self._waiting))]

    def _send(self, output: Send | Broadcast, signature: bytes = b"") -> None:
        if signature:
            output = replace(output, message=replace(output.message, signature=signature))
        if isinstance(output, Send):
            self._egress.send(output)
        else:
            self._egress.broadcast(output)

    def _drop_obsolete(self) -> None:
        """Drop the queued statements that a stable checkpoint has made obsolete."""
        for statement in list(filter(self._replica.guard.is_new, self._waiting)):
            self._dropped += 1
            del self._waiting[statement]

    # -- requests ---------------------------------------------------------------------------------

    def probe(self) -> None:
        """Schedule a health probe if the remote signer has been idle for `PROBE_MS`."""
        self._must_ask |= self._open is None and self._context.now - self._asked_at >= PROBE_MS

    def end_turn(self) -> None:
        """Request signatures for the queued statements, unless a request is in flight or a retry is scheduled."""
        context, settings = self._context, self._context.settings
        if not (self._waiting or self._must_ask) or self._retry in context.timers or self._replica.halted:
            return
        if len(self._waiting) > MAX_STATEMENTS:
            self._drop_obsolete()
        self._number += 1
        statements = tuple(islice(self._waiting, MAX_STATEMENTS))
        links = first_links(self._replica.transitions[self._signer_epoch : settings.epoch])
        self._open = SignRequest(self._number, settings.epoch, self._genesis, statements, links)
        self._asked_at, self._must_ask = context.now, False
        self._retry()

    def _retry(self) -> None:
        context = self._context
        if self._open is not None and not self._replica.halted:
            context.effects.append(self._open)
            context.timers.set(self._retry, context.now + RETRY_MS)
            if context.now - self._asked_at >= SILENT_MS and self._state is not SignerState.SILENT:
                self._enter(SignerState.SILENT, "its signer does not answer")

    def on_connection(self, event: SignerConnection) -> None:
        """Mark the signer as silent when it disconnects, and retry immediately when it reconnects."""
        if event.problem:
            self._enter(SignerState.SILENT, f"its signer is not available: {event.problem}")
        else:
            self._asked_at, self._must_ask = self._context.now, True
            self._retry()

    # -- answers ----------------------------------------------------------------------------------

    def on_answer(self, answer: SignAnswer) -> None:
        """Send the messages that the signer signed, and drop those that it refused."""
        context, request = self._context, self._open
        if request is None or answer.number != request.number:
            return
        self._open = None
        context.timers.cancel(self._retry)
        needs_links = self._signer_epoch != answer.epoch < request.epoch
        self._signer_epoch = answer.epoch
        if needs_links or request.epoch != context.settings.epoch:
            self._must_ask = True
        elif problem := answer.problem or self._invalid(request, answer):
            self._enter(SignerState.REFUSING, f"its signer cannot sign: {printable(clipped(problem))}")
            self._must_ask = True
            context.call_later(RETRY_MS, self._retry)
        else:
            latency_ms = context.now - self._asked_at
            if request.statements:
                self._answers += 1
                self._latency_ms, self._total_latency_ms = latency_ms, self._total_latency_ms + latency_ms
                self._release(request, answer)
            if latency_ms >= SILENT_MS:
                self._enter(SignerState.SILENT, "its signer takes seconds to answer")
                self._must_ask = True
            # This state expires, because an idle group casts no vote that could clear it.
            elif self._refused_in_a_row >= REFUSALS_IN_A_ROW and context.now - self._refused_at < EXPLAINED_MS:
                self._enter(SignerState.REFUSING, "its signer refuses its votes")
            else:
                self._enter(SignerState.READY, "")

    def _invalid(self, request: SignRequest, answer: SignAnswer) -> str:
        """Return why the signer's response is invalid, or an empty string if it is valid.

        The signatures are verified because sending a bad signature would make this member look faulty.
        """
        if len(answer.results) != len(request.statements):
            return "its response has the wrong number of results"
        settings, verify = self._context.settings, self._verifier.verify
        key = settings.membership.public_key(settings.own)
        for statement, result in zip(request.statements, answer.results, strict=True):
            if not isinstance(result, SignRefusal) and not verify(
                key, statement_bytes(settings.domain, statement), result
            ):
                return "its signatures are not valid"
        return ""

    def _release(self, request: SignRequest, answer: SignAnswer) -> None:
        context, earlier, rules = self._context, self._refusals, self._context.settings.spec.signing
        for statement, result in zip(request.statements, answer.results, strict=True):
            outputs = self._waiting.pop(statement, {})
            if statement.kind in rules or not rules:  # a signer in a far later view still signs checkpoints
                self._refused_in_a_row = self._refused_in_a_row + 1 if isinstance(result, SignRefusal) else 0
            if isinstance(result, SignRefusal):
                if self._refusals == earlier:
                    self._refusal, self._refused_at = printable(clipped(result.reason)), context.now
                    context.effects.append(SignerRefusedReport(self._refusal, statement))
                self._refusals += 1
                continue
            context.counters.signatures += 1
            for output in outputs.values():
                self._send(output, result)
            self._signatures[statement] = result
            if len(self._signatures) > self._capacity:
                self._signatures.popitem(last=False)

    # -- the state of the signer ------------------------------------------------------------------

    def _enter(self, state: SignerState, problem: str) -> None:
        if state is not self._state:
            self._context.effects.append(SignerReport(problem or "its signer has recovered", state))
        self._state, self.problem = state, problem

    def vote_problem(self) -> str:
        """Return why the signer prevents the engine from voting, or an empty string.

        An engine that signs nothing, such as Raft, continues until the lack of a stable checkpoint fills its window.
        """
        replica = self._replica
        is_full = replica.commits.position >= replica.guard.low_watermark + replica.settings.window
        return self.problem if replica.settings.spec.signing or is_full else ""

    def status(self) -> SignerStatus:
        """Return the signer's state and counters, for status and metrics."""
        counts = self._refusals, self._dropped, self._answers, self._latency_ms, self._total_latency_ms
        return SignerStatus(self._state, self.problem, len(self._waiting), *counts)

    def explain(self) -> list[str]:
        """Return diagnostics for operators if the signer is not ready or has recently refused a statement."""
        sentences = [f"It is waiting for signatures because {self.problem}."] if self.problem else []
        if self._refusal and self._context.now - self._refused_at < EXPLAINED_MS:
            sentences.append(
                f"Its signer has refused a vote: {self._refusal}. If this persists, another node has used the signer, "
                "or this node's data was restored from a backup."
            )
        return sentences
