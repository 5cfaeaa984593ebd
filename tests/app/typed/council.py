"""An application that governs its group."""

from random import Random

from bftkit import (
    ChangeOutcome,
    EngineChoice,
    Evidence,
    Member,
    Rejected,
    Replicated,
    change_engine,
    change_members,
    command,
    encode_call,
    genesis,
    members,
    on_change,
    on_evidence,
    query,
    sample_command,
)


class Council(Replicated):
    founders: int = 0
    outcomes: tuple[str, ...] = ()
    accused: tuple[tuple[str, int], ...] = ()
    counted: int = 0

    @genesis
    def start(self) -> None:
        self.founders = len(members())

    @command
    def change(self, add: list[Member], remove: list[str], lasts: int = 1_000, refuse: bool = False) -> None:
        change_members(add=add, remove=remove, lasts=lasts)
        if refuse:
            raise Rejected("refused")

    @command
    def share(self, shares: dict[str, int]) -> None:
        change_members(leader_shares=shares)

    @command
    def swap(self, engine: EngineChoice, allow_downgrade: bool = False) -> None:
        change_engine(engine, allow_downgrade=allow_downgrade)

    @command
    def count(self) -> None:
        self.counted += 1

    @on_change
    def note(self, outcome: ChangeOutcome) -> None:
        self.outcomes += (outcome.problem or f"done with {len(members())}",)

    @on_evidence
    def record(self, evidence: Evidence) -> None:
        self.accused += ((evidence.member, evidence.epoch),)

    @on_evidence
    def remove(self, evidence: Evidence) -> None:
        change_members(remove=[evidence.member])

    @query
    def names(self) -> list[str]:
        return [member.name for member in members()]

    @query
    def history(self) -> tuple[list[str], list[tuple[str, int]]]:
        return list(self.outcomes), list(self.accused)

    @query
    def meddle(self) -> None:
        change_members(remove=["n4"])

    @sample_command
    @staticmethod
    def sample(random: Random) -> bytes:
        return encode_call(Council.count)
