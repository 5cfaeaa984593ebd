"""The names of all failpoints: places in the code at which a test can kill, stop, delay or fail a node.

Users arm these names in their own tests, so a renamed one needs a line in the changelog. The documentation's
list is generated from this registry.
"""

import re
from difflib import get_close_matches

import msgspec

from bftkit.errors import ConfigurationError


class Failpoint(msgspec.Struct, frozen=True):
    """A named place in the code."""

    name: str
    sentence: str
    """What is done and what is not at this place."""
    may_be_full: bool = False
    """Whether the next step needs space on the disk, and may fail for lack of it."""


_NAME = re.compile(r"[a-z_]+\.[a-z_]+")
_registry: dict[str, Failpoint] = {}


def register(name: str, sentence: str, *, may_be_full: bool = False) -> str:
    """Add a failpoint and return its name; ConfigurationError if the name is taken, or has the wrong form."""
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{name!r} cannot be the name of a failpoint: it needs the form place.moment")
    if name in _registry:
        raise ConfigurationError(f"there is a failpoint {name} already: {_registry[name].sentence}")
    _registry[name] = Failpoint(name, sentence, may_be_full)
    return name


def registered() -> tuple[Failpoint, ...]:
    """Return all failpoints, in the order of their registration."""
    return tuple(_registry.values())


def failpoint(name: str) -> Failpoint:
    """Return the failpoint with this name; ConfigurationError if there is none."""
    if name not in _registry:
        close = get_close_matches(name, _registry, n=1)
        hint = f"; is it {close[0]}?" if close else ""
        raise ConfigurationError(f"there is no failpoint {name!r}{hint}")
    return _registry[name]


_OF_THE_RUNTIME = {
    "node.before_first_start": "The log of a new node is durable; its data folder does not record a first start yet.",
    "node.after_first_start": "The data folder records the first start; nothing was signed yet.",
    "node.after_recovery": "The replica has read its state from the disk; it has not started.",
    "node.before_listen": "The replica has started; no peer and no client can connect yet.",
    "node.after_listen": "Peers and clients can connect; the node has not reported yet that it has started.",
    "shard.before_sync": "Records wait in memory; the log has not written them.",
    "shard.after_sync": "Records are durable; the outputs that wait for them were not performed.",
    "shard.before_trim": "Records are durable; segments of the log that are not needed any more still exist.",
    "shard.before_send": "A message is signed and encoded; the transport does not have it yet.",
    "shard.before_flush": "The messages of one step are in their outboxes; none was sent.",
    "application.before_apply": "A batch is decided, and its payload is here; the state machine has not executed it.",
    "application.after_apply": "The state machine has executed a batch; neither the replica nor a client knows.",
    "application.before_snapshot": "A quorum has certified a checkpoint; its snapshot is not durable yet.",
    "application.after_snapshot": "A snapshot is durable; the replica does not know yet, so nothing was trimmed.",
    "application.before_install": "A state from peers has arrived; nothing of it was restored.",
    "application.after_install": "A state from peers is restored and durable; the replica does not know yet.",
    "application.before_commit": "An application with a database, its own or the node's, has not committed a batch.",
    "application.after_commit": "The database of the application has committed; the replica does not know yet.",
    "application.before_reply": "Commands were executed; the clients that wait for them were not answered.",
    "signer.before_sign": "In a signer, whose guard has the failpoints of the log: it is durable; nothing is signed.",
    "signer.before_answer": "A signer has signed; its node does not have the signatures.",
}

_OF_THE_DISK = {
    "wal.before_write": "Records wait in memory; nothing of them is in the newest segment of the log.",
    "wal.after_write": "Records are in the newest segment of the log, in the page cache only.",
    "wal.before_fsync": "Records are about to be made durable.",
    "wal.after_fsync": "Records are durable; the replica does not know yet.",
    "wal.before_read": "A part of the log is about to be read.",
    "segment.before_write": "A new segment, or a copy of the newest one, is about to be written to a temporary file.",
    "segment.after_write": "A part of a new segment is in its temporary file, in the page cache only.",
    "segment.before_fsync": "A new segment is complete in its temporary file, in the page cache only.",
    "segment.after_fsync": "A new segment is durable in its temporary file.",
    "segment.before_rename": "A new segment is about to get its name, and to replace the file that has it.",
    "segment.after_rename": "A new segment has its name; a loss of power may undo this.",
    "segment.before_directory_fsync": "A segment was created or removed; this is about to be made durable.",
    "segment.after_directory_fsync": "A segment was created or removed durably; the log does not know yet.",
    "segment.before_remove": "The mark shows that a segment is not needed any more; it still exists.",
    "segment.after_remove": "A segment that is not needed any more is removed; a loss of power may undo this.",
    "mark.before_write": "A new mark is about to be written; its slot is empty, the other one holds the last mark.",
    "mark.after_write": "A new mark is in its slot, in the page cache only.",
    "mark.before_fsync": "A new mark is about to be made durable.",
    "mark.after_fsync": "A new mark is durable; the log does not know yet.",
    "mark.before_rename": "The first mark of a slot is durable in its temporary file.",
    "mark.after_rename": "The first mark of a slot has its name; a loss of power may undo this.",
    "mark.before_directory_fsync": "The name of a slot is about to be made durable.",
    "mark.after_directory_fsync": "The name of a slot is durable; the log does not know yet.",
    "mark.before_read": "A slot of the log's mark is about to be read.",
    "snapshot.before_write": "A part of a snapshot is about to be written to a temporary file.",
    "snapshot.after_write": "A part of a snapshot is in its temporary file, in the page cache only.",
    "snapshot.before_fsync": "A snapshot is complete in its temporary file, in the page cache only.",
    "snapshot.after_fsync": "A snapshot is durable in its temporary file.",
    "snapshot.before_rename": "A snapshot is about to get its name.",
    "snapshot.after_rename": "A snapshot has its name; a loss of power may undo this.",
    "snapshot.before_directory_fsync": "A snapshot was created or removed; this is about to be made durable.",
    "snapshot.after_directory_fsync": "A snapshot was created or removed durably; the replica does not know yet.",
    "snapshot.before_remove": "There are enough newer snapshots; an old one still exists.",
    "snapshot.after_remove": "An old snapshot is removed; a loss of power may undo this.",
    "snapshot.before_read": "A part of a snapshot is about to be read.",
    "database.before_write": "Changed rows of a typed state wait in memory; its database is about to commit them.",
    "database.after_write": "The database of a typed state has committed, in the page cache only.",
    "database.before_fsync": "The commits of the database are about to be made durable, for a snapshot.",
    "database.after_fsync": "The commits of the database are durable; no snapshot names them yet.",
    "database.before_remove": "A database that no snapshot names any more is about to be removed, if it exists.",
    "database.after_remove": "A database that no snapshot names any more is removed.",
    "database.before_read": "A node of the tree of rows is about to be read from the database.",
    "directory.before_make": "The folder of the log or the snapshots is about to be created, unless it exists.",
    "directory.after_make": "The folder of the log or the snapshots exists; a loss of power may undo its creation.",
    "directory.before_fsync": "The name of a folder is about to be made durable.",
    "directory.after_fsync": "The name of a folder is durable.",
    "audit.before_write": "An entry of the audit log waits in memory; the event that it records has happened.",
    "audit.after_write": "An entry of the audit log is in its file, in the page cache only.",
    "audit.before_fsync": "An entry of the audit log is about to be made durable.",
    "audit.after_fsync": "An entry of the audit log is durable.",
}

for _name, _sentence in _OF_THE_RUNTIME.items():
    register(_name, _sentence)
for _name, _sentence in _OF_THE_DISK.items():
    # Of all disk operations, only these two need space.
    register(_name, _sentence, may_be_full=_name.endswith((".before_write", ".before_make")))
