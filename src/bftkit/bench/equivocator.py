"""Control the demo's Byzantine member, and judge the evidence that the other members hold."""

from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from bftkit.admin.processes.cluster import LocalCluster, NodeProcess, node_dirs
from bftkit.client.status.evidence import Equivocation
from bftkit.testing.byzantine import process as byzantine_process

DIGITS = 12
"""The number of digits to display of a digest or signature."""


def cluster_with_equivocator(net: Path) -> LocalCluster:
    """Prepare a cluster whose last member follows the protocol until `Equivocator.start` is called."""
    *correct, last = node_dirs(net)
    return LocalCluster(net, [*map(NodeProcess, correct), NodeProcess(last, program=byzantine_process)])


class Equivocator:
    """The Byzantine member of a `cluster_with_equivocator`, and all verified evidence from that cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        *self._others, name = cluster.nodes
        self.name: str = name
        self.has_started: bool = False
        self.is_active: bool = False
        self._trigger = cluster.directory / name / byzantine_process.TRIGGER_FILE
        self._found: dict[str, Equivocation] = {}
        self._wrongly_accused: set[str] = set()

    def start(self) -> None:
        """Make the member equivocate."""
        self.has_started = self.is_active = True
        self._trigger.touch()

    def stop(self) -> None:
        """Make the member follow the protocol again."""
        self.is_active = False
        self._trigger.unlink(missing_ok=True)

    def note(self, equivocations: Iterable[Equivocation]) -> None:
        """Record the verified evidence from one status survey, which may lack some members."""
        for each in equivocations:
            if each.member != self.name or not self.has_started:
                self._wrongly_accused.add(each.member)
            first = self._found.get(each.member, each)
            self._found[each.member] = replace(first, holders=sorted({*first.holders, *each.holders}))

    @property
    def evidence(self) -> Equivocation | None:
        """The evidence against the Byzantine member, if there is any."""
        return self._found.get(self.name)

    @property
    def is_exposed(self) -> bool:
        """Whether every other member holds evidence against the Byzantine member."""
        return self.evidence is not None and set(self._others) <= set(self.evidence.holders)

    @property
    def wrongly_accused(self) -> list[str]:
        """The correct members against which there is valid evidence, which is a safety violation."""
        return sorted(self._wrongly_accused)

    def missing(self) -> list[str]:
        """List what the demo failed to show about equivocation."""
        if not self.has_started:
            return ["no member equivocated"]
        return [] if self.evidence else [f"no member holds evidence against {self.name}"]


def evidence_lines(evidence: Equivocation) -> list[str]:
    """Describe who holds evidence, and the two conflicting statements."""
    slot = f"{evidence.kind.upper()} in view {evidence.view:,}"
    slot += f" at position {evidence.position:,}" if evidence.position else ""
    return [
        f"# {evidence.member} caught: signed evidence from {', '.join(evidence.holders)}",
        f"    {evidence.member} signed {slot} twice:",
        *(
            f"    for block {content[:DIGITS]}… · signature {signature[:DIGITS]}… verified"
            for content, signature in zip(evidence.contents, evidence.signatures, strict=True)
        ),
    ]
