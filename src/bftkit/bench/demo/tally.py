"""The demo's replicated class, in two versions."""

from bftkit.apps.replicated import Replicated, Table, command, on_evidence, query


class Tally(Replicated, name="tally"):
    """Counts the calls of each caller, so a lost call makes a count too low, and a repeated call too high."""

    counts: Table[int, int]

    @command
    def add(self, caller: int) -> int:
        """Count a call, and return the caller's count."""
        self.counts[caller] = self.counts.get(caller, 0) + 1
        return self.counts[caller]

    @query
    def totals(self) -> dict[int, int]:
        """Return all counts."""
        return dict(self.counts.items())


class TallyV2(Tally, name="tally", version=2, previous=Tally):
    """Also lists the validators against which a block has evidence."""

    convictions: Table[bytes, int]

    @on_evidence
    def convict(self, validator: bytes) -> None:
        """Count a proof that a validator has signed two results for one height."""
        self.convictions[validator] = self.convictions.get(validator, 0) + 1

    @query
    def convicted(self) -> list[bytes]:
        """Return the keys of the convicted validators."""
        return list(self.convictions)
