"""The transactions for one call of `propose`. A validator without a mempool has none."""

from dataclasses import dataclass, field
from enum import Enum, auto

from bftkit.chain.protocol.mempool.entry import Entry


class Kind(Enum):
    """What a selection consists of."""

    BEST = auto()
    """The highest priorities."""
    MIXED = auto()
    """The front of the rotation, and then the highest priorities."""
    ROTATION = auto()
    """Only the front of the rotation."""
    NOTHING = auto()
    """No transaction, so the block has only the application's own work."""
    CONTROL = auto()
    """No transaction, to learn whether `propose` fails even so. The payload is discarded."""


@dataclass(slots=True)
class Selection:
    """The transactions for one call of `propose`, and then its outcome."""

    kind: Kind = Kind.NOTHING
    entries: list[Entry] = field(default_factory=list)
    front: list[Entry] = field(default_factory=list)
    """The first entries, as far as they come from the rotation."""
    contents: set[bytes] | None = None
    """The transactions in the payload, or None if there is no usable payload."""
    taken: list[Entry] = field(default_factory=list)
    """The entries that are among the contents."""
    problem: str = ""
    """Why the call has failed, or `validate` has refused its payload."""

    @property
    def has_refusals(self) -> bool:
        """Whether an entry has left the pool since it was selected, as those do that `propose` refuses by name."""
        return not all(each.data for each in self.entries)

    def omitted(self) -> list[Entry]:
        """Return the entries that `propose` has neither taken nor refused by name."""
        contents = self.contents or ()
        return [each for each in self.entries if each.data and each.data not in contents]

    def leave_out(self, stale: list[Entry]) -> None:
        """Remove the entries whose recheck has had no time, and the later ones of their senders."""
        first = {each.queue: each.position for each in reversed(stale)}

        def is_kept(entry: Entry) -> bool:
            return entry.queue not in first or entry.position < first[entry.queue]

        self.entries = list(filter(is_kept, self.entries))
        self.front = list(filter(is_kept, self.front))

    def note_contents(self, contents: set[bytes] | None) -> None:
        """Take the transactions in the payload, or None if `propose` has returned none."""
        self.contents = contents
        self.taken = [each for each in self.entries if contents and each.data and each.data in contents]

    def note_problem(self, problem: str) -> None:
        """Take the reason why the call has failed, or `validate` has refused its payload."""
        self.note_contents(None)
        self.problem = problem
