"""The interface of the application: the state machine that users write and bftkit replicates.

Most applications are a typed class, see `bftkit.Replicated`. The protocols here are for those that work with bytes.
`StateMachine` is all that a small one needs. `LargeStateMachine` adds snapshots in parts, and `DurableStateMachine` a
database that the application owns.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol, runtime_checkable

from bftkit.errors import ConfigurationError


@runtime_checkable
class StateMachine(Protocol):
    """An application that every replica runs with the same commands, so that all replicas reach the same state.

    The node calls `apply`, `snapshot` and `restore` one at a time, so they need no locks.

    These methods are optional. The node finds them by name:

    - `apply_batch(commands: Sequence[bytes]) -> Iterator[bytes]` is a faster `apply` for successive commands of one
      client: a generator that yields one result after the other. Where it raises, that command has failed, and it is
      called again with the rest.
    - `state_root() -> bytes` returns a digest of the state, 32 bytes. The node calls it after `apply`, at each
      checkpoint. Without it, the node hashes a whole snapshot at each checkpoint, which is slow for a large state.
      With it, a lagging replica needs a snapshot that f + 1 members have taken alike.
    - `query(request: bytes) -> bytes` answers a read. It must not change the state, and its answer must depend on the
      state and the request alone: clients compare the answers of several replicas.
    - `check(command: bytes) -> None` raises `bftkit.Rejected` to refuse a command before it is ordered. The replica
      that receives the command from its client calls it, on another thread, while `apply` may be running. So it must
      look at the command alone, and read no state that changes. What depends on the state is for `check_state`.
    - `check_state(command: bytes) -> None` refuses a command likewise, by the last executed state. It runs as `query`
      does, between commands, and must not change the state; it has `bftkit.caller()`. Any exception refuses the
      command, and stops no node. This is `@name.check` of a typed class, and costs a trip to the thread of `apply`.
    - `next_due() -> datetime | None` returns the time of the first timer in the state, and `on_time()` runs before the
      commands of each block whose `bftkit.now()` has reached it. The group makes such a block also if it is idle.
      `on_time` should do a bounded amount of work: further blocks follow while `next_due` is not in the future.
    - `end_of_block()` runs after the commands of each block. It and `on_time` have no caller. The node logs what they
      raise and goes on, except for the exceptions that stop it in `apply` too; their changes stay.
    - `on_change(outcome)` and `on_evidence(evidence)` are like `end_of_block`, but run first in their block: see the
      decorators of these names. A command or hook that raises has requested no change of the group. In `apply_batch`, a
      request belongs to the first command whose result is not yielded yet.
    - `genesis(arguments: dict[str, Any]) -> None` builds the state with which a new cluster starts, from the table
      `[genesis_arguments]` of the genesis file. The node calls it when it has neither a snapshot nor a commit of the
      state machine, before it executes the log from its beginning. If it raises, the node does not start.
    - `digests()` returns pairs of bytes, in any order: the name of each part of the state, and a digest of its content.
      After a divergence, the node uses them to name the parts that differ.

    A class attribute `application_name = "bank"` declares the name by which the cluster and its backups know the
    application. Without it, that is the name of the class.

    A check saves work but protects nothing: a Byzantine member may have a refused command ordered all the same. No
    replica checks it again then, so `apply` must refuse such commands too.
    """

    def apply(self, command: bytes) -> bytes:
        """Execute a command; return its result, which the client receives.

        Every replica executes the same commands in the same order. After a restart it executes those since the snapshot
        that it restored again.

        The method must be deterministic: no clock, no randomness, no I/O, no iteration over sets. What it raises is the
        result of the command, equal on every replica: `bftkit.Rejected` with its reason, any other exception as
        `bftkit.CommandFailed` with the name of its type. What it had changed before it raised stays changed. The
        same holds if the result is longer than `max_result_bytes`: the client gets `CommandFailed` of the kind
        "ResultTooLarge" in its place.

        Only an exception that may concern this machine alone stops the node: `MemoryError`, an `OSError` with `errno`
        set, and what is no `Exception`, such as `SystemExit`. Raise such an `OSError` if a database of your own fails.
        """
        ...

    def snapshot(self) -> bytes:
        """Return the whole state as bytes.

        The node calls this between two calls of `apply`, at some checkpoints. It stores the bytes on disk and sends
        them to replicas that lag too far behind. Replicas with equal states must return equal bytes. An exception stops
        the replica.
        """
        ...

    def restore(self, data: bytes) -> None:
        """Replace the whole state by a snapshot that this or another replica made.

        The node calls this at start, if there is a snapshot on its disk, and whenever it fetched one from a peer.

        The node passes only bytes that a correct member has produced: a checkpoint certifies them, or f + 1 members
        offer them. If this method raises for a fetched snapshot, the node calls it again with the state from before.
        """
        ...


@runtime_checkable
class LargeStateMachine(StateMachine, Protocol):
    """A state machine that returns and restores its state in parts, so that memory never holds it twice.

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
        """
        ...

    def restore_parts(self, parts: Iterable[bytes]) -> None:
        """Replace the whole state by these parts, which arrive as `snapshot_parts` returned them.

        As with `restore`, a peer may have made up the parts. Reading them may also raise an exception, for example if
        the disk fails; let it pass through. After an exception the node calls `restore_parts` again with another state.
        """
        ...


@runtime_checkable
class DurableStateMachine(StateMachine, Protocol):
    """A state machine that stores its state in a database of its own.

    Its node restores no snapshot at start and applies no committed batch again: it continues from the last commit. For
    this, data of the node, such as the client sessions, must be of the same moment as the state. The node passes this
    data to `commit` as notes. Write both in one transaction; otherwise a crash may execute a command twice.

    `snapshot` and `restore` are still needed, for replicas that fetch the state from others. A restored state becomes
    durable with the next `commit`, like the changes of `apply`.
    """

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        """Make all changes since the last commit durable, together with these notes, in one transaction.

        `height` is that of the last applied batch, for the application's own use. Store each note under its name, in
        place of an earlier one; delete the note if its value is None. An exception stops the node, which continues from
        the last commit when it starts again.
        """
        ...

    def last_commit(self) -> Mapping[str, bytes]:
        """Return to the state of the last commit, and return all notes that were stored then.

        The node calls this once, at start. Return an empty mapping if there was no commit yet.
        """
        ...


def application_name(application: object) -> str:
    """Return the name by which a cluster and its backups know an application, given as an object or as its class.

    That is the declared name, or else the name of the class. A typed class has `__bftkit_name__`, which is None if it
    declares no name, so that none of its fields is taken for one. A state machine of bytes has `application_name`.
    """
    attribute = "__bftkit_name__" if hasattr(application, "__bftkit_name__") else "application_name"
    declared = getattr(application, attribute, None)
    if isinstance(declared, str) and declared:
        return declared
    return (application if isinstance(application, type) else type(application)).__name__


def application_class(machine: object) -> type:
    """Return the class that the user has written: that of a state machine, or of the typed object in it."""
    kind: type = getattr(machine, "__bftkit_class__", type(machine))
    return kind


def supported_version(application: StateMachine) -> int:
    """Return the newest version that an application can run: its attribute `application_version`, or else 1."""
    version = getattr(application, "application_version", 1)
    if type(version) is not int or version < 1:
        raise ConfigurationError(f"{type(application).__name__}.application_version must be a whole number from 1 on")
    return version


SCHEMA_QUERY = b"\xc1bftkit/schema"
"""The query for the encoded schema in force. The answer is empty unless the application is typed."""


class ReplicatedSchema(Protocol):
    """The schema in the state of a typed application. The methods raise ConfigurationError if the program differs."""

    def begin(self) -> None:
        """Write the schema of the first state."""

    def upgrade(self, data: bytes) -> None:
        """Put an encoded schema in force."""

    def check(self, read: Callable[[bytes], bytes | None]) -> object:
        """Compare the program with the schema of a state, whose rows `read` returns."""


def schema_of(application: StateMachine) -> ReplicatedSchema | None:
    """Return the schema of a typed application; None for a state machine of bytes."""
    return getattr(application, "__bftkit_schema__", None)
