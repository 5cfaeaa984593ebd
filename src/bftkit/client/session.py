"""The sans-I/O protocol of a client session: sequence numbers, signed envelopes, retries and outcomes.

Commands are grouped into *runs*. A run is signed as one envelope and retransmitted unchanged, so each command executes
at most once. Methods take the time in milliseconds and return the messages to send; the caller owns the sockets, the
clock and the waiting tasks. `reply_quorum` decides when a reply is accepted.

Replicas defer commands while the session has too many unacknowledged results. Deferred commands keep their sequence
numbers, and are signed again once all earlier commands have finished.
"""

from bisect import bisect_right
from collections.abc import Sequence
from hashlib import sha256
from itertools import accumulate
from operator import methodcaller
from typing import Any

import msgspec

from bftkit.app.execution.requests import (
    Busy,
    CloseSession,
    Deferred,
    Reason,
    Refusal,
    RefusalCode,
    Result,
    SessionClosed,
    SessionId,
    SessionOpened,
    SessionRefused,
    SignedCommands,
    close_session_statement,
    envelope_statement,
)
from bftkit.app.typed.replay import TOO_EARLY
from bftkit.client import retry_policy
from bftkit.client.opening import OpeningRequest, SessionHolder
from bftkit.client.receipt import CommandId
from bftkit.client.replies import ReplyHead, SessionReply, results_of
from bftkit.client.reply_quorum import has_refusal_quorum, refusal_reason
from bftkit.client.retry_policy import AvoidedReplicas, RetransmissionTimer, SessionPolicy
from bftkit.client.sender import RequestInFlight, RequestSender, Transmit
from bftkit.core.ids import canonical
from bftkit.core.quorum import Quorum
from bftkit.core.statement import PrivateKey
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL

_LABEL_BYTES = len(TRANSACTION_LABEL)
_is_transaction = methodcaller("startswith", TRANSACTION_LABEL)

_WHOLE = -1
"""The key in `open_sends` for the envelope that a run was split from, which no refusal of the run cancels."""

MAX_RESUMED_RUNS = 32
"""Maximum number of deferred command runs that are resent together.

The number is limited because replicas may defer all but the first run again.
"""

NO_SESSION: SessionId = (0, 0)
"""Placeholder id for a session that has not been opened yet."""


class RunExecuted(msgspec.Struct, frozen=True, gc=False):
    """The outcome of a command run in which every command was executed exactly once."""

    height: int
    results: tuple[Result, ...]


class RunRefused(msgspec.Struct, frozen=True, gc=False):
    """The outcome of a command run that was permanently refused without being executed."""

    reason: Reason


class NoAnswer(msgspec.Struct, frozen=True, gc=False):
    """The outcome of a command run when the replicas can no longer determine whether it was executed."""

    reason: str


class NotAccepted(msgspec.Struct, frozen=True, gc=False):
    """The outcome of a command run that no replica accepted, which makes a retry safe."""

    reason: Reason
    retry_after_ms: int


class Split(msgspec.Struct, frozen=True):
    """The outcome of a command run whose reply has only the first results, because the result budget ran out."""

    head: "CommandRun"
    """The commands that the reply has answered."""
    rest: "CommandRun"
    """The remaining commands, which keep their sequence numbers."""

    def locate(self, offset: int) -> tuple["CommandRun", int]:
        """Map an offset in the original command run to the part that contains it and the offset within that part."""
        answered = self.rest.first - self.head.first
        return (self.head, offset) if offset < answered else (self.rest, offset - answered)


Outcome = RunExecuted | RunRefused | NoAnswer | NotAccepted | Split


class CommandRun(RequestInFlight, eq=False):
    """Commands with consecutive sequence numbers that are signed together."""

    session: "ClientSession"
    first: int
    """Sequence number of the first command."""
    commands: list[bytes]
    size: int = 0
    """Total size of the commands, in bytes."""
    outcome: Outcome | None = None
    waiter: Any = None
    """The event on which the client's tasks wait for the outcome (not used by the session)."""
    wake_at: float = 0
    """The earliest deadline among the waiting tasks (not used by the session)."""
    timed_out: dict[int, CommandId] = msgspec.field(default_factory=dict)
    """The ids of timed-out commands, by offset (not used by the session)."""
    is_alone: bool = False
    """Whether the command run holds a signed transaction, which must be the only command in its envelope."""
    sent_at: int = 0
    """When the command run was first sent, or resent after being deferred."""
    preceding_ms: int = 0
    """The latency of the last command run that was executed before `sent_at`."""
    acknowledged: int = 0
    """The highest sequence number that the command run's envelope acknowledges."""
    signed_in: SessionId | None = None
    """The session id under which the command run was signed."""

    @property
    def last(self) -> int:
        """The sequence number of the last command."""
        return self.first + len(self.commands) - 1

    def reset_transmission(self) -> None:
        """Reset the command run to its unsigned state, so that it can be signed under a new session id."""
        self.data: bytes = b""
        self.signed_in = None
        for received in (self.replies, self.refusals, self.sent_to, self.open_sends):
            received.clear()
        self.sent_at = self.retry_at = self.retry_ms = 0

    def command_id(self, offset: int) -> CommandId:
        """Return a command's permanent id, which consists of its session id and sequence number.

        A session that is not open yet gets a placeholder id: height 0, which no real session has, and part of its
        nonce.
        """
        known = self.signed_in or self.session.id
        return known if known[0] else (0, int.from_bytes(self.session.nonce[:8])), self.first + offset


class ClientSession(RequestSender[CommandRun]):
    """A client's session with the replicas of one group.

    `id` is `NO_SESSION` until the session opens; commands submitted earlier are queued. After an eviction, the session
    reopens under a new id and continues its sequence numbers.

    A signed run moves to the new id only if the replicas reply `EVICTED`. That reply is derived from the log, and
    proves that the run never executed under the old id and never will. Moving it on weaker evidence could execute it
    twice.
    """

    def __init__(
        self,
        key: PrivateKey,
        domain: bytes,
        nonce: bytes,
        quorum: Quorum,
        policy: SessionPolicy | None = None,
        *,
        contact: int = 0,
        holder: SessionHolder | None = None,
        avoided: AvoidedReplicas | None = None,
    ) -> None:
        """Create a session, which opens as soon as a replica is connected.

        `contact` is the replica to try first. `holder` is None in a group without authorities. All sessions of a client
        share `avoided`.
        """
        super().__init__(quorum, contact, avoided)
        self.id: SessionId = NO_SESSION
        self.nonce = nonce
        self.is_open: bool = False
        """Whether the session is open, as opposed to waiting to be opened, confirmed or closed."""
        self.is_closed: bool = False
        """Whether the replicas have confirmed that the session is closed."""
        self.refusal: Reason | None = None
        """The reason for the most recent refusal by a replica."""
        self.acknowledged: int = 0
        """The sequence number up to which all commands have an outcome."""
        self.finished: list[CommandRun] = []
        """Command runs that have finished since the last call to `take_finished`."""
        self.congested_until: int = 0
        """The time until which all reachable replicas are expected to refuse new commands."""
        self._key = key
        self._domain = domain
        self._policy = policy or SessionPolicy()
        self._timer = RetransmissionTimer(self._policy)
        self.contact: retry_policy.ContactChoice = retry_policy.ContactChoice(self.replicas)
        self._route = self.replicas.preferred
        """The replica to which the latest command run was first sent."""
        self._served = (0, 0)
        """The first sequence number and the completion time of the last executed command run."""
        self._next_sequence = 1
        self._queue: list[CommandRun] = []
        self._runs: dict[int, CommandRun] = {}
        """Signed command runs without an outcome, keyed by their first sequence number."""
        self._deferred: set[int] = set()
        """Keys of the command runs in `_runs` that are held back until earlier runs finish."""
        self._finished_ahead: dict[int, int] = {}
        """Maps the first to the last sequence number of each command run that finished out of order."""
        self._unknown_session_at: set[int] = set()
        self._moving: list[CommandRun] = []
        """Command runs that never executed under the evicted session id and are waiting for a new id."""
        self.is_evicted: bool = False
        """Whether the current session id is known to have been evicted."""
        self._is_closing = False
        self._losses = 0
        """Number of evictions since a command run was last executed."""
        self._confirmed_until = 0
        self._open_request = OpeningRequest(key, domain, nonce, holder)
        self._request(self._open_request.encoded(), 0)

    # -- opening and closing ----------------------------------------------------------------------

    def _request(self, data: bytes, at: int) -> None:
        """Schedule a request to open or close the session for time `at`.

        No commands are signed until the request is answered.
        """
        self.is_open, self._opens_at = False, at
        self._overdue_at: dict[int, int] = {}
        """The replicas that left this request unanswered, and the time at which each one was sent the request."""
        self._opening = CommandRun(self, 0, [], data=data, retry_at=at, retry_ms=self._policy.open_retry_ms)

    def _request_now(self, data: bytes, now: int) -> list[Transmit]:
        self._request(data, now)
        return self._send(self._opening, self._next_contact(self._opening), now)

    def _open_again(self, now: int) -> list[Transmit]:
        """Resend the open request.

        The replicas return the current session id, or a new one after an eviction.
        """
        losses, self._losses = self._losses, self._losses + self.is_evicted
        if self.is_evicted:
            self._open_request.discard()
        if not (losses and self.is_evicted):
            return self._request_now(self._open_request.encoded(), now)
        share = sha256(self.nonce + canonical(self.id)).digest()[0] / 256
        self._request(self._open_request.encoded(), now + retry_policy.reopening_pause_ms(self._policy, losses, share))
        return []

    def on_confirmed(self, asked_at: int, replicas: set[int], now: int) -> list[Transmit]:
        """Resume an idle session that `replicas` still have, without waiting for the open request to be ordered."""
        is_awaited = not (self.is_open or self.is_evicted or self._is_closing) and asked_at == self._opens_at
        # Fewer replicas than a quorum could all be far behind. A silent contact is found sooner by the open request.
        is_enough = len(replicas) >= self.quorum.quorum and self.replicas.first(lambda replica: True) in replicas
        return self._on_opened(self.id, now) if is_awaited and is_enough else []

    def _on_opened(self, session: SessionId, now: int) -> list[Transmit]:
        # The first timeout is shorter than a decision on long links, so it alone is no evidence against a replica.
        late_before = now - self.replicas.round_trips.late_after_ms(self.quorum)
        self.replicas.avoid((each for each, at in self._overdue_at.items() if at < late_before), now, is_opening=True)
        self.id, self.is_open, self.is_evicted = session, True, False
        self._confirmed_until = now + self._policy.confirm_after_ms
        self._unknown_session_at.clear()
        moving, self._moving = sorted(self._moving, key=lambda run: run.first), []
        return [send for run in moving for send in self._start(run, now)] + self.flush(now)

    def _on_not_opened(
        self, replica: int, reply: SessionRefused, payload: bytes | memoryview, now: int
    ) -> list[Transmit]:
        """Sign a stale request again, or report a refused grant to the waiting callers and retry later."""
        is_awaited = not (self.is_open or self._is_closing) and reply.signed_ms == self._open_request.signed_ms
        if not (is_awaited and self._accepts(self._opening, replica, payload)):
            return []
        self.refusal, pause_ms = reply.reason, self._policy.longest_retry_ms
        if reply.fresh_ms is not None and reply.fresh_ms > reply.signed_ms:
            self._open_request.discard(reply.fresh_ms)
            return self._request_now(self._open_request.encoded(), now)
        self._request(self._open_request.encoded(), now + pause_ms)
        self.congested_until = now + pause_ms
        self._fail_unsigned(NotAccepted(reply.reason, pause_ms), now)
        return []

    def _fail_unsigned(self, outcome: NotAccepted, now: int) -> None:
        unsigned, self._moving, self._queue = self._moving + self._queue, [], []
        for waiting in unsigned:
            self._runs[waiting.first] = waiting
            self._finish(waiting, outcome, now)

    def close(self, now: int) -> list[Transmit]:
        """Ask the replicas to remove the session.

        Runs without an outcome are no longer sent.
        """
        key, self._is_closing = self._key.public_key, True
        signature = self._key.sign(close_session_statement(self._domain, key, self.nonce))
        return self._request_now(canonical(CloseSession(key, self.nonce, signature)), now)

    @property
    def is_refused(self) -> bool:
        """Return whether all reachable replicas have refused to open or close the session."""
        return not self.is_open and self.replicas.reachable <= self._opening.refusals.keys()

    # -- commands ---------------------------------------------------------------------------------

    @property
    def open_runs(self) -> int:
        """The number of unfinished command runs."""
        return len(self._runs) + len(self._moving) + len(self._queue)

    @property
    def unsigned_runs(self) -> int:
        """The number of command runs that are waiting to be signed and sent."""
        return len(self._queue)

    @property
    def pending(self) -> bool:
        """Whether any requests are pending, so that `on_tick` must be called."""
        return bool(self._runs or self._queue or not self.is_open) and not self.is_closed

    def submit(self, commands: Sequence[bytes]) -> list[tuple[CommandRun, int, int]]:
        """Queue commands and return a (run, offset, count) tuple for each `CommandRun` that they were added to.

        The next `flush` signs and sends them, together with all other commands submitted until then.
        """
        if any(map(_is_transaction, commands)):
            return [(*self.submit_one(command), 1) for command in commands]
        places: list[tuple[CommandRun, int, int]] = []
        start = 0
        while start < len(commands):
            run = self._open_run(len(commands[start]))
            offset = len(run.commands)
            start += self._fill(run, commands, start)
            places.append((run, offset, len(run.commands) - offset))
        return places

    def submit_one(self, command: bytes) -> tuple[CommandRun, int]:
        """Queue one command and return its command run and its offset within the run."""
        if command[:_LABEL_BYTES] == TRANSACTION_LABEL:
            self._queue.append(run := CommandRun(self, self._next_sequence, [], is_alone=True))
        else:
            run = self._open_run(len(command))
        run.commands.append(command)
        run.size += len(command)
        self._next_sequence += 1
        return run, len(run.commands) - 1

    def _open_run(self, size: int) -> CommandRun:
        """Return a queued command run with room for `size` more bytes, starting a new run if the last is full."""
        policy = self._policy
        if self._queue:
            run = self._queue[-1]
            if len(run.commands) < policy.run_commands and run.size + size <= policy.run_bytes and not run.is_alone:
                return run
        run = CommandRun(self, self._next_sequence, [])
        self._queue.append(run)
        return run

    def _fill(self, run: CommandRun, commands: Sequence[bytes], start: int) -> int:
        """Add as many commands to `run` as fit, but at least one, and return the number added."""
        room = self._policy.run_commands - len(run.commands)
        sizes = list(accumulate(map(len, commands[start : start + room]), initial=run.size))
        taken = max(1, bisect_right(sizes, self._policy.run_bytes) - 1)
        run.size = sizes[taken]
        run.commands.extend(commands[start : start + taken])
        self._next_sequence += taken
        return taken

    def unfinished(self) -> list[CommandRun]:
        """Return the unfinished command runs, starting with those in flight."""
        return [*self._runs.values(), *self._moving, *self._queue]

    def take_finished(self) -> list[CommandRun]:
        """Return the command runs that have finished since the last call."""
        finished, self.finished = self.finished, []
        return finished

    # -- sending ----------------------------------------------------------------------------------

    def flush(self, now: int) -> list[Transmit]:
        """Sign the queued command runs that fit in the session window, and return the messages to send."""
        if not self.is_open:
            return []
        if self.is_evicted:
            # Resolve in-flight runs under their old session id before reopening. That includes deferred runs, because a
            # copy of them may have been executed.
            deferred, self._deferred = sorted(self._deferred), set()
            sends = [send for first in deferred for send in self._start(self._runs[first], now)]
            return sends if self._runs else self._open_again(now)
        if not self.replicas.reachable:
            return []
        # Confirm an idle session first. Tombstones expire, and without one a signed run's outcome would stay unknown.
        if self._queue and not self._runs and now >= self._confirmed_until:
            self._timer = RetransmissionTimer(self._policy)  # its measurements are out of date
            return self._open_again(now)
        sends = self._resume(now) if self._deferred else []
        # Replicas would defer later runs too.
        if self._deferred or not self._queue or (self._runs and self._is_moving()):
            return sends
        # Replicas permanently refuse sequence numbers beyond the window, so later runs must wait.
        while self._queue and self._queue[0].last <= self.acknowledged + self._policy.window:
            run = self._queue.pop(0)
            sends += self._start(run, now)
        return sends

    def _resume(self, now: int) -> list[Transmit]:
        """Sign and resend the next deferred command runs, provided that all earlier runs have finished."""
        sends: list[Transmit] = []
        first = self.acknowledged + 1
        for _ in range(MAX_RESUMED_RUNS):
            if first not in self._deferred:
                break
            self._deferred.remove(first)
            sends += self._start(self._runs[first], now)
            first = self._runs[first].last + 1
        return sends

    def _is_moving(self) -> bool:
        """Return whether new commands would go to a different replica than those in flight, and could overtake them."""
        replicas = self.replicas
        # The runs of a replica that is not usable were sent to another one already.
        return replicas.first(lambda replica: True) != self._route and replicas.is_usable(self._route)

    def _start(self, run: CommandRun, now: int) -> list[Transmit]:
        run.acknowledged = self.acknowledged
        run.data, run.sent_at, run.retry_ms = self._signed(run), now, self._timer.retry_ms
        run.signed_in, run.preceding_ms = self.id, self._timer.latest_ms
        self._runs[run.first], contact = run, self._next_contact(run)
        self._route = contact[0] if contact else self._route
        return self._send(run, contact, now)

    def _signed(self, run: CommandRun) -> bytes:
        encoded = canonical(run.commands)
        count = len(run.commands)
        statement = envelope_statement(self._domain, self.id, run.first, count, self.acknowledged, encoded)
        signature = self._key.sign(statement)
        return canonical(SignedCommands(self.id, run.first, count, self.acknowledged, msgspec.Raw(encoded), signature))

    def on_connected(self, replica: int, now: int) -> list[Transmit]:
        """Mark a replica as reachable and send it any requests that no replica holds."""
        self.congested_until = 0
        if not self.is_open and now < self._opens_at:
            self.replicas.reachable.add(replica)
            return []
        return super().on_connected(replica, now) + self.flush(now)

    def discard_replies(self, replica: int) -> None:
        """Discard a replica's replies because its index has been reassigned to another member."""
        self._unknown_session_at.discard(replica)
        super().discard_replies(replica)

    def _open_requests(self) -> list[CommandRun]:
        if self.is_closed:
            return []
        if self._deferred and self.is_open:
            return [run for run in self._runs.values() if run.first not in self._deferred]
        return list(self._runs.values()) if self.is_open else [self._opening]

    def on_tick(self, now: int) -> list[Transmit]:
        """Retransmit overdue requests.

        Call this every few milliseconds.

        A request that some replica already holds is broadcast to all replicas.
        """
        sends: list[Transmit] = []
        due = [run for run in self._open_requests() if self.replicas.reachable and self._is_due(run, now)]
        # The sole holder of a request may be withholding it. With several holders, the delay implicates none of them.
        held = (run for run in due if len(run.sent_to) == 1 and not self._is_queued(run, now))
        silent = {each: run.retry_at - run.retry_ms for run in held for each in run.sent_to}
        self.replicas.avoid(silent if self.is_open else (), now)
        if due and not (self.is_open or self._is_closing):
            self._overdue_at |= silent
            self._opening.data = self._open_request.encoded()  # the certificate may have been renewed
        for run in due:
            run.refusals.clear()  # Replicas that refused the run may accept it now.
            if not run.sent_to:
                # No replica holds the run, so treat this as a first transmission and send it to one replica.
                sends += self._send(run, self._next_contact(run), now)
                continue
            run.retry_ms = min(2 * run.retry_ms, self._policy.longest_retry_ms)
            sends += self._send(run, tuple(sorted(self.replicas.reachable)), now)
        return sends

    def _is_queued(self, run: CommandRun, now: int) -> bool:
        """Return whether an overdue command run is merely queued behind earlier runs that are still making progress."""
        first, served_at = self._served
        return 0 < first < run.first and run.sent_at < served_at and now - served_at < run.retry_ms // 2

    def _is_due(self, run: CommandRun, now: int) -> bool:
        """Return whether a command run is due for retransmission.

        If replies have slowed down since the run was sent, its delay is extended by up to a factor of two. A reply to
        an earlier run restarts the delay (RFC 6298 §5.3), up to the policy's maximum.
        """
        delay_ms, (first, served_at) = min(self._timer.retry_ms, 2 * run.retry_ms), self._served
        if first < run.first and run.sent_at < served_at:
            delay_ms = max(delay_ms, min(served_at - run.sent_at + run.retry_ms, self._policy.longest_retry_ms))
        return run.retry_at <= now and (not run.sent_to or run is self._opening or now - run.sent_at >= delay_ms)

    # -- replies ----------------------------------------------------------------------------------

    def on_reply(self, replica: int, reply: SessionReply, payload: bytes | memoryview, now: int) -> list[Transmit]:
        """Handle a replica's reply and return the messages to send.

        Replies are compared by their encoded `payload`.
        """
        match reply:
            case ReplyHead():
                run = self._runs.get(reply.first)
                if run is not None and reply.count == len(run.commands) and self._accepts(run, replica, payload):
                    return self._on_executed(run, reply, now)
            case Busy():
                return self._on_busy(replica, reply, now)
            case Deferred():
                return self._on_deferred(replica, reply, payload, now)
            case Refusal():
                run = self._runs.get(reply.first)
                if run is not None and reply.count == len(run.commands) and self._accepts(run, replica, payload):
                    return self._on_refused(run, reply, now)
            case SessionOpened():
                if not (self.is_open or self._is_closing) and self._accepts(self._opening, replica, payload):
                    return self._on_opened(reply.session, now)
            case SessionRefused():
                return self._on_not_opened(replica, reply, payload, now)
            case SessionClosed():
                if self._is_closing and self._accepts(self._opening, replica, payload):
                    self.is_closed = True
        return []

    def _on_executed(self, run: CommandRun, reply: ReplyHead, now: int) -> list[Transmit]:
        results = results_of(reply)
        if not 0 < len(results) <= len(run.commands):
            # No correct replica replies like this, so more members are faulty than the group tolerates.
            return self._finish(run, NoAnswer("the reply of the replicas cannot be decoded"), now)
        self._unknown_session_at.clear()
        self._losses, self._confirmed_until = 0, now + self._policy.confirm_after_ms
        self._timer.record_latency(now - run.sent_at, run.preceding_ms)
        self.contact.record_latency(self._route, now - run.sent_at, now, self.quorum)
        self._served = run.first, now
        if TOO_EARLY in results:  # A Byzantine origin can hold back the agreed time of an idle group.
            self.replicas.avoid(run.sent_to, now)
        if len(results) < len(run.commands):
            run = self._split_off(run, len(results))
        return self._finish(run, RunExecuted(reply.height, results), now)

    def _split_off(self, run: CommandRun, count: int) -> CommandRun:
        """Split off and return the first `count` commands of a command run, and defer the rest."""
        size = sum(map(len, run.commands[:count]))
        head = self._runs[run.first] = CommandRun(self, run.first, run.commands[:count], size)
        # The others count as sent: replicas may have executed some, and hold their results for the next reply.
        rest = CommandRun(self, run.first + count, run.commands[count:], run.size - size, data=run.data)
        rest.open_sends[_WHOLE] = 1
        self._runs[rest.first] = rest
        head.signed_in = rest.signed_in = run.signed_in
        rest.traces = run.traces
        self._deferred.add(rest.first)
        self._conclude(run, Split(head, rest))
        return head

    def _on_deferred(self, replica: int, reply: Deferred, payload: bytes | memoryview, now: int) -> list[Transmit]:
        run = self._runs.get(reply.first)
        # Ignore deferrals of older copies. A Byzantine replica could order them repeatedly to prevent a broadcast.
        if run is None or (reply.count, reply.acknowledged) != (len(run.commands), run.acknowledged):
            return []
        if not self._accepts(run, replica, payload):
            return []
        # `open_sends` stays, because a copy may still be executed.
        run.replies, run.refusals, run.sent_to = {}, {}, set()
        self._deferred.add(run.first)
        return self.flush(now)

    def _on_refused(self, run: CommandRun, refusal: Refusal, now: int) -> list[Transmit]:
        if refusal.reason.code in (RefusalCode.EVICTED, RefusalCode.UNKNOWN_SESSION):
            return self._on_evicted(run, refusal.reason, now)
        if refusal.executed:
            return self._finish(run, NoAnswer(refusal.reason.text), now)
        return self._finish(run, RunRefused(refusal.reason), now)

    def _on_evicted(self, run: CommandRun, reason: Reason, now: int) -> list[Transmit]:
        """Handle a reply reporting that the session was evicted.

        The command run moves to the next session id only if the log proves that the run never executed.
        """
        self.is_evicted = True
        if reason.code is not RefusalCode.EVICTED:
            return self._finish(run, NoAnswer(reason.text), now)
        self._moving.append(self._runs.pop(run.first))
        self._deferred.discard(run.first)
        run.reset_transmission()
        return self.flush(now)

    def _finish(self, run: CommandRun, outcome: Outcome, now: int) -> list[Transmit]:
        """Set a signed command run's outcome, and send any queued runs that now fit into the window."""
        del self._runs[run.first]
        if self._deferred:
            self._deferred.discard(run.first)
        self._finished_ahead[run.first] = run.last
        # Runs finish in any order, but replicas delete the results of every sequence up to `acknowledged`.
        while self.acknowledged + 1 in self._finished_ahead:
            self.acknowledged = self._finished_ahead.pop(self.acknowledged + 1)
        self._conclude(run, outcome)
        return self.flush(now)

    def _conclude(self, run: CommandRun, outcome: Outcome) -> None:
        run.outcome = outcome
        run.replies, run.refusals, run.data = {}, {}, b""
        self.finished.append(run)

    # -- refusals by single replicas --------------------------------------------------------------

    def _on_busy(self, replica: int, busy: Busy, now: int) -> list[Transmit]:
        run = self._runs.get(busy.first) if self.is_open else self._opening
        if run is None or busy.session != (self.id if self.is_open else NO_SESSION) or run.first in self._deferred:
            return []
        if not run.open_sends.get(replica):
            return []  # A replica can refuse only the copies that it was sent.
        run.refusals[replica], was_held = busy, replica in run.sent_to
        run.open_sends[replica] -= 1
        self.refusal = refusal_reason(run.refusals)
        run.sent_to.discard(replica)
        if self.is_open and busy.reason.code is RefusalCode.UNKNOWN_SESSION:
            self._unknown_session_at.add(replica)
            if len(self._unknown_session_at) >= self.quorum.quorum:
                return self._lose(now)
        if self.is_open and not busy.retry_after_ms and has_refusal_quorum(run.refusals, self.quorum):
            # The envelope is invalid or too long, but a copy could still be ordered under other limits.
            outcome = RunRefused(busy.reason) if self._is_unaccepted(run) else NoAnswer(busy.reason.text)
            return self._finish(run, outcome, now)
        # A repeated refusal must not extend the pause before the next attempt.
        if run.sent_to or not (was_held or self._is_unaccepted(run)):
            return []
        contact = self._next_contact(run)
        return self._reroute(run, contact, now) if contact else self._on_all_busy(run, now)

    def _on_all_busy(self, run: CommandRun, now: int) -> list[Transmit]:
        """Back off after every reachable replica has refused a command run.

        If no replica can have kept a copy, the run finishes as `NotAccepted`.
        """
        refusals = run.refusals.values()
        pause_ms = retry_policy.pause_after_refusals_ms(refusals, self.quorum, self._policy.longest_retry_ms)
        run.retry_at = now + pause_ms
        if all(refusal.reason.code is RefusalCode.SESSION_NOT_OPEN_YET for refusal in refusals):
            # Not an overload: the replicas accept the run as soon as they have executed the opening of the session.
            return []
        self.congested_until = max(self.congested_until, now + pause_ms)
        if len(run.refusals) < self.quorum.members:
            return []
        outcome = NotAccepted(refusal_reason(run.refusals), pause_ms)
        if self.is_open:
            return self._finish(run, outcome, now) if self._is_unaccepted(run) else []
        if self.id != NO_SESSION:
            # The session was only being confirmed, so report the refusal to waiting callers immediately.
            self._fail_unsigned(outcome, now)
        return []

    def _is_unaccepted(self, run: CommandRun) -> bool:
        """Return whether it is certain that no replica holds the command run.

        Refusals alone do not prove this. A Byzantine replica may refuse a run and order it later, and a replica may
        have forwarded the run before crashing.
        """
        return self.quorum.weak == 1 and not any(run.open_sends.values())

    def _lose(self, now: int) -> list[Transmit]:
        """Finish all in-flight command runs with an unknown outcome, because the session's tombstone was evicted."""
        self.is_evicted, outcome = True, NoAnswer("the replicas have closed the session")
        return [send for run in list(self._runs.values()) for send in self._finish(run, outcome, now)]
