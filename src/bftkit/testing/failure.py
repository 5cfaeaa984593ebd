"""The report of a broken promise, which the conformance kit, Twins and the chain's campaigns share."""

import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bftkit.testing.campaign.chart import write_chart
from bftkit.testing.simulator.journal import Journal, JournalEntry

BEGIN_OF_TRACE = "----"
"""The line between a scenario and its trace."""

_LONGEST_PROBLEM = 2_000
_LONG_BYTES = re.compile(r"""b(['"])((?:\\x..|\\[^x]|(?!\1)[^\\]){4})(?:\\.|(?!\1)[^\\]){12,}\1""")

_MERGED_LINES = 8
"""Number of preceding trace lines into which a simultaneous, equal event may be merged."""
_TRACE_LINES = 100
"""Number of trailing trace lines to include in a report."""


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """A broken promise, with everything needed to reproduce it. `str` formats the report."""

    engine: str
    property: str
    """The name of the test: a property of the conformance kit, or "twins"."""
    promise: str
    members: int
    seed: int | None
    """The seed of the run, or None if the run has no random choices."""
    problem: str
    """The violation, which begins with the broken rule."""
    scenario: str
    """The smallest failing case found, followed by the end of its trace, or empty if the test has neither."""
    again: tuple[str, ...]
    """Shell commands or Python calls, each of which reproduces the failure."""
    events: tuple[JournalEntry, ...] = ()
    """The events of the smallest case, for `write_chart`."""

    def __str__(self) -> str:
        seed = "" if self.seed is None else f", seed {self.seed}"
        problem = _LONG_BYTES.sub(r"b\1\2..\1", self.problem)[:_LONGEST_PROBLEM]
        parts = [
            f"{self.engine} breaks the promise {self.property!r} with {self.members} members{seed}.",
            f"Promise: {self.promise}",
            f"Problem: {problem}",
        ]
        if self.scenario:
            parts.append(f"The smallest scenario found:\n\n{self.scenario}")
        return "\n".join([*parts, *(f"Repeat it with: {way}" for way in self.again)])

    def with_case(
        self, problem: str, lines: Sequence[str], trace: Sequence[str], events: Sequence[JournalEntry]
    ) -> Failure:
        """Add the smallest case to a report.

        Args:
            problem: The violation of that case.
            lines: The case as text.
            trace: Its trace, whose lines begin with a time and a member.
            events: Its events.

        Returns:
            The complete report.
        """
        rows = condensed(trace)
        shown = rows if len(rows) <= _TRACE_LINES else ["  ...", *rows[-_TRACE_LINES:]]
        scenario = "\n".join([*lines, BEGIN_OF_TRACE, *shown, ""]) if lines else ""
        return msgspec.structs.replace(self, problem=problem, scenario=scenario, events=tuple(events))

    def write_chart(self, path: str | Path) -> None:
        """Write the message sequence chart of the smallest case to an HTML file.

        Args:
            path: The output file.

        Raises:
            OSError: The file cannot be written.
        """
        journal = Journal()
        journal.entries += self.events
        write_chart(path, journal, title=f"{self.engine}, {self.property}", violation=self.problem)


def condensed(trace: Sequence[str]) -> list[str]:
    """Shorten a long trace: omit timers, accusations and retransmissions, and merge equal events."""
    if len(trace) <= _TRACE_LINES // 2:
        return list(trace)
    rows: list[tuple[int, list[str], str]] = []
    sent: set[tuple[str, str]] = set()
    for line in trace:
        time, member, event = line.split(maxsplit=2)
        message, arrow, _ = event.partition(" -> ")
        if event.startswith(("timer ", "accuses ")) or (arrow and (member, message) in sent):
            continue
        sent.add((member, message))
        same = [row for row in rows[-_MERGED_LINES:] if row[2] == event and row[0] == int(time)]
        if not same:
            rows.append((int(time), [member], event))
        elif member not in same[0][1]:
            same[0][1].append(member)
    return [f"{time:5} {','.join(members)} {event}" for time, members, event in rows]
