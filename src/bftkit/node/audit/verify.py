"""Verify each audit log's hash chain, and cross-check the logs against each other and the epoch chain.

The hash chain shows that a line was changed, removed or moved. An attacker who can write to the disk can replace the
whole log with a self-consistent forgery. However, each entry holds digests of the replicated log and of the epoch,
which the logs of the other members hold too.
"""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from bftkit.core.epoch import Genesis
from bftkit.node.audit.entry import Anchor, AuditAction, AuditChain, AuditEntry, BrokenLine, anchors_problem
from bftkit.node.audit.events import accusation_problem, batch_problem, start_anchor
from bftkit.protocol.reconfig.epoch_chain import EpochTransition

CHAIN = "the chain of epochs"
_ACCUSATIONS = AuditAction.MEMBER_ACCUSED, AuditAction.BATCH_INVALID


class LogVerdict(msgspec.Struct, kw_only=True):
    """The result of verifying one audit log."""

    log: str
    """Path of the log."""
    ok: bool = True
    problem: str | None = None
    """A description of the first problem found, or None if the log is valid."""
    file: str | None = None
    """The file with the first invalid line."""
    line: int | None = None
    """Line number of the first invalid line, starting at 1."""
    node: str | None = None
    """Name of the node that wrote the log."""
    entries: int = 0
    """Number of valid entries."""
    first: int | None = None
    """Sequence number of the first entry, which is greater than 1 if older files were removed."""
    digest: str | None = None
    """Digest of the last valid entry."""
    unfinished_bytes: int = 0
    """Length of a torn final line left by a crash.

    The node replaces the line at its next start.
    """


class History:
    """A group's history, assembled from a verified epoch chain and the audit logs read so far."""

    def __init__(self) -> None:
        self._anchors: dict[tuple[str, int], tuple[Anchor, str]] = {}
        """The first anchor seen for each epoch and each height, with its source."""
        self._chain: list[Genesis] = []

    def add_chain(self, first: Genesis, links: Sequence[EpochTransition]) -> None:
        """Add a chain of epochs whose signatures were verified."""
        self._chain = [first, *(link.genesis() for link in links)]
        for genesis in self._chain:
            self._note(start_anchor(genesis), CHAIN)

    def problem(self, entry: AuditEntry, log: str) -> str | None:
        """Check an audit entry against the known history.

        If the entry's anchor agrees with earlier anchors, the anchor is added to the history.

        Returns:
            A description of the conflict, or None if there is no conflict.
        """
        anchor = entry.anchor
        for place in _places(anchor):
            # Without a known anchor the entry is compared with itself, which yields no problem.
            known, source = self._anchors.get(place, (anchor, log))
            problem = anchors_problem(known, anchor)
            if problem is not None:
                return f"{problem}: the first according to {source}"
        self._note(anchor, log)
        if anchor.epoch >= len(self._chain):
            unknown = (
                f"cannot verify the accusation without the keys of epoch {anchor.epoch}: pass --cluster or --chain"
            )
            return unknown if entry.action in _ACCUSATIONS else None
        return self._range_problem(anchor) or self._evidence_problem(entry)

    def _note(self, anchor: Anchor, source: str) -> None:
        for place in _places(anchor):
            self._anchors.setdefault(place, (anchor, source))

    def _range_problem(self, anchor: Anchor) -> str | None:
        """Describe how an anchor's height falls outside its epoch, or return None if the height is in range."""
        begins = [genesis.start.height for genesis in self._chain[anchor.epoch : anchor.epoch + 2]]
        if anchor.height < begins[0]:
            return f"epoch {anchor.epoch} began after height {begins[0]}, and not before height {anchor.height}"
        if anchor.height > begins[-1] and len(begins) > 1:
            return f"epoch {anchor.epoch} ended with height {begins[-1]}, and did not reach height {anchor.height}"
        return None

    def _evidence_problem(self, entry: AuditEntry) -> str | None:
        if entry.action not in _ACCUSATIONS:
            return None
        if len(entry.actors) != 1:
            return "the evidence names no member"
        if entry.action is AuditAction.BATCH_INVALID:
            return batch_problem(self._chain, entry.actors[0], entry.details)
        problem = accusation_problem(self._chain[entry.anchor.epoch], entry.actors[0], entry.details)
        return None if problem is None else f"the evidence of equivocation is not valid: {problem}"


def _places(anchor: Anchor) -> tuple[tuple[str, int], ...]:
    epoch = ("epoch", anchor.epoch)
    # Without the digest of the log, an anchor says nothing about the log at its height.
    return (epoch, ("height", anchor.height)) if anchor.log_root else (epoch,)


def verify_log(log: str, files: Iterable[tuple[str, bytes]], history: History, noted: set[str]) -> LogVerdict:
    """Verify an audit log, stopping at the first invalid line.

    Args:
        log: The path to show in the verdict.
        files: The name and content of each file, oldest first.
        history: The history to check the entries against.
        noted: Digests that the user saved earlier. Digests found in the log are removed from the set, so any that
            remain after all logs are verified belong to deleted lines.
    """
    verdict, chain = LogVerdict(log=log), AuditChain()
    for file, number, line, is_whole in _lines(files):
        if verdict.unfinished_bytes:
            # Only the newest file may end with a torn line: the node replaces it there.
            verdict.problem = "the file is truncated"
            break
        verdict.file, verdict.line = file, number
        if not is_whole:
            verdict.unfinished_bytes = len(line)
            continue
        verdict.problem = _line_problem(chain, line, history, log)
        if verdict.problem is not None:
            break
        verdict.entries += 1
        if chain.last is not None:
            verdict.node, verdict.digest = chain.last.entry.node, chain.last.digest
            verdict.first = verdict.first or chain.last.entry.sequence
            noted.discard(chain.last.digest)
    verdict.ok = verdict.problem is None
    if verdict.ok:
        verdict.file = verdict.line = None
    return verdict


def _lines(files: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, int, bytes, bool]]:
    """Yield `(file, line_number, line, ends_with_newline)` for each line in the given files."""
    for file, data in files:
        *lines, rest = data.split(b"\n")
        for number, line in enumerate(lines, 1):
            yield file, number, line, True
        if rest:
            yield file, len(lines) + 1, rest, False


def _line_problem(chain: AuditChain, line: bytes, history: History, log: str) -> str | None:
    try:
        return history.problem(chain.take(line), log)
    except BrokenLine as broken:
        return str(broken)
