"""Client sessions, which make each command execute at most once.

The executor passes each envelope through four calls: `SessionTable.admit` decides whether to execute it, `begin`
applies its acknowledgement, `room` returns how many bytes of results it may add, and `finish` marks the sequences that
were executed and stores their results for a repeated request.

Results are kept until the client acknowledges them. When the result budget is exhausted, commands are deferred before
they run, and the client sends them again (decision 0069).

The table is part of the replicated state, so every rule here depends on the log alone. Memory is bounded by the number
of sessions, by a window of sequences in each session, and by a budget for stored results.

A closed session is deleted entirely. An evicted session leaves a *tombstone*, which proves that its later sequences
never ran, so that the client may send those commands in another session (decision 0070).
"""

from bisect import insort
from collections.abc import Container, Iterable, Iterator
from hashlib import sha256
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from bftkit.app.execution.eviction import EvictionOrder
from bftkit.app.execution.requests import (
    EVICTED,
    NONCE_BYTES,
    Deferred,
    Holder,
    Reason,
    Refusal,
    RefusalCode,
    Reply,
    Result,
    Results,
    SessionId,
)
from bftkit.core.bounds import Number
from bftkit.core.epoch import MAX_SESSION_WINDOW, Limits
from bftkit.core.ids import PUBLIC_KEY_BYTES, canonical
from bftkit.core.limits import HIGHEST

TAG_BYTES = 8
"""Length of the suffix shared by all of a client's nonces.

It is used only to route replies.
"""


MIN_TOMBSTONES = 10_000
"""Minimum tombstone capacity.

The table keeps up to `max_sessions` tombstones if that is larger.
"""

_MARK: SessionId = (0, 0)
"""Id of the sentinel entry that preserves `SessionTable.last_height` when sessions are deleted."""

RESULT_OVERHEAD_BYTES = 8
"""Bytes charged per result in addition to its length, so that empty results also consume the budget."""

BLOCK_RESULT_BYTES = 16 * 1024 * 1024
"""Result budget of a block.

Once it is used up, each remaining envelope runs only one command.

Session budgets alone do not bound a block: a client can open many sessions and acknowledge results in advance.
"""

INLINE_BYTES = 16 * 1024
"""Maximum size of the results that are stored and hashed inline with their session.

Above this size each envelope gets its own row and digest, so that a small request cannot force replicas to rehash all
earlier results.
"""

INLINE_ENVELOPES = 64
"""Maximum number of envelopes stored inline.

This bounds the rows rewritten when a session crosses an inline limit.
"""

RowKey = tuple[int, ...]
"""A session id, followed by the first sequence number if the row holds an envelope's results."""


# These Structs are encoded in snapshots and hashed into the sessions root. Do not reorder their fields: the roots would
# differ from those of members that run other releases.
class _Kept(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """An executed envelope whose results the client has not acknowledged."""

    count: Number
    height: Number
    results: Results
    """The results of the executed commands, which may be only a prefix of the envelope."""


class Session(msgspec.Struct, array_like=True):
    """The replicated state of a client session, used to deduplicate its commands."""

    id: SessionId
    public_key: bytes
    nonce: bytes
    last_height: int
    low: int = 0
    """The sequence number up to which the client has acknowledged or abandoned all commands."""
    # One integer as a bit set: a run of thousands of sequences is tested or marked in one operation.
    executed: int = 0
    """A bit set in which bit i indicates that the command with sequence number `low + 1 + i` was executed."""
    kept: dict[int, _Kept] = {}
    """Executed envelopes whose results are unacknowledged, keyed by their first sequence number."""
    kept_bytes: int = 0
    """Total size of the stored results."""
    deferred: int = 0
    """Highest sequence number that was deferred because the result budget ran out.

    Until the client acknowledges this number, envelopes execute strictly in order.
    """
    holder: bytes = b""
    """The certificate name of the client that opened the session."""
    is_evicted: bool = False
    """Whether this entry is a tombstone.

    If so, no sequence number above `low` was executed, and `last_height` is the height of the eviction.
    """
    kept_order: list[int] = []
    """The keys of `kept` in ascending order (not persisted).

    The order lets an acknowledgement visit only the entries that it removes.
    """
    kept_digests: dict[int, bytes] = {}
    """Cached digests of the `separate` envelopes from the last root computation (not persisted)."""

    @property
    def separate(self) -> dict[int, _Kept]:
        """The envelopes whose results are stored in separate rows.

        These are all kept envelopes if the session exceeds `INLINE_BYTES` or `INLINE_ENVELOPES`, and none otherwise.
        """
        return self.kept if self.kept_bytes > INLINE_BYTES or len(self.kept) > INLINE_ENVELOPES else {}


class _StoredSession(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The serialized form of a session."""

    id: SessionId
    public_key: Annotated[bytes, Meta(max_length=PUBLIC_KEY_BYTES)]
    nonce: Annotated[bytes, Meta(max_length=NONCE_BYTES)]
    last_height: Number
    low: Number
    executed: Annotated[bytes, Meta(max_length=MAX_SESSION_WINDOW // 8)]
    kept: Annotated[list[tuple[Number, _Kept]], Meta(max_length=MAX_SESSION_WINDOW)]
    kept_bytes: Number
    deferred: Number
    holder: Holder
    is_evicted: bool


_MAX_ENTRIES = 2 * HIGHEST["max_sessions"] + 1  # sessions, tombstones and the mark
_stored = msgspec.msgpack.Decoder(Annotated[list[_StoredSession], Meta(max_length=_MAX_ENTRIES)])
_ResultsRow = Annotated[dict[Literal["results"], tuple[SessionId, Number, _Kept]], Meta(max_length=1)]
"""The stored results of one envelope.

The row is encoded as a map so that the decoder can distinguish it from a session row.
"""
_stored_row = msgspec.msgpack.Decoder(_StoredSession | _ResultsRow)


class SessionTable:
    """All open sessions of a group, and the tombstones of evicted ones."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sessions: dict[SessionId, Session] = {}
        self._tombstones: dict[SessionId, Session] = {}
        # Session ids by client key and nonce, oldest first. Only the newest session can still be open.
        self._by_key: dict[tuple[bytes, bytes], dict[SessionId, None]] = {}
        self._digests: dict[SessionId, bytes] = {}
        # Changes are tracked only if the state is kept in a database.
        self._changed: dict[SessionId, None] | None = None
        self._written: dict[SessionId, dict[int, _Kept]] = {}
        """The envelopes that currently have their own database row."""
        self._block_room = BLOCK_RESULT_BYTES
        self._eviction = EvictionOrder[Session](limits.max_sessions)
        self._forgetting = EvictionOrder[Session](self._most_tombstones)
        self._mark: dict[SessionId, Session] = {}
        self.last_height: int = 0
        """The last height at which a session was opened, used or evicted."""

    @property
    def _most_tombstones(self) -> int:
        return max(MIN_TOMBSTONES, self._limits.max_sessions)

    def use_limits(self, limits: Limits) -> None:
        """Apply the limits of a new epoch."""
        self._limits = limits
        self._eviction = EvictionOrder(limits.max_sessions, self._sessions.values())
        self._forgetting = EvictionOrder(self._most_tombstones, self._tombstones.values())

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def get(self, session: SessionId) -> Session | None:
        """Return the open session with this id, or None if there is no such session."""
        return self._sessions.get(session)

    def tombstone(self, session: SessionId) -> Session | None:
        """Return the tombstone of an evicted session, or None."""
        return self._tombstones.get(session)

    def owner_of(self, session: SessionId) -> bytes | None:
        """Return the public key of an open or evicted session, or None if it is unknown.

        This method is thread-safe.
        """
        # In this order, because the executor's thread may evict the session at any time.
        known = self._sessions.get(session) or self._tombstones.get(session)
        return None if known is None else known.public_key

    def open(self, public_key: bytes, nonce: bytes, height: int, index: int, holder: bytes = b"") -> Session:
        """Open a session, or return the open session with the same key and nonce.

        Must not be called while an envelope is executing. The session id is the request's height and index, so ids are
        never reused and an old session's envelope can never run in a new session.
        """
        # A client repeats its request until it has an answer, so the request may be ordered more than once.
        ids = self._by_key.setdefault((public_key, nonce), {})
        if ids and (known := self._sessions.get(next(reversed(ids)))) is not None:
            return known
        session = Session((height, index), public_key, nonce, height, holder=holder)
        self._sessions[session.id], ids[session.id] = session, None
        self._eviction.add(session)
        self.last_height = height
        self._touch(session.id)
        if len(self._sessions) > self._limits.max_sessions:
            self._evict(self._eviction.first(), height)
        return session

    def close(self, public_key: bytes, nonce: bytes) -> None:
        """Remove the session and all tombstones that have this key and nonce."""
        for session_id in list(self._by_key.get((public_key, nonce), ())):
            self._remove(self._sessions.get(session_id) or self._tombstones[session_id])

    def evict_all(self, holders: Container[bytes], height: int) -> None:
        """Evict all sessions that were opened under one of the certificate names in `holders`."""
        for session_id in sorted(session.id for session in self if session.holder in holders):
            self._evict(self._sessions[session_id], height)

    def _evict(self, session: Session, height: int) -> None:
        """Replace a session with its tombstone."""
        highest = session.low + session.executed.bit_length()
        tombstone = Session(
            session.id, session.public_key, session.nonce, height, highest, holder=session.holder, is_evicted=True
        )
        self._tombstones[session.id] = tombstone
        self._forgetting.add(tombstone)
        self._eviction.remove(self._sessions.pop(session.id))
        self.last_height = height
        self._touch(session.id)
        if len(self._tombstones) > self._most_tombstones:
            self._remove(self._forgetting.first())

    def _remove(self, session: Session) -> None:
        if session.is_evicted:
            self._forgetting.remove(self._tombstones.pop(session.id))
        else:
            self._eviction.remove(self._sessions.pop(session.id))
        opener = session.public_key, session.nonce
        del self._by_key[opener][session.id]
        if not self._by_key[opener]:
            del self._by_key[opener]
        self._mark = {_MARK: Session(_MARK, b"", b"", self.last_height)}
        self._touch(_MARK)
        self._touch(session.id)

    def refuse_evicted(self, tombstone: Session, first: int, count: int) -> Refusal:
        """Refuse an envelope from an evicted session.

        The reason is `EVICTED` only if none of the envelope's commands ran.
        """
        unknown = Reason(RefusalCode.UNKNOWN_SESSION, "the session was evicted, perhaps after these commands")
        return Refusal(tombstone.id, first, count, EVICTED if first > tombstone.low else unknown)

    def admit(self, session: Session, first: int, count: int, acknowledged: int) -> Reply | Refusal | None:
        """Decide whether an envelope should execute now.

        Returns:
            None to execute the envelope, or else the stored reply or refusal to send.
        """

        def refuse(text: str, code: RefusalCode = RefusalCode.INVALID) -> Refusal:
            return Refusal(session.id, first, count, Reason(code, text))

        if count > self._limits.session_window:
            return refuse("the envelope has more commands than session_window allows")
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
            return refuse("some of the sequence numbers were executed in another envelope")
        return None

    def begin(self, session: Session, first: int, acknowledged: int, height: int) -> None:
        """Apply an admitted envelope's acknowledgement.

        Call this before any command in the batch runs.
        """
        # A client cannot have the results of commands that it is only sending now.
        self._acknowledge(session, min(acknowledged, first - 1))
        self.last_height = session.last_height = height
        self._block_room = BLOCK_RESULT_BYTES
        self._touch(session.id)

    def room(self, session: Session, first: int) -> int:
        """Return the result budget available to an envelope, in bytes.

        If the budget is 0, none of the envelope's commands may run.
        """
        room, before = self._limits.session_reply_bytes - session.kept_bytes, first - session.low - 1
        if room > self._block_room and room > 0:
            room = max(1, self._block_room)
        if before <= 0:
            # The client cannot acknowledge later results before it has this one, so one command runs in any case.
            return room if room > 0 else 1
        if session.deferred > session.low and ~session.executed & ((1 << before) - 1):
            return 0
        return room if room > 0 else 0

    def finish(
        self, session: Session, first: int, count: int, acknowledged: int, height: int, results: tuple[Result, ...]
    ) -> Reply | Deferred:
        """Record the results of an envelope's executed commands and return the reply.

        If there are fewer than `count` results, the remaining sequence numbers stay unused.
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
        self._block_room -= size
        # `apply_batch` cannot be interrupted, so its results may fill several replies. Store each part under the
        # envelope that the client will use to resend the remaining commands.
        parts = [results] if size <= budget else _cut(results, budget)
        reply = Reply(session.id, first, count, height, parts[0])
        for part in parts:
            done = len(part)
            if first + done - 1 > session.low:
                session.kept[first] = _Kept(count, height, part)
                insort(session.kept_order, first)
                session.kept_bytes += size if part is results else _size(part)
            first, count = first + done, count - done
        return reply

    def _acknowledge(self, session: Session, acknowledged: int) -> None:
        """Advance `low` and delete the acknowledged results.

        Unused sequence numbers up to `low` are abandoned.
        """
        if acknowledged <= session.low:
            return
        session.executed >>= acknowledged - session.low
        session.low = acknowledged
        removed = 0
        for first in session.kept_order:
            results = session.kept[first].results
            if first + len(results) - 1 > acknowledged:
                break
            del session.kept[first]
            session.kept_bytes -= _size(results)
            removed += 1
        del session.kept_order[:removed]

    def _touch(self, session: SessionId) -> None:
        self._digests.pop(session, None)
        if self._changed is not None:
            self._changed[session] = None

    def watch(self) -> None:
        """Start tracking session changes for `take_changed`."""
        self._changed = {}
        self._written = {session.id: dict(session.separate) for session in self if session.separate}

    def take_changed(self) -> dict[RowKey, bytes | None]:
        """Return the session rows that changed since the last call, encoded for `load_each`.

        Deleted rows have the value None.
        """
        changed, self._changed = self._changed or {}, {}
        rows: dict[RowKey, bytes | None] = {}
        for id in changed:
            entry = self._sessions.get(id) or self._tombstones.get(id) or self._mark.get(id)
            separate, written = {} if entry is None else entry.separate, self._written.pop(id, {})
            rows[id] = None if entry is None else canonical(_store(entry, with_results=not separate))
            for first in sorted(written.keys() - separate.keys()):
                rows[*id, first] = None
            for first, kept in separate.items():
                if written.get(first) is not kept:
                    rows[*id, first] = canonical({"results": (id, first, kept)})
            if separate:
                self._written[id] = dict(separate)
        return rows

    def _entries(self) -> dict[SessionId, Session]:
        return self._sessions | self._tombstones | self._mark

    def root(self) -> bytes:
        """Return the digest of all sessions.

        Only sessions that changed since the last call are hashed again.
        """
        state = sha256(b"bftkit/sessions\x00")
        # Sorted, so that the digest does not depend on the order in which sessions came into the table.
        entries = self._entries()
        for session_id in sorted(entries):
            digest = self._digests.get(session_id)
            if digest is None:
                digest = self._digests[session_id] = _digest(entries[session_id])
            state.update(digest)
        return state.digest()

    def dump(self) -> bytes:
        """Encode all sessions for a snapshot."""
        entries = self._entries()
        return canonical([_store(entries[session_id]) for session_id in sorted(entries)])

    def load(self, data: bytes | memoryview) -> None:
        """Replace all sessions with those in a snapshot.

        Raises:
            DECODE_ERRORS: `data` is malformed.
        """
        self._load(_stored.decode(data))

    def load_each(self, data: Iterable[bytes]) -> None:
        """Replace all sessions with rows produced by `take_changed`.

        Raises:
            DECODE_ERRORS: A row is malformed.
        """
        rows = [_stored_row.decode(row) for row in data]
        stored = [row for row in rows if isinstance(row, _StoredSession)]
        by_id = {session.id: session for session in stored}
        for id, first, kept in (item for row in rows if isinstance(row, dict) for item in row.values()):
            if id not in by_id:
                raise msgspec.ValidationError(f"stored results refer to an unknown session with id {id}")
            by_id[id].kept.append((first, kept))
        self._load(stored)

    def _load(self, stored: list[_StoredSession]) -> None:
        if not _are_distinct(stored):
            raise msgspec.ValidationError("duplicate session: two sessions have the same id, or the same key and nonce")
        # This includes sessions that the snapshot lacks: `take_changed` must report them as closed.
        for known in (*self._entries(), *(entry.id for entry in stored)):
            self._touch(known)
        entries = {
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
                entry.holder,
                entry.is_evicted,
                sorted(dict(entry.kept)),
            )
            for entry in sorted(stored, key=lambda entry: entry.id)
        }
        self.last_height = max((entry.last_height for entry in entries.values()), default=0)
        self._mark = {_MARK: entries.pop(_MARK)} if _MARK in entries else {}
        self._by_key = {}
        for entry in entries.values():
            self._by_key.setdefault((entry.public_key, entry.nonce), {})[entry.id] = None
        sessions = {id: entry for id, entry in entries.items() if not entry.is_evicted}
        tombstones = {id: entry for id, entry in entries.items() if entry.is_evicted}
        self._eviction = EvictionOrder(self._limits.max_sessions, sessions.values())
        self._forgetting = EvictionOrder(self._most_tombstones, tombstones.values())
        self._tombstones, self._sessions = tombstones, sessions  # last, because other threads call `owner_of`


def _are_distinct(stored: list[_StoredSession]) -> bool:
    """Return whether session ids are unique and no two open sessions share a key and nonce.

    The root would not reveal a duplicate: it covers only the last session with each id, yet a forged duplicate could
    still serve its client.
    """
    openers = [(entry.public_key, entry.nonce) for entry in stored if not entry.is_evicted]
    return len({entry.id for entry in stored}) == len(stored) and len(set(openers)) == len(openers)


def _size(results: tuple[Result, ...]) -> int:
    return sum(map(len, results)) + RESULT_OVERHEAD_BYTES * len(results)


def _cut(results: tuple[Result, ...], budget: int) -> list[tuple[Result, ...]]:
    """Split results into parts, ending each part as soon as it reaches `budget` bytes."""
    parts, start, size = [], 0, 0
    for end, result in enumerate(results, 1):
        size += len(result) + RESULT_OVERHEAD_BYTES
        if size >= budget or end == len(results):
            parts.append(results[start:end])
            start, size = end, 0
    return parts


def _digest(session: Session) -> bytes:
    separate, known = session.separate, session.kept_digests
    session.kept_digests = {
        first: known.get(first) or sha256(canonical((first, separate[first]))).digest() for first in sorted(separate)
    }
    own = canonical(_store(session, with_results=not separate))
    return sha256(own + b"".join(session.kept_digests.values())).digest()


def _store(session: Session, *, with_results: bool = True) -> _StoredSession:
    executed = session.executed
    return _StoredSession(
        session.id,
        session.public_key,
        session.nonce,
        session.last_height,
        session.low,
        # As bytes, because msgpack has no integers beyond 64 bits and a window is longer.
        executed.to_bytes((executed.bit_length() + 7) // 8, "little"),
        sorted(session.kept.items()) if with_results else [],
        session.kept_bytes,
        session.deferred,
        session.holder,
        session.is_evicted,
    )
