"""A sans-I/O pool of client sessions that assigns commands to the least busy session."""

import secrets
from collections.abc import Callable

from bftkit.app.execution.requests import NONCE_BYTES, Busy, SessionClosed, SessionId, SessionOpened, SessionRefused
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.client.admin_messages import CheckSession
from bftkit.client.config import ClientSettings
from bftkit.client.connector import Reachability
from bftkit.client.receipt import CommandId
from bftkit.client.repeated import EarlierSession
from bftkit.client.replies import SessionReply
from bftkit.client.retry_policy import AvoidedReplicas, RoundTrips, refusal_error
from bftkit.client.sender import Transmit
from bftkit.client.session import NO_SESSION, ClientSession, CommandRun
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.core.quorum import Quorum
from bftkit.errors import NotReady
from bftkit.protocol.wire.auth import SigningKey

TURN_BYTES = 1_048_576
"""Bytes of commands, as counted by `ClientMemory`, after which the pool switches to another session.

A replica batches commands that arrive together, and each batch costs every member a message and a log record.
"""


class SessionPool:
    """A client's sessions.

    Methods take the time in milliseconds and return the messages to send.
    """

    def __init__(
        self,
        key: SigningKey,
        domain: bytes,
        quorum: Quorum,
        settings: ClientSettings,
        reachability: Reachability,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
        round_trips: RoundTrips | None = None,
    ) -> None:
        self._random_bytes = random_bytes
        self.tag: bytes = random_bytes(TAG_BYTES)
        """The suffix shared by this client's nonces, which members use to route replies to its connections."""
        self._key = key
        self._domain = domain
        self._quorum = quorum
        self._settings = settings
        self.limits: Limits = settings.limits
        """The limits of the latest known epoch."""
        self._reachability = reachability
        self.avoided: AvoidedReplicas = AvoidedReplicas(round_trips=round_trips or RoundTrips())
        """The replicas that all sessions avoid.

        Call `on_availability` after changing `avoided.unavailable`.
        """
        self._contact = settings.contact or 0
        self._sessions = [self._new_session(index) for index in range(settings.sessions)]
        self._open: dict[SessionId, ClientSession] = {}
        self._earlier: dict[SessionId, EarlierSession] = {}
        """Sessions from the backup of a restored cluster, in which commands are repeated."""
        self._turn = 0
        """Index of the session that receives the next commands."""
        self._turn_bytes = 0
        """Bytes assigned to the current session since it was selected."""
        self._finished: list[CommandRun] = []
        self._checks: dict[ClientSession, tuple[CheckSession, set[int]]] = {}
        """The latest check of each session that was idle, and the replicas that have confirmed it."""
        self.new_checks: list[CheckSession] = []
        """The checks that the last `flush` started. Sending them to all replicas saves waiting for a decision."""

    def new_nonce(self) -> bytes:
        """Return a fresh nonce for a session or read."""
        return self._random_bytes(NONCE_BYTES - TAG_BYTES) + self.tag

    def _new_session(self, index: int) -> ClientSession:
        about = (self.new_nonce(), self._quorum, self._settings.policy)
        contact, holder = self._contact + index, self._settings.holder
        return ClientSession(self._key, self._domain, *about, contact=contact, holder=holder, avoided=self.avoided)

    def _all(self) -> list[ClientSession]:
        return [*self._sessions, *self._earlier.values()] if self._earlier else self._sessions

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def is_open(self) -> bool:
        """Return whether all sessions are open."""
        return len(self._open) == len(self._sessions)

    @property
    def pending(self) -> bool:
        """Whether any session has pending requests, so that `on_tick` must be called."""
        return any(session.pending for session in self._all())

    def close(self, now: int) -> list[Transmit]:
        """Ask the replicas to remove this client's own sessions."""
        return [send for session in self._sessions for send in session.close(now)]

    @property
    def is_closed(self) -> bool:
        """Whether every session is closed, or its close request was refused by all reachable replicas."""
        return all(session.is_closed or session.is_refused for session in self._sessions)

    def refusals(self) -> list[str]:
        """Return the reasons that replicas gave for not opening a session."""
        return [session.refusal.text for session in self._sessions if session.refusal]

    def unfinished(self) -> list[CommandRun]:
        """Return the unfinished command runs of all sessions."""
        return [run for session in self._all() for run in session.unfinished()]

    def take_finished(self) -> list[CommandRun]:
        """Return the command runs that have finished since the last call."""
        finished, self._finished = self._finished, []
        return finished

    # -- commands ---------------------------------------------------------------------------------

    def next_session(self, now: int, size: int) -> ClientSession:
        """Return the session for the next `size` bytes of commands.

        Commands submitted between two calls to `flush` share a session, up to `TURN_BYTES`.

        Raises:
            NotReady: The pool is empty, or all reachable replicas refuse commands for a reason other than overload.
            Overloaded: All reachable replicas are overloaded.
        """
        if not self._sessions:
            raise NotReady("cannot submit commands: this client was opened with sessions=0", is_final=True)
        if self._turn_bytes >= TURN_BYTES:
            self._select_session()
        session = self._sessions[self._turn]
        wait_ms = session.congested_until - now if session.congested_until else 0
        if wait_ms > 0 and session.refusal is not None:
            raise refusal_error(session.refusal, wait_ms)
        self._turn_bytes += size
        return session

    def repetition_of(self, command_id: CommandId) -> CommandRun | None:
        """Return the unfinished command run that repeats a command, if there is one."""
        runs = session.unfinished() if (session := self._earlier.get(command_id[0])) else []
        return next((run for run in runs if run.first == command_id[1]), None)

    def repeat(self, command_id: CommandId, command: bytes, now: int) -> CommandRun:
        """Queue a command in an earlier client's session; the command must not be in flight."""
        session = self._earlier.get(command_id[0])
        if session is None:
            session = EarlierSession(self._key, self._domain, b"", self._quorum, self._settings.policy)
            for replica in sorted(self._reachability.connected):
                session.on_connected(replica, now)  # discard the open request
            self._earlier[command_id[0]] = session
        return session.repeat(command_id, command)

    def flush(self, now: int) -> list[Transmit]:
        """Sign the queued commands that fit in their session windows, and return the messages to send."""
        sends: list[Transmit] = []
        self.new_checks = []
        for session in self._all():
            was_open = session.is_open
            sends += session.flush(now)
            if was_open and not session.is_open:
                self.new_checks.append(check := CheckSession(session.id, now))
                self._checks[session] = check, set()
        self._select_session()
        return sends

    def on_checked(self, replica: int, body: bytes, now: int) -> list[Transmit]:
        """Count a replica's response to `CheckSession`, unless the replica has reported that it is behind."""
        for session, (check, confirmed) in self._checks.items():
            if body == canonical(check) and replica not in self.avoided.unavailable:
                confirmed.add(replica)
                return session.on_confirmed(check.asked_at, confirmed, now)
        return []

    def _select_session(self) -> None:
        """Select the least busy session for the next commands, breaking ties round-robin.

        This keeps one slow replica from delaying all commands. A session that has failed over to another session's
        replica ranks last, because that replica would otherwise get twice the load.
        """
        if len(self._sessions) <= 1:
            self._turn_bytes = 0
            return
        preferred = {session.replicas.preferred for session in self._sessions}

        def rank(index: int) -> tuple[bool, int]:
            session = self._sessions[index]
            return session.replicas.diverted_to() in preferred, session.open_runs

        chosen = min(range(self._turn + 1 - len(self._sessions), self._turn + 1), key=rank)
        self._turn, self._turn_bytes = chosen % len(self._sessions), 0

    def on_tick(self, now: int) -> list[Transmit]:
        """Retransmit overdue requests.

        Call this method every few milliseconds.
        """
        return [send for session in self._all() for send in session.on_tick(now)]

    # -- replicas ---------------------------------------------------------------------------------

    def use_quorum(self, quorum: Quorum) -> None:
        """Update the reply thresholds of all sessions."""
        self._quorum = quorum
        for session in self._all():
            session.quorum = quorum

    def prefer_leader(self, leader: int | None, *, is_trusted: bool) -> None:
        """Send future commands to the leader to save a hop, or to the configured contact if `leader` is None.

        Only the trusted leader of a crash-tolerant group overrides a configured contact. This method has no effect with
        multiple sessions, whose purpose is to spread the load.
        """
        if len(self._sessions) == 1:
            if leader is None or not (is_trusted or self._settings.contact is None):
                leader, is_trusted = self._contact, False
            self._sessions[0].contact.prefer(leader % self._quorum.members, is_trusted_leader=is_trusted)

    def on_connected(self, replica: int, now: int) -> list[Transmit]:
        """Mark a replica as reachable and send it any requests that no replica holds."""
        return [send for session in self._all() for send in session.on_connected(replica, now)]

    def on_disconnected(self, replica: int, now: int) -> list[Transmit]:
        """Mark a replica as unreachable and reroute the requests that no other replica holds."""
        return [send for session in self._all() for send in session.on_disconnected(replica, now)]

    def on_availability(self, now: int) -> list[Transmit]:
        """Resend requests held only by unavailable replicas to an available replica."""
        return [send for session in self._all() for send in session.on_availability(now)]

    def send_again(self, now: int) -> list[Transmit]:
        """Resend all pending requests to the replicas that hold them, to obtain fresh replies."""
        return [send for session in self._all() for send in session.send_again(now)]

    def discard_replies(self, replica: int) -> None:
        """Discard a replica's replies because its index has been reassigned to another member."""
        self._checks.clear()
        for session in self._all():
            session.discard_replies(replica)

    def on_reply(self, replica: int, reply: SessionReply, payload: bytes | memoryview, now: int) -> list[Transmit]:
        """Dispatch a decoded reply and its encoded `payload` to the session that it belongs to."""
        if isinstance(reply, SessionOpened | SessionRefused | SessionClosed):
            receivers = [session for session in self._sessions if session.nonce == reply.nonce]
        elif (known := self._open.get(reply.session) or self._earlier.get(reply.session)) is not None:
            sends = known.on_reply(replica, reply, payload, now)
            self._finished += known.take_finished()
            return sends
        else:
            # The refusal of a request to open or close a session does not say which one.
            receivers = [session for session in self._sessions if not session.is_open and isinstance(reply, Busy)]
        sends = []
        for session in receivers:
            sends += session.on_reply(replica, reply, payload, now)
            self._finished += session.take_finished()
        # Replies under an earlier id must not count for a run that has moved.
        self._open = {session.id: session for session in self._sessions if session.id != NO_SESSION}
        return sends
