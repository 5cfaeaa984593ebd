"""An application on tables for simulated runs: its trees grow and shrink, rows come in pieces, and commands fail."""

from dataclasses import dataclass, field
from random import Random

from bftkit import Rejected, Replicated, Table, command, query
from bftkit.apps.replicated import encode_call, sample_command
from bftkit.apps.replicated.state.nodes import PIECE_BYTES


@dataclass
class Entry:
    text: str
    visits: int = 0
    tags: list[int] = field(default_factory=list)


class Registry(Replicated):
    entries: Table[tuple[int, int], Entry]
    files: Table[str, bytes]
    visits: int = 0

    @command
    def fill(self, shelf: int, count: int) -> int:
        for number in range(count):
            self.entries[shelf, number] = Entry("x" * 20 * number)
        return len(self.entries)

    @command
    def visit(self, shelf: int, limit: int) -> list[tuple[int, int]]:
        self.visits += 1
        found = list(self.entries.items(start=(shelf,), limit=limit))
        for _, entry in found:
            entry.visits += 1
        return [key for key, _ in found]

    @command
    def empty(self, shelf: int, fails: bool) -> int:
        if not shelf:
            self.entries.clear()
        for key in self.entries.keys(prefix=(shelf,), reverse=True):
            del self.entries[key]
        if fails:
            self.entries[shelf, 99] = Entry("never")
            raise Rejected("on purpose")
        return len(self.entries)

    @command
    def write(self, name: str, size: int) -> int:
        before = len(self.files.get(name, b""))
        self.files[name] = bytes(size)
        return before

    @query
    def last(self) -> list[tuple[tuple[int, int], Entry]]:
        return list(self.entries.items(reverse=True, limit=2))

    @sample_command
    @staticmethod
    def any_command(random: Random) -> bytes:
        shelf, kind = random.randrange(3), random.random()
        if kind < 0.35:
            return encode_call(Registry.fill, shelf, random.randrange(20))
        if kind < 0.7:
            return encode_call(Registry.visit, shelf, random.randrange(8))
        if kind < 0.9:
            return encode_call(Registry.empty, shelf, random.random() < 0.5)
        return encode_call(Registry.write, "file", PIECE_BYTES + 5 if kind < 0.91 else random.randrange(50))
