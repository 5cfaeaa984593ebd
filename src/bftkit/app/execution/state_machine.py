"""The state machine interface that applications implement.

Most applications are typed classes; see `bftkit.Replicated`. The protocols here are for applications that work with raw
bytes. `StateMachine` is all that a small application needs. `LargeStateMachine` adds snapshots in parts, and
`DurableStateMachine` a database that the application owns.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol, runtime_checkable

from bftkit.app.execution.hooks import Hook
from bftkit.errors import ConfigurationError


@runtime_checkable
class StateMachine(Protocol):
    """An application that every replica runs with the same commands, so that all replicas reach the same state.

    The node calls `apply`, `snapshot` and `restore` one at a time, so they need no locks.

    These methods are optional. The node finds them by name:

    - `apply_batch(commands: Sequence[bytes]) -> Iterator[bytes]` is a faster `apply` for successive commands of one
      client: a generator that yields one result per command. If it raises, the current command fails, and the method is
      called again with the remaining commands.
    - `state_root() -> bytes` returns a digest of the state, 32 bytes. The node calls it after `apply`, at each
      checkpoint. Without it, the node hashes a whole snapshot at each checkpoint, which is slow for a large state. With
      it, a lagging replica needs identical snapshots from f + 1 members.
    - `query(request: bytes) -> bytes` answers a read. It must not change the state, and its answer must depend on the
      state and the request alone: clients compare the answers of several replicas.
    - `check(command: bytes) -> None` and `check_state(command: bytes) -> None` run on every replica just before
      `apply`, in this order. If one raises, the exception is the command's result, and `apply` is not called. They must
      be deterministic and must not change the state. A state machine that has either is not given to `apply_batch`.
    - `next_due() -> datetime | None` returns the time of the first timer in the state, and `on_time()` runs before the
      commands of each block whose `bftkit.now()` has reached it. The group creates such a block even if it is idle.
      `on_time` should do a bounded amount of work: more blocks follow while `next_due` is not in the future.
    - `end_of_block()` runs after the commands of each block. Neither this method nor `on_time` has a caller. The node
      logs their exceptions and continues without rolling back, unless the exception would be fatal in `apply`.
    - `on_change(outcome)` and `on_evidence(evidence)` are like `end_of_block`, but run first in their block: see the
      decorators of these names. If a command or hook raises, its reconfiguration requests are discarded. In
      `apply_batch`, a request belongs to the first command whose result is not yielded yet.
    - `genesis(arguments: dict[str, Any]) -> None` builds the state with which a new cluster starts, from the table
      `[genesis_arguments]` of the genesis file. The node calls it when it has neither a snapshot nor a commit of the
      state machine, before it executes the log from its beginning. If it raises, the node does not start.
    - `digests()` returns pairs of bytes, in any order: the name of each part of the state, and a digest of its content.
      After a divergence, the node uses them to name the parts that differ.

    A class attribute `application_name = "bank"` declares the name by which the cluster and its backups know the
    application. The default is the class name.
    """

    def apply(self, command: bytes) -> bytes:
        """Execute a command.

        Every replica executes the same commands in the same order. After a restart, a replica replays the commands that
        follow its snapshot. This method must therefore be deterministic: no clock, randomness, I/O or iteration over
        sets.

        An exception becomes the command's result on every replica. The client receives `bftkit.Rejected` with its
        reason, or `bftkit.CommandFailed` with the type name of any other exception. A result longer than
        `max_result_bytes` becomes a `CommandFailed` of kind `ErrorCode.RESULT_DROPPED`. State changes are not rolled
        back in any of these cases.

        The node stops only on exceptions that may be specific to this machine, such as `MemoryError`, `ImportError`,
        `SystemExit` and an `OSError` with `errno` set. Raise such an `OSError` if your own database fails.

        Args:
            command: The bytes that the client submitted.

        Returns:
            The result to send to the client.
        """
        ...

    def snapshot(self) -> bytes:
        """Return the whole state as bytes.

        The node calls this between two calls of `apply`, at some checkpoints. It stores the bytes on disk and sends
        them to replicas that lag too far behind. Replicas with equal states must return equal bytes. An exception stops
        the replica.

        Returns:
            The encoded state, in the format that `restore` accepts.
        """
        ...

    def restore(self, data: bytes) -> None:
        """Replace the whole state with a snapshot that this or another replica made.

        The node calls this at startup if it has a snapshot on disk, and whenever it fetches a snapshot from a peer.
        If the group is stalled because a peer needs a snapshot, the node may also restore its last snapshot, replay
        commands, and then restore the current state.

        The node passes only bytes that a correct member has produced: a checkpoint certifies them, or f + 1 members
        offer them. If this method raises for a fetched snapshot, the node calls it again with the previous state.

        Args:
            data: The bytes returned by `snapshot`.
        """
        ...


@runtime_checkable
class LargeStateMachine(StateMachine, Protocol):
    """A state machine that saves and restores its state in parts, to avoid holding a second copy in memory.

    The node calls these methods in place of `snapshot` and `restore`.
    """

    def snapshot_parts(self) -> Iterable[bytes]:
        """Return the current state in parts of any size, as an iterable that can be read more than once.

        The node calls this where it would call `snapshot`, but reads the parts later, on another thread, while `apply`
        continues. So `apply` must not change them: copy what it replaces (the dictionary, not its values), and encode
        part by part while the node reads. A generator is not enough, because the node starts again from the first part
        if the disk was full.

        Replicas that executed the same commands must return equal parts. Only then can a lagging replica fetch one
        snapshot from several of them.

        Returns:
            The snapshot parts, in order.
        """
        ...

    def restore_parts(self, parts: Iterable[bytes]) -> None:
        """Replace the whole state with a snapshot given in parts.

        Treat the parts as untrusted, because they may come from a peer. Iterating over them may raise, for example on a
        disk error; let that exception propagate. After an exception, the node calls this method again with another
        state.

        Args:
            parts: The parts, with the same order and boundaries as `snapshot_parts` returned.
        """
        ...


@runtime_checkable
class DurableStateMachine(StateMachine, Protocol):
    """A state machine that stores its state in a database of its own.

    At startup the node resumes from the last commit instead of restoring a snapshot and replaying the log. This
    requires the node's own data, such as the client sessions, to be consistent with the state. The node passes that
    data to `commit` as notes. Write the notes and the state in one transaction; otherwise a command may execute twice
    after a crash.

    `snapshot` and `restore` are still needed, for replicas that fetch the state from others. A restored state becomes
    durable with the next `commit`, like the changes of `apply`.
    """

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        """Atomically persist the notes and all state changes since the last commit.

        An exception stops the node, which resumes from the last commit when it restarts.

        Args:
            height: The height of the last applied batch, for the application's own use.
            notes: The node's data by name. Insert or replace each note, or delete it if its value is None.
        """
        ...

    def last_commit(self) -> Mapping[str, bytes]:
        """Roll back to the last commit.

        The node calls this once, at startup.

        Returns:
            All stored notes, or an empty mapping if nothing has been committed yet.
        """
        ...


def application_name(application: object) -> str:
    """Return the name that identifies an application object or class in a cluster and its backups.

    This is the declared name, or else the class name. A bytes state machine declares `application_name`. A typed class
    uses `__bftkit_name__` instead, so that one of its fields cannot be mistaken for the name.
    """
    attribute = "__bftkit_name__" if hasattr(application, "__bftkit_name__") else "application_name"
    declared = getattr(application, attribute, None)
    if isinstance(declared, str) and declared:
        return declared
    return (application if isinstance(application, type) else type(application)).__name__


def application_class(machine: object) -> type:
    """Return the user's class, unwrapping the state machine adapter of a typed application."""
    kind: type = getattr(machine, "__bftkit_class__", type(machine))
    return kind


def supported_version(application: StateMachine) -> int:
    """Return the newest version that an application supports.

    This is the `application_version` attribute, which defaults to 1.
    """
    version = getattr(application, "application_version", 1)
    if type(version) is not int or version < 1:
        raise ConfigurationError(
            f"{type(application).__name__}.application_version must be a positive integer, not {version!r}"
        )
    return version


CHECK_METHODS = ("check", "check_state")
"""The optional methods of a bytes state machine that run before each command."""

READY_QUERY = b"\xc1bftkit/ready"
"""A readiness probe that never reaches the application.

It starts with 0xC1 because no valid msgpack or UTF-8 query starts with that byte.
"""

SCHEMA_QUERY = b"\xc1bftkit/schema"
"""The query that returns the encoded active schema.

The answer is empty unless the application is typed.
"""


class ReplicatedSchema(Protocol):
    """The schema stored in a typed state.

    All methods raise ConfigurationError if the program is incompatible.
    """

    def begin(self, version: int) -> bool:
        """Write the initial rows and schema of `version`, or return False if its class is not loaded."""

    def upgrade(self, version: int, digest: bytes, run: Callable[[Hook], bool]) -> None:
        """Switch to the program with this version and digest.

        `run` runs the program's migration, and returns whether it succeeded.
        """

    def check_state_schema(self, read: Callable[[bytes], bytes | None]) -> None:
        """Check the program against the schema stored in a state, using `read` to access the rows."""


def schema_of(application: StateMachine) -> ReplicatedSchema | None:
    """Return the schema of a typed application, or None for a bytes state machine."""
    return getattr(application, "__bftkit_schema__", None)
