"""Simulated clients that submit commands at random times through a real `ClientSession` over a lossy network.

Sequence numbers, signatures, reply counting and retries use the production code. The simulation adds repeated requests
to several members, and two-faced clients that sign different commands under the same sequence numbers.
"""

from typing import cast

import msgspec

from bftkit.app.execution.requests import (
    NONCE_BYTES,
    AnyReply,
    Busy,
    Deferred,
    ReadReply,
    Reason,
    Refusal,
    RefusalCode,
    Reply,
    SessionClosed,
    SessionOpened,
    SessionRefused,
    SignedCommands,
    client_domain,
    envelope_statement,
)
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.client.admin_messages import AdminResponse
from bftkit.client.opening import SessionHolder
from bftkit.client.replies import SessionReply, decode_reply
from bftkit.client.retry_policy import AvoidedReplicas, SessionPolicy
from bftkit.client.sender import Transmit
from bftkit.client.session import (
    NO_SESSION,
    ClientSession,
    CommandRun,
    NoAnswer,
    NotAccepted,
    RunExecuted,
    RunRefused,
    Split,
)
from bftkit.core.epoch import Limits
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.reader import SimulatedReader
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.signing import SimulatedKey
from bftkit.testing.sim.workload import RequestSource

MAX_IN_FLIGHT = 3
"""Maximum number of requests that a client has in flight."""

BUSY_US = 20_000
"""Minimum wait for a client that cannot send, for example because it has reached `MAX_IN_FLIGHT`."""

MAX_COMMANDS = 5
"""Maximum number of commands in one request."""

MAX_REQUESTS_AFTER_FAULTS = 2
"""Maximum number of requests that a client sends after the faults end."""

LENGTH_BYTES = 5
"""Maximum encoding overhead per command, in bytes."""

ENVELOPE_BYTES = 200
"""Maximum encoding overhead per request, in bytes."""

TICK_US = 50_000
"""Interval between retry checks while requests are in flight."""

POLICY = SessionPolicy(
    run_commands=MAX_COMMANDS, retry_after_ms=400, open_retry_ms=200, longest_retry_ms=800, confirm_after_ms=1_000
)
"""Session policy whose retry intervals are short compared with the recovery deadline.

The client's window is larger than the session window of many random profiles. Runs therefore include requests beyond
the group's window, which members refuse.
"""


def longest(limits: Limits) -> int:
    """Return the maximum size of a simulated client's request, in bytes."""
    return MAX_COMMANDS * (limits.max_command_bytes + LENGTH_BYTES) + ENVELOPE_BYTES


_Commands = tuple[bytes, ...]
_LOST = (RefusalCode.UNKNOWN_SESSION, RefusalCode.EVICTED)


class SimulatedClient:
    """A simulated client that reports every accepted reply to the checkers."""

    def __init__(
        self,
        context: RunContext,
        links: ClientLinks,
        settings: ReplicaSettings,
        requests: RequestSource,
        identity: tuple[SimulatedKey, SessionHolder],
        name: str,
        envelopes: int,
    ) -> None:
        key, self._holder = identity
        self.name = name
        self.public_key: bytes = key.public_key
        self.holder: bytes = f"{self._holder.credentials()[0].authority}/{name}".encode()
        self._key = key
        self._context = context
        self._links = links
        self._requests = requests
        self._domain = client_domain(settings.genesis)
        self._choices = context.choices.client
        self._number = len(links.clients)
        self._left = envelopes
        self._members = len(settings.membership)
        self.tag: bytes = self._number.to_bytes(TAG_BYTES)
        """The suffix that identifies this client's nonces."""
        self._nonce = self.public_key[: NONCE_BYTES - TAG_BYTES] + self.tag
        self._session: ClientSession | None = None
        self._versions: dict[tuple[int, int], list[_Commands]] = {}
        """The commands in each request, keyed by first sequence number and command count.

        An entry has two versions if the client equivocated.
        """
        self._others: dict[bytes, bytes] = {}
        """Maps a request to a conflicting request with the same sequence numbers, which some members receive."""
        self._copied: set[int] = set()
        """First sequence numbers of the requests that may have been duplicated without the session's knowledge."""
        self._ticking = self._thinking = self._has_left = False
        self._epoch, self._quorum = 0, settings.membership.quorum
        self._broken: set[ReplicaIndex] = set()
        """Running members that this client cannot reach."""
        self.reader: SimulatedReader = SimulatedReader(context, links, settings, requests, key, self._number)
        """Sends this client's reads."""
        self.acknowledged_commands: int = 0
        self.height: int = 0
        """Greatest height in any accepted reply."""
        self.latencies_us: list[int] = []
        """Latency of each answered request, in virtual microseconds."""
        self._sent_us: dict[int, int] = {}
        """Send time of each unanswered request, by first sequence number."""

    def _below(self, what: str, bound: int) -> int:
        return self._choices.below(what, self._number, bound)

    @property
    def _now_ms(self) -> int:
        return self._context.events.now_us // 1_000

    @property
    def one_suffices(self) -> bool:
        """Return whether a single member's reply is enough for this client to accept a result."""
        return self._quorum.weak == 1

    @property
    def done(self) -> bool:
        """Return whether all requests have been answered or the client has closed its session."""
        session = self._session
        return self._has_left or (session is not None and not session.pending and not self._left and self.reader.idle)

    def finish_soon(self, *, leaves: bool) -> None:
        """Reconnect and limit the client to a few more requests.

        If `leaves` is true, the client closes its session instead of sending more requests.
        """
        for member in sorted(self._broken):
            self._reconnect(member)
        self._left = min(self._left, MAX_REQUESTS_AFTER_FAULTS)
        if leaves:
            self._context.counters["clients left"] += 1
            self._has_left = True
            if self._session is not None:
                self._post(self._session.close(self._now_ms))
            self._session, self._left = None, 0

    def keep_busy(self) -> None:
        """Send one more request if the client has none left."""
        if not self._left and not self._has_left:
            self._left = 1
            self._begin_thinking(0)

    def start(self) -> None:
        """Start the client by requesting a session."""
        self._context.checkers.asks_for_session(self._nonce)
        contact = self._below("contact", self._members)
        self._session = session = ClientSession(
            self._key,
            self._domain,
            self._nonce,
            self._quorum,
            POLICY,
            contact=contact,
            avoided=AvoidedReplicas(unavailable=self._links.unavailable),
            holder=self._holder,
        )
        for step in range(self._members):
            member = (contact + step) % self._members
            if self._links.is_up(member) and member not in self._broken:
                self._post(session.on_connected(member, self._now_ms))
        self._tick_later()

    def enter_epoch(self, settings: ReplicaSettings) -> None:
        """Switch to a new epoch's quorum rules, without lowering the number of matching replies required."""
        if settings.epoch > self._epoch:
            # Members of the earlier epoch may still answer, and more of them may be Byzantine.
            weak = max(self._quorum.weak, settings.membership.quorum.weak)
            self._epoch = settings.epoch
            self._quorum = msgspec.structs.replace(settings.membership.quorum, weak=weak)
            self.reader.enter_epoch(settings, self._quorum)
            if self._session is not None:
                self._session.quorum = self._quorum

    def channel(self, member: ReplicaIndex, up: bool) -> None:
        """Record that the connection to a member has opened or closed."""
        session = self._session
        if session is not None and member not in self._broken:
            turn = session.on_connected if up else session.on_disconnected
            self._post(turn(member, self._now_ms))

    def on_availability(self) -> None:
        """Resend any requests that have so far gone only to unavailable members."""
        if self._session is not None:
            self._post(self._session.on_availability(self._now_ms))

    def lose_connection(self, member: ReplicaIndex, lasts_us: int) -> None:
        """Drop the connection to a running member, including messages in transit, and reconnect after `lasts_us`."""
        if member in self._broken or not self._links.is_up(member):
            return
        self._context.hits["client_resets"] += 1
        self.channel(member, False)
        self._broken.add(member)
        self._context.events.after(lasts_us, self._reconnect, member)

    @property
    def _has_connection(self) -> bool:
        return any(self._links.is_up(member) for member in range(self._members) if member not in self._broken)

    def _reconnect(self, member: ReplicaIndex) -> None:
        if member in self._broken:
            self._broken.discard(member)
            if self._links.is_up(member):
                self.channel(member, True)

    # -- sending ----------------------------------------------------------------------------------

    def _post(self, sends: list[Transmit]) -> None:
        for send in sends:
            for member in send.replicas:
                if member not in self._broken:
                    self._links.request(member, self._number, self._version(send.data))
            chance = self._context.profile.repeat
            if len(send.replicas) == 1 and self._choices.chance("repeat", self._number, chance):
                self._copied.update(first for first, _ in self._versions)
                contact = self._below("contact", self._members)
                self._links.request(contact, self._number, self._version(send.data), is_copy=True)

    def _version(self, data: bytes) -> bytes:
        """Return the request to send, choosing randomly between two versions if the client is equivocating.

        After the faults end, all members receive the original. Otherwise the client might never collect enough matching
        replies.
        """
        other = self._others.get(data)
        share = 0.5 if self._context.profile.two_faced else 0.0
        return other if other is not None and self._choices.chance("version", self._number, share) else data

    def _tick_later(self) -> None:
        if not self._ticking:
            self._ticking = True
            self._context.events.after(TICK_US, self._tick)

    def _tick(self) -> None:
        self._ticking = False
        session = self._session
        if session is not None and session.pending:
            self._post(session.on_tick(self._now_ms))
            self._tick_later()

    # -- requests ---------------------------------------------------------------------------------

    def _begin_thinking(self, pause_us: int) -> None:
        if not self._thinking:
            self._thinking = True
            self._context.events.after(pause_us, self._think)

    def _think(self) -> None:
        session = self._session
        if not self._left or session is None or not session.is_open:
            self._thinking = False
            return
        pause_us = 1_000 * self._below("think", 1 + self._context.profile.think_ms)
        if (
            session.open_runs < MAX_IN_FLIGHT
            and not session.unsigned_runs
            and self._has_connection
            and not session.is_evicted
        ):
            self._left -= 1
            self._send(session)
            if self._choices.chance("read", self._number, self._context.profile.reads):
                self.reader.read()
        else:
            pause_us += BUSY_US
        self._context.events.after(pause_us, self._think)

    def _send(self, session: ClientSession) -> None:
        commands = self._new_commands(1 + self._below("count", MAX_COMMANDS))
        ((run, _, _),) = session.submit(commands)
        self._record_submission(session, run.first, commands)
        self._sent_us[run.first] = self._context.events.now_us
        sends = session.flush(self._now_ms)
        if run.data and self._choices.chance("two-faced", self._number, self._context.profile.two_faced):
            self._context.hits["two_faced"] += 1
            # The second run has other commands, and may be shorter. Each sequence must still execute only once.
            others = self._new_commands(len(commands) - self._below("shorter", len(commands)))
            self._record_submission(session, run.first, others)
            self._others[run.data] = self._envelope(session, run.first, others)
            self._copied.add(run.first)
        self._post(sends)
        self._tick_later()

    def _new_commands(self, count: int) -> list[bytes]:
        return [self._requests.command() for _ in range(count)]

    def _record_submission(self, session: ClientSession, first: int, commands: list[bytes]) -> None:
        """Report each submitted command and its sequence number to the checkers."""
        for offset, command in enumerate(commands):
            self._context.checkers.submitted(command, session.id, first + offset)
        self._versions.setdefault((first, len(commands)), []).append(tuple(commands))

    def _envelope(self, session: ClientSession, first: int, commands: list[bytes]) -> bytes:
        """Encode and sign a request without registering it with the session."""
        encoded, count, acknowledged = canonical(commands), len(commands), session.acknowledged
        statement = envelope_statement(self._domain, session.id, first, count, acknowledged, encoded)
        signature = self._key.sign(statement)
        return canonical(SignedCommands(session.id, first, count, acknowledged, msgspec.Raw(encoded), signature))

    # -- answers ----------------------------------------------------------------------------------

    def receive_read(self, member: ReplicaIndex, answer: AdminResponse) -> None:
        """Handle a member's response to an unordered read."""
        self.reader.answered(member, answer)

    def receive(self, member: ReplicaIndex, reply: AnyReply) -> None:
        """Handle a reply, unless the connection to the sending member is broken."""
        if member in self._broken:
            return
        if isinstance(reply, ReadReply) or (isinstance(reply, Busy) and reply.nonce):
            self.reader.receive(member, reply)
            return
        session = self._session
        if session is None or isinstance(reply, SessionClosed):
            return
        if isinstance(reply, SessionOpened | SessionRefused):
            if reply.nonce != session.nonce:
                return
        elif reply.session != (session.id if session.is_open else NO_SESSION):
            return
        if isinstance(reply, Deferred):
            self._context.counters["envelopes deferred"] += 1
        payload = canonical(reply)
        was_open, earlier = session.is_open, session.id
        self._post(session.on_reply(member, cast(SessionReply, decode_reply(payload)), payload, self._now_ms))
        self._finish(session.take_finished(), reply)
        if session.is_open and not was_open:
            self._context.checkers.acknowledged(SessionOpened(session.nonce, session.id), ())
            if earlier not in (NO_SESSION, session.id):
                self._record_move(session)
            self._begin_thinking(0)
        elif self._left:
            self._begin_thinking(BUSY_US)

    def _finish(self, runs: list[CommandRun], reply: AnyReply) -> None:
        for run in runs:
            match run.outcome:
                case Split() if isinstance(reply, Reply):
                    self._split(run, run.outcome, reply)
                case RunExecuted() if isinstance(reply, Reply) and len(reply.results) < reply.count:
                    pass  # the first part of a run that `_split` has reported
                case NotAccepted():
                    self._left += 1
                    self._refused(run, run.outcome.reason)
                case RunRefused() if isinstance(reply, Busy):
                    self._refused(run, reply.reason)
                case NoAnswer() if isinstance(reply, Busy) and not reply.reason.is_temporary:
                    pass  # another request like the invalid one would be refused too
                case _ if isinstance(reply, Reply) or (isinstance(reply, Refusal) and reply.reason.code not in _LOST):
                    self._answered(run, reply)
                case _:
                    self._left += 1  # its session is lost, and its outcome stays unknown

    def _split(self, run: CommandRun, split: Split, reply: Reply) -> None:
        """Report the results for the first part of a request, and record the rest."""
        rest, done = split.rest, len(reply.results)
        if run.first in self._copied:
            self._copied.add(rest.first)
        self._context.counters["replies cut at the budget"] += 1
        self._answered(run, reply)
        # Members may hold more results for the conflicting commands of a two-faced client.
        versions = [each[done:] for each in self._versions[run.first, reply.count]]
        self._versions.setdefault((rest.first, len(rest.commands)), []).extend(versions)

    def _refused(self, run: CommandRun, reason: Reason) -> None:
        """Check the session's claim that no member accepted a request.

        The check is skipped if the request may have been duplicated without the session's knowledge.
        """
        if run.first not in self._copied:
            refusal = Refusal(run.session.id, run.first, len(run.commands), reason)
            self._context.checkers.acknowledged(refusal, (tuple(run.commands),))

    def _answered(self, run: CommandRun, reply: Reply | Refusal) -> None:
        """Report an accepted reply to the checkers."""
        versions = self._versions[run.first, len(run.commands)]
        if self._others and isinstance(reply, Reply) and reply.count == 1:
            # The result of a single command may come from any envelope that includes its sequence number.
            sent = ((run.first - first, each) for (first, _), known in self._versions.items() for each in known)
            versions = sorted({each[offset : offset + 1] for offset, each in sent if 0 <= offset < len(each)})
        self._context.checkers.acknowledged(reply, tuple(versions))
        self._context.trace("a", self._number, reply.first, reply.count)
        if (sent_us := self._sent_us.pop(run.first, None)) is not None:
            self.latencies_us.append(self._context.events.now_us - sent_us)
        if isinstance(reply, Reply):
            self.height = max(self.height, reply.height)
            self.acknowledged_commands += len(reply.results)
        elif reply.executed:
            self.acknowledged_commands += reply.count

    def _record_move(self, session: ClientSession) -> None:
        """Report the new sequence numbers of commands that moved to a new session.

        Each command must still be executed at most once.
        """
        self._context.counters["sessions lost"] += 1
        self._versions.clear()
        self._others.clear()
        for run in session.unfinished():
            self._context.counters["runs moved"] += 1
            self._record_submission(session, run.first, run.commands)
