"""Library data that an application with its own database commits together with its state.

A replica always starts from its newest snapshot and replays the log after it, but such an application has already
applied most of that log. The executor therefore resumes from the application's last commit, and uses stored roots for
the checkpoints in between.
"""

from typing import Protocol

import msgspec

from bftkit.app.execution.blocks import LastBlock
from bftkit.app.execution.sessions import SessionTable
from bftkit.app.execution.state_machine import DurableStateMachine
from bftkit.app.execution.user_code import call
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import ApplicationError, ConfigurationError
from bftkit.protocol.reconfig.commands import ChangeState, ChangeStateMachine

_PLACE, _ROOTS, _SESSION = "place", "landmark/", "session/"
"""Names and name prefixes of the notes passed to `DurableStateMachine.commit`.

They must never change, because they are stored in users' databases.
"""


class _CommitPoint(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The executor's height, last block and reconfiguration state at a database commit."""

    genesis: bytes
    height: int
    changes: ChangeState
    last_block: LastBlock


class CheckpointRoots(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The state roots at one checkpoint."""

    height: int
    state_root: bytes
    sessions_root: bytes
    changes: ChangeState
    """Pending reconfigurations at the checkpoint's height."""

    def is_of(self, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint matches this record's height and roots."""
        certified = (checkpoint.height, checkpoint.state_root, checkpoint.sessions_root)
        return (self.height, self.state_root, self.sessions_root) == certified


class ExecutorState(Protocol):
    """The part of the executor that is saved with each commit and restored at startup."""

    height: int
    changes: ChangeStateMachine
    last_block: LastBlock
    sessions: SessionTable

    def require_version(self, changes: ChangeState) -> None:
        """Raise ConfigurationError if `changes` requires an unsupported application version."""


class DurableState:
    """The executor's data in the application's database: client sessions, checkpoint roots, and the last height."""

    def __init__(self, executor: ExecutorState, machine: DurableStateMachine, genesis: bytes) -> None:
        self._executor = executor
        self._machine = machine
        self._genesis = genesis
        self._last_commit: _CommitPoint | None = None
        """The last commit before the node restarted, held between `load_commit` and `resume`."""
        self._sessions: list[bytes] = []
        self._roots: dict[int, CheckpointRoots] = {}
        """Checkpoint roots by log position."""
        self._notes: dict[str, bytes | None] = {}
        """Notes to write with the next commit, in addition to the commit point and the sessions."""
        self._committed = 0
        """Height of the last commit."""
        executor.sessions.watch()

    # -- at the start -----------------------------------------------------------------------------

    def load_commit(self) -> None:
        """Read the application's last commit.

        Raises:
            ApplicationError: The commit is unreadable or damaged.
            ConfigurationError: The commit belongs to another cluster or to a later application version.
        """
        notes = dict(call("the state machine cannot return its last commit", self._machine.last_commit))
        try:
            self._last_commit = msgspec.msgpack.decode(notes[_PLACE], type=_CommitPoint) if notes else None
            self._sessions = [notes[name] for name in notes if name.startswith(_SESSION)]
            self._roots = {
                int(name.removeprefix(_ROOTS)): msgspec.msgpack.decode(notes[name], type=CheckpointRoots)
                for name in notes
                if name.startswith(_ROOTS)
            }
        except (KeyError, *DECODE_ERRORS) as error:
            raise ApplicationError(f"corrupt commit notes in the application's database: {error!r}") from error
        # With the height of another cluster, this replica would skip the first batches of its own.
        if self._last_commit is not None and self._last_commit.genesis != self._genesis:
            raise ConfigurationError(
                "genesis mismatch: the state machine's database belongs to another cluster; use this cluster's "
                "database or start with an empty one"
            )
        if self._last_commit is not None:
            self._executor.require_version(self._last_commit.changes)
        # If the executor restores another state instead, the next commit deletes all these notes; `resume` keeps them.
        self._notes = dict.fromkeys(notes)

    @property
    def has_commit(self) -> bool:
        """Whether `load_commit` found a commit.

        The value is valid only until `resume` is called.
        """
        return self._last_commit is not None

    def assume_checkpoint(self, checkpoint: Checkpoint) -> bool:
        """Move the executor to `checkpoint` if the stored roots show that the application passed through that state.

        The replica is initialized at the checkpoint's height. `resume` then advances the executor to the last commit.

        Returns:
            True if the executor was moved.
        """
        roots = self._roots.get(checkpoint.position)
        if roots is None or not roots.is_of(checkpoint):
            return False
        # `resume` loads the sessions. No batch is executed before that.
        self._executor.height, self._executor.changes = roots.height, ChangeStateMachine(roots.changes)
        return True

    def resume(self, logged: int) -> None:
        """Continue from the application's last commit, unless another state was restored since `load_commit`.

        Args:
            logged: The last height in the log.

        Raises:
            ConfigurationError: The commit is ahead of the log. Either the database and the log belong to different
                nodes, or one of them was restored from a backup.
        """
        commit, self._last_commit = self._last_commit, None
        if commit is not None:
            # The log is synced before each commit, so a database made by this node is never ahead of its log.
            if commit.height > logged:
                raise ConfigurationError(
                    f"cannot resume: the state machine's database is at height {commit.height}, but the log ends at "
                    f"{logged}; remove the database, so that the node rebuilds the state from its snapshot and the log"
                )
            executor = self._executor
            executor.height, executor.changes = commit.height, ChangeStateMachine(commit.changes)
            executor.last_block = commit.last_block
            try:
                executor.sessions.load_each(self._sessions)
            except DECODE_ERRORS as error:
                raise ApplicationError(f"corrupt commit notes in the application's database: {error!r}") from error
            # Loading has marked every session as changed. The database holds them already, so the record of changes
            # starts again.
            executor.sessions.watch()
            self._notes, self._committed = {}, commit.height
        self._sessions = []

    # -- later ------------------------------------------------------------------------------------

    @property
    def is_dirty(self) -> bool:
        """Return whether anything was executed or restored since the last commit."""
        return self._committed != self._executor.height or bool(self._notes)

    def commit(self) -> None:
        """Commit the application's changes and the pending notes.

        Raises:
            ApplicationError: The state machine's `commit` method fails.
        """
        executor, notes = self._executor, self._notes
        # Write only changed sessions, so that the cost of a commit does not grow with the number of open sessions.
        for key, data in executor.sessions.take_changed().items():
            notes[_SESSION + "/".join(map(str, key))] = data
        # Commit the height and the sessions atomically with the state. Otherwise a command could execute twice after a
        # crash (decision 0031).
        notes[_PLACE] = canonical(
            _CommitPoint(self._genesis, executor.height, executor.changes.state, executor.last_block)
        )
        self._notes, self._committed = {}, executor.height
        call(f"the state machine cannot commit height {executor.height}", self._machine.commit, executor.height, notes)

    def record_roots(self, position: int, state_root: bytes, sessions_root: bytes) -> None:
        """Store the state roots for the log position that was just executed."""
        executor = self._executor
        roots = CheckpointRoots(executor.height, state_root, sessions_root, executor.changes.state)
        self._roots[position] = roots
        self._notes[f"{_ROOTS}{position}"] = canonical(roots)

    def restored(self, checkpoint: Checkpoint) -> None:
        """Reset the stored roots after the executor has restored the state at `checkpoint`."""
        self._last_commit, self._sessions = None, []
        # The stored roots belong to the state that was replaced, so all of them are deleted.
        self.forget(below=max(self._roots, default=0) + 1)
        self.record_roots(checkpoint.position, checkpoint.state_root, checkpoint.sessions_root)

    def forget(self, below: int) -> None:
        """Delete the stored roots for all log positions before `below`.

        Once a snapshot at `below` is durable, the replica never starts from an earlier position.
        """
        for position in [known for known in self._roots if known < below]:
            del self._roots[position]
            self._notes[f"{_ROOTS}{position}"] = None

    def roots_at(self, position: int) -> tuple[bytes, bytes] | None:
        """Return the state root and the sessions root at a log position, or None if they are not stored."""
        roots = self._roots.get(position)
        return None if roots is None else (roots.state_root, roots.sessions_root)
