"""Read audit logs, verify their hash chains, and compare them with anchors and with each other.

The chain shows that a line was changed, removed or moved. An attacker who can write to the disk can also cut off the
end of a log, or replace it with a consistent forgery. Only an anchor that was kept elsewhere reveals that.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from bftkit.errors import ConfigurationError
from bftkit.ops.audit.entry import START, Anchor, AuditEntry, BrokenLine, decode_line
from bftkit.ops.audit.file import first_sequence

Blocks = dict[tuple[str, str], tuple[str, str]]
"""For a genesis and a block or a swap, what a log says about it, and the log that has said so first."""


class AuditVerdict(msgspec.Struct, kw_only=True):
    """The result of verifying one audit log."""

    log: str
    """The path of the log."""
    problem: str | None = None
    """The first problem, or None if the log is valid."""
    file: str | None = None
    """The file with the first invalid line."""
    line: int | None = None
    """The number of that line in its file, starting at 1."""
    entries: int = 0
    """The number of valid entries before any invalid line."""
    first: int | None = None
    """The number of the first entry, which is above 1 if older files are gone."""
    anchor: str | None = None
    """The anchor of the last valid entry."""
    unfinished_bytes: int = 0
    """The length of an incomplete last line, which is being written or was torn by a crash."""
    lacks_start: bool = False
    """Whether the only problem is that old files are missing which the node has not removed."""


def log_files(directory: Path) -> list[Path]:
    """Return the files of the audit log in a directory, oldest first, or raise ConfigurationError."""
    try:
        return sorted(file for file in directory.iterdir() if first_sequence(file.name) is not None)
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise ConfigurationError(f"cannot read {directory}: {error.strerror}") from error


def read_files(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each file of an audit log, oldest first, also while its node is writing.

    Raises:
        ConfigurationError: A file cannot be read.
    """
    names = log_files(directory)
    while names:
        file = names.pop(0)
        if not names:  # list first, and then read: a file is complete once its successor exists
            names = [each for each in log_files(directory) if each > file]
        try:
            with suppress(FileNotFoundError):  # the node has just removed its oldest file
                if file.exists() and not file.is_file():
                    raise ConfigurationError(f"{file} is not a regular file")
                yield file.name, file.read_bytes()
        except OSError as error:
            raise ConfigurationError(f"cannot read {file}: {error.strerror}") from error


def read_entries(directory: Path) -> Iterator[AuditEntry | None]:
    """Yield the entries of an audit log, and None for each invalid line, or raise ConfigurationError."""
    for _, data in read_files(directory):
        for line in data.split(b"\n")[:-1]:
            try:
                yield decode_line(line)[0]
            except BrokenLine:
                yield None


def verify_log(
    log: str, files: Iterable[tuple[str, bytes]], anchors: Collection[Anchor] = (), blocks: Blocks | None = None
) -> AuditVerdict:
    """Verify an audit log up to its first invalid line.

    Args:
        log: The path for the verdict.
        files: The name and the content of each file, oldest first.
        anchors: Entries that the log must contain.
        blocks: What the logs of other nodes say about the blocks. This log's positions are added.

    Returns:
        The verdict.
    """
    verdict, blocks = AuditVerdict(log=log), {} if blocks is None else blocks
    noted = {anchor.sequence for anchor in anchors}
    start = head = None
    explained = {str(START)}
    """The entries after which the log may start."""
    found = set[Anchor]()
    try:
        for name, data in files:
            if verdict.unfinished_bytes:
                raise BrokenLine("the file is cut off, and is not the newest", is_entry=False)
            *lines, rest = data.split(b"\n")
            verdict.file, verdict.line = name, 1
            if not lines:
                raise BrokenLine("the file has no entry", is_entry=False)
            for line in lines:
                entry, head = decode_line(line, head)
                _compare(entry, log, blocks)
                if verdict.line == 1 and entry.sequence != first_sequence(name):
                    raise BrokenLine(f"the file was renamed: it starts with entry {entry.sequence}", is_entry=True)
                if start is None:
                    start, verdict.first = Anchor(entry.sequence - 1, entry.previous), entry.sequence
                    explained |= {str(start)} if entry.action == "audit.damaged" else set()
                if entry.action == "audit.shortened":
                    explained.add(str(entry.details.get("anchor")))
                if head.sequence in noted:
                    found.add(head)
                verdict.entries, verdict.line, verdict.anchor = verdict.entries + 1, verdict.line + 1, str(head)
            verdict.unfinished_bytes = len(rest)
    except BrokenLine as broken:
        verdict.problem = str(broken)
        return verdict
    verdict.file = verdict.line = None
    if start is None or head is None:
        verdict.problem = "the log has no entry"
    elif missing := sorted(set(anchors) - found):
        verdict.problem = _anchor_problem(missing[0].sequence, start.sequence, head.sequence)
    elif str(start) not in explained:
        verdict.problem = f"the entries before {verdict.first} are missing, and the node has not removed them"
        verdict.lacks_start = True
    return verdict


def _compare(entry: AuditEntry, log: str, blocks: Blocks) -> None:
    position, details = entry.position, entry.details
    claims = {f"block {position.height}": position.block_hash} if position.block_hash else {}
    if entry.action == "engine.swapped" and "previous_swap_height" in details:
        swap = f"to {details.get('engine')} from height {details.get('first_height')}"
        claims[f"the first swap after block {details['previous_swap_height']}"] = swap
    for subject, claim in claims.items():
        known, source = blocks.setdefault((position.genesis, subject), (claim, log))
        if known != claim:
            raise BrokenLine(f"{subject:.80} is {claim:.80} here, and {known:.80} in {source}", is_entry=True)


def _anchor_problem(noted: int, start: int, last: int) -> str:
    if noted > last:
        return f"the log was truncated: it ends with entry {last}, and the anchor is entry {noted}"
    if noted <= start:
        return (
            f"the anchor is entry {noted}, and the log starts with {start + 1}: add the older files from your archive"
        )
    return f"the log was rewritten, or the anchor is another node's: entry {noted} has another digest"
