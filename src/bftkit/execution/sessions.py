"""Client sessions, which make each command execute at most once.

The executor passes each envelope through four calls: `SessionTable.admit` decides whether to execute it, `begin` takes
its acknowledgement, `room` says how many bytes of results it may add, and `finish` marks the sequences that were
executed and stores their results for a repeated request.

A result stays until its client acknowledges it. So the budget for results stops commands before they run, and the
client sends them again (decision 0069).

The table is part of the replicated state, so every rule here depends on the log alone. Memory is bounded by the number
of sessions, by a window of sequences in each session, and by a budget for stored results.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from heapq import heappop, heappush, heapreplace

import msgspec

from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.execution.requests import Deferred, Reason, Refusal, RefusalCode, Reply, Result, SessionId

NONCE_BYTES = 16
"""Length of the nonces in client requests."""

TAG_BYTES = 8
"""Length of the end that all nonces of one client share. Members route replies by it; it is not part of any rule."""

RESULT_OVERHEAD_BYTES = 8
"""What a result counts beyond its length. Otherwise any number of empty results would fit into the budget."""


# These Structs are encoded in snapshots and hashed for the sessions root. Another order of fields would give this
# version other roots than the rest of its group.
class _Kept(msgspec.Struct, array_like=True, gc=False):
    """An executed envelope whose results the client has not acknowledged."""

    count: int
    height: int
    results: tuple[Result, ...]
    """Those of its first commands, or of all."""


class Session(msgspec.Struct, array_like=True):
    """One client's session."""

    id: SessionId
    public_key: bytes
    nonce: bytes
    last_height: int
    low: int = 0
    """Every sequence up to this one is acknowledged, or abandoned by the client."""
    # One integer as a bit set: a run of thousands of sequences is tested or marked in one operation.
    executed: int = 0
    """Bit i is set if sequence `low + 1 + i` was executed."""
    kept: dict[int, _Kept] = {}
    """Executed envelopes above `low`, by their first sequence."""
    kept_bytes: int = 0
    """Length of all stored results."""
    deferred: int = 0
    """The highest sequence that the budget has stopped. Until it is acknowledged, no envelope overtakes another."""


class _StoredSession(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A session as a snapshot holds it."""

    id: SessionId
    public_key: bytes
    nonce: bytes
    last_height: int
    low: int
    executed: bytes
    kept: list[tuple[int, _Kept]]
    kept_bytes: int
    deferred: int


_stored = msgspec.msgpack.Decoder(list[_StoredSession])
_stored_one = msgspec.msgpack.Decoder(_StoredSession)


_SHARES = 16
"""The table has room for this many shares, of two sessions at least. A key with more than one share evicts its own
sessions."""

_LastUse = tuple[int, SessionId, Session]
"""A session, preceded by the height of its last use, or of an earlier use."""


class EvictionOrder:
    """Chooses the session to close if there are too many: the least recently used one.

    A key that holds more than its share loses one of its own sessions instead, so that one client cannot close those of
    all others. The order follows from the sessions alone, so no snapshot contains it. Each call costs O(log n),
    amortized.
    """

    def __init__(self, max_sessions: int, sessions: Iterable[Session] = ()) -> None:
        self._share = max(2, max_sessions // _SHARES)
        # Both heaps may hold outdated heights: a session that was used since moves back once it reaches the front.
        self._by_key: dict[bytes, list[_LastUse]] = {}
        """For each key a heap of its sessions."""
        self._keys: list[tuple[int, SessionId, bytes]] = []
        """Heap of all keys, each preceded by the last use of its least recently used session."""
        # `add` expects the sessions in the order of their last use.
        for session in sorted(sessions, key=lambda session: (session.last_height, session.id)):
            self.add(session)

    def add(self, session: Session) -> None:
        """Add a session that was used later than all others."""
        if session.public_key not in self._by_key:
            self._by_key[session.public_key] = []
            heappush(self._keys, (session.last_height, session.id, session.public_key))
        heappush(self._by_key[session.public_key], (session.last_height, session.id, session))

    def pop(self, opener: bytes) -> Session:
        """Remove and return the session to close, after `opener` has opened one too many."""
        public_key = opener if len(self._by_key[opener]) > self._share else self._least_recent_key()
        session = self._least_recent_session(public_key)
        heappop(self._by_key[public_key])
        if not self._by_key[public_key]:
            # The opener's key still has its new session. So this is another key, which `_least_recent_key` left in
            # front.
            del self._by_key[public_key]
            heappop(self._keys)
        return session

    def _least_recent_key(self) -> bytes:
        """Return the key of the least recently used session, and leave it at the front of `_keys`."""
        # The last use of a session only rises. So an outdated entry is too far in front, never too far behind, and the
        # first entry that is up to date is the least recent one.
        while True:
            last_height, session_id, public_key = self._keys[0]
            oldest = self._least_recent_session(public_key)
            if (oldest.last_height, oldest.id) == (last_height, session_id):
                return public_key
            heapreplace(self._keys, (oldest.last_height, oldest.id, public_key))

    def _least_recent_session(self, public_key: bytes) -> Session:
        """Return the least recently used session of a key, and leave it at the front of the key's heap."""
        sessions = self._by_key[public_key]
        while sessions[0][0] != (session := sessions[0][2]).last_height:
            heapreplace(sessions, (session.last_height, session.id, session))
        return sessions[0][2]


class SessionTable:
    """All open sessions of a group."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sessions: dict[SessionId, Session] = {}
        # By key and nonce of the request that opened the session.
        self._by_key: dict[tuple[bytes, bytes], SessionId] = {}
        self._digests: dict[SessionId, bytes] = {}
        # None unless the application has a database: only that needs to know which sessions changed.
        self._changed: dict[SessionId, None] | None = None
        self._eviction = EvictionOrder(limits.max_sessions)
        self.last_height: int = 0
        """The last height at which a session was opened or used."""

    def use_limits(self, limits: Limits) -> None:
        """Apply the limits of another epoch."""
        self._limits = limits
        self._eviction = EvictionOrder(limits.max_sessions, self._sessions.values())

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def get(self, session: SessionId) -> Session | None:
        """Return an open session, or None."""
        return self._sessions.get(session)

    def owner_of(self, session: SessionId) -> bytes | None:
        """Return the key that opened a session, or None if it is not open here. Other threads may call this."""
        # A single look-up, because the executor's thread may close the session at any time.
        known = self._sessions.get(session)
        return None if known is None else known.public_key

    def open(self, public_key: bytes, nonce: bytes, height: int, index: int) -> Session:
        """Open a session, or return the one that the same key and nonce opened before.

        Height and index of the request in the log become the session's id.
        """
        # A client repeats its request until it has an answer, so the request may be ordered more than once.
        known = self._by_key.get((public_key, nonce))
        if known is not None:
            return self._sessions[known]
        session = Session((height, index), public_key, nonce, height)
        self._sessions[session.id] = session
        self._by_key[(public_key, nonce)] = session.id
        self._eviction.add(session)
        self.last_height = height
        self._touch(session.id)
        if len(self._sessions) > self._limits.max_sessions:
            self._evict(public_key)
        return session

    def _evict(self, opener: bytes) -> None:
        closed = self._eviction.pop(opener)
        del self._sessions[closed.id]
        del self._by_key[(closed.public_key, closed.nonce)]
        self._touch(closed.id)

    def admit(self, session: Session, first: int, count: int, acknowledged: int) -> Reply | Refusal | None:
        """Return None if a run of sequences must be executed now, else the reply or refusal to send instead."""

        def refuse(text: str, code: RefusalCode = RefusalCode.INVALID) -> Refusal:
            return Refusal(session.id, first, count, Reason(code, text))

        if first < 1 or count < 1 or count > self._limits.session_window:
            return refuse("the sequences are out of range")
        # This comes before the check of `low`: an envelope is kept until all of its sequences are acknowledged, so its
        # first one may be at or below `low` already.
        kept = session.kept.get(first)
        if kept is not None and kept.count == count:
            return Reply(session.id, first, count, kept.height, kept.results)
        if first <= session.low:
            return refuse("executed and acknowledged earlier, or below the window", RefusalCode.EXECUTED)
        # Use what this envelope acknowledges, not `low`: that rises later, and a refused envelope must never execute.
        if first + count - 1 > min(acknowledged, first - 1) + self._limits.session_window:
            ahead, window = first + count - 1 - min(acknowledged, first - 1), self._limits.session_window
            return refuse(f"the sequences are beyond the session's window: {ahead:,}, and session_window is {window:,}")
        if session.executed >> (first - session.low - 1) & ((1 << count) - 1):
            return refuse("some of the sequences were executed in another envelope")
        return None

    def begin(self, session: Session, first: int, acknowledged: int, height: int) -> None:
        """Take the acknowledgement of an admitted envelope, before any command of its batch runs."""
        # A client cannot have the results of commands that it is only sending now.
        self._acknowledge(session, min(acknowledged, first - 1))
        self.last_height = session.last_height = height
        self._touch(session.id)

    def room(self, session: Session, first: int) -> int:
        """Return the bytes of results from which on no further command of an envelope may run; 0 if none may."""
        room, before = self._limits.session_reply_bytes - session.kept_bytes, first - session.low - 1
        if before <= 0:
            # The client cannot acknowledge later results before it has this one, so one command runs in any case.
            return room if room > 0 else 1
        if session.deferred > session.low and ~session.executed & ((1 << before) - 1):
            return 0
        return room if room > 0 else 0

    def finish(
        self, session: Session, first: int, count: int, acknowledged: int, height: int, results: tuple[Result, ...]
    ) -> Reply | Deferred:
        """Mark the first commands of an envelope as executed and store their results; return the reply.

        The sequences without a result stay unused.
        """
        done = len(results)
        self._touch(session.id)
        if done < count:
            session.deferred = max(session.deferred, first + count - 1)
            if not done:
                return Deferred(session.id, first, count, acknowledged)
        # A later envelope of this batch may have acknowledged some of the sequences already.
        before, marks = first - session.low - 1, (1 << done) - 1
        session.executed |= marks << before if before >= 0 else marks >> -before
        size, budget = _size(results), self._limits.session_reply_bytes
        # `apply_batch` is not interrupted, so its results may fill several replies. Each is kept as that of the
        # envelope in which the client will send its commands again.
        parts = [results] if size <= budget else _cut(results, budget)
        reply = Reply(session.id, first, count, height, parts[0])
        for part in parts:
            done = len(part)
            if first + done - 1 > session.low:
                session.kept[first] = _Kept(count, height, part)
                session.kept_bytes += size if part is results else _size(part)
            first, count = first + done, count - done
        return reply

    def _acknowledge(self, session: Session, acknowledged: int) -> None:
        """Raise `low` to the last sequence whose result the client has. It will never send the missing ones below."""
        if acknowledged <= session.low:
            return
        session.executed >>= acknowledged - session.low
        session.low = acknowledged
        for first in [first for first, kept in session.kept.items() if first + len(kept.results) - 1 <= acknowledged]:
            session.kept_bytes -= _size(session.kept.pop(first).results)

    def _touch(self, session: SessionId) -> None:
        self._digests.pop(session, None)
        if self._changed is not None:
            self._changed[session] = None

    def watch(self) -> None:
        """Start to record which sessions change, for `take_changed`."""
        self._changed = {}

    def take_changed(self) -> dict[SessionId, bytes | None]:
        """Return the sessions that changed since the last call, encoded for `load_each`; None for closed ones."""
        changed, self._changed = self._changed or {}, {}
        return {
            session: canonical(_store(self._sessions[session])) if session in self._sessions else None
            for session in changed
        }

    def root(self) -> bytes:
        """Return the digest of all sessions. Only sessions that changed since the last call are hashed again."""
        state = sha256(b"bftkit/sessions\x00")
        # Sorted, so that the digest does not depend on the order in which sessions came into the table.
        for session_id in sorted(self._sessions):
            digest = self._digests.get(session_id)
            if digest is None:
                digest = sha256(canonical(_store(self._sessions[session_id]))).digest()
                self._digests[session_id] = digest
            state.update(digest)
        return state.digest()

    def dump(self) -> bytes:
        """Encode all sessions for a snapshot."""
        return canonical([_store(self._sessions[session_id]) for session_id in sorted(self._sessions)])

    def load(self, data: bytes | memoryview) -> None:
        """Replace all sessions by those of a snapshot; raise msgspec.DecodeError if it is malformed."""
        self._load(_stored.decode(data))

    def load_each(self, data: Iterable[bytes]) -> None:
        """Replace all sessions by sessions encoded one by one; raise msgspec.DecodeError if one is malformed."""
        self._load(sorted((_stored_one.decode(session) for session in data), key=lambda session: session.id))

    def _load(self, stored: list[_StoredSession]) -> None:
        if not _are_distinct(stored):
            raise msgspec.ValidationError("two sessions have the same id, or the same key and nonce")
        # This includes sessions that the snapshot lacks: `take_changed` must report them as closed.
        for known in (*self._sessions, *(entry.id for entry in stored)):
            self._touch(known)
        sessions = {
            entry.id: Session(
                entry.id,
                entry.public_key,
                entry.nonce,
                entry.last_height,
                entry.low,
                int.from_bytes(entry.executed, "little"),
                dict(entry.kept),
                entry.kept_bytes,
                entry.deferred,
            )
            for entry in stored
        }
        self._by_key = {(session.public_key, session.nonce): session.id for session in sessions.values()}
        self._eviction = EvictionOrder(self._limits.max_sessions, sessions.values())
        self.last_height = max((session.last_height for session in sessions.values()), default=0)
        self._sessions = sessions  # last and at once, because other threads call `owner_of`


def _are_distinct(stored: list[_StoredSession]) -> bool:
    """Return whether ids are unique, and pairs of key and nonce too.

    The root would not reveal a duplicate: it covers only the last session of an id, while an invented one could still
    serve its client.
    """
    ids, openers = {entry.id for entry in stored}, {(entry.public_key, entry.nonce) for entry in stored}
    return len(ids) == len(openers) == len(stored)


def _size(results: tuple[Result, ...]) -> int:
    return sum(map(len, results)) + RESULT_OVERHEAD_BYTES * len(results)


def _cut(results: tuple[Result, ...], budget: int) -> list[tuple[Result, ...]]:
    """Return the results in parts, each of which ends with the result that reaches the budget."""
    parts, start, size = [], 0, 0
    for end, result in enumerate(results, 1):
        size += len(result) + RESULT_OVERHEAD_BYTES
        if size >= budget or end == len(results):
            parts.append(results[start:end])
            start, size = end, 0
    return parts


def _store(session: Session) -> _StoredSession:
    executed = session.executed
    return _StoredSession(
        session.id,
        session.public_key,
        session.nonce,
        session.last_height,
        session.low,
        # As bytes, because msgpack has no integers beyond 64 bits and a window is longer.
        executed.to_bytes((executed.bit_length() + 7) // 8, "little"),
        sorted(session.kept.items()),
        session.kept_bytes,
        session.deferred,
    )
