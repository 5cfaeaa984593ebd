"""The class that the processes run, in two versions."""

from dataclasses import dataclass

from bftkit import Replicated, Table, command, emit, query
from bftkit.apps.replicated import migration

PAGE = 1_000


@dataclass
class Written:
    place: int
    text: str


class Journal(Replicated, events=[Written]):
    """Has a register for each key, and lists all writes in their order."""

    registers: Table[int, str]
    entries: Table[int, str]
    written: int = 0
    kept: int = 0

    @command
    def keep(self, entries: int) -> None:
        """From now on, delete an entry when so many later ones exist."""
        self.kept = entries

    @command
    def swap(self, key: int, text: str) -> tuple[int, str]:
        """Write a register, and return the write's place in the journal and the previous text."""
        place, previous = self.written, self.registers.get(key, "")
        self.registers[key] = self.entries[place] = text
        self.written += 1
        if self.kept:
            self.entries.pop(place - self.kept, None)
        emit(Written(place, text))
        return place, previous

    @command
    def carry(self, freight: str) -> int:
        """Only take room in a block."""
        return len(freight)

    @command(open_to_all=True)
    def swap_as_guest(self, key: int, text: str) -> tuple[int, str]:
        return self.swap(key, text)

    @swap_as_guest.check
    def admit_every_guest(self, key: int, text: str) -> None:
        pass

    @query
    def read(self, key: int) -> str:
        return self.registers.get(key, "")

    @query
    def length(self) -> int:
        return self.written

    @query
    def page(self, first: int) -> list[str]:
        return [self.entries[place] for place in range(first, min(first + PAGE, self.written))]

    @query
    def scan(self, rows: int) -> int:
        """Read so many of the first 100 entries in a cycle, and compute a little with each."""
        return sum(sum(map(ord, self.entries.get(number % 100, ""))) for number in range(rows))


class Upgraded(Journal, name="Journal", version=2, previous=Journal):
    migrations: int = 0

    @migration
    def count_migration(self) -> None:
        self.migrations += 1

    @query
    def migrated(self) -> int:
        return self.migrations
