"""An epoch without commits: members wait together, pause voting, and resume."""

from __future__ import annotations

from random import Random

from bftkit.replication.replica.epochs.stall_detector import STALL_VALID_FOR, StallDetector
from bftkit.replication.replica.messages import NoProgress, StallPhase

PERIOD_MS = 100
TIMEOUT_MS = 400
ENOUGH = 3


class Group:
    """The live members of a group of four, each with a timer of its own."""

    def __init__(self, live: int, seed: int = 0) -> None:
        self.random, self.now = Random(seed), 0
        self.stalls = [StallDetector(4, PERIOD_MS) for _ in range(live)]
        self.signed, self.voted = set[int](), set[int]()
        self.in_flight: list[tuple[int, int, int, NoProgress]] = []

    def run(self, periods: int, *, late: float = 0.0, voting: float = 0.0) -> None:
        """Delay a fraction of the messages, and let running engines vote with some probability."""
        for own, stall in periods * list(enumerate(self.stalls)):
            self.now += PERIOD_MS // len(self.stalls)
            if own not in self.signed | self.voted:
                if stall.update(self.now, ENOUGH, ENOUGH, TIMEOUT_MS):
                    self.signed.add(own)
                elif not stall.voting_paused and self.signed and self.random.random() < voting:
                    self.voted.add(own)
            for to in () if own in self.voted else range(len(self.stalls)):
                self.send(own, to, stall.report, late)
            while self.in_flight and self.in_flight[0][0] <= self.now:
                _, sender, to, message = self.in_flight.pop(0)
                if answer := self.stalls[to].on_no_progress(sender, self.now, message, has_signed=to in self.signed):
                    self.send(to, sender, answer, late)

    def send(self, sender: int, to: int, message: NoProgress, late: float) -> None:
        is_late = sender != to and self.random.random() < late
        self.in_flight.append((self.now + is_late * self.random.randrange(30 * PERIOD_MS), sender, to, message))
        self.in_flight.sort(key=lambda each: each[0])


def test_members_sign_after_they_have_waited_and_paused():
    group = Group(ENOUGH)
    group.run(TIMEOUT_MS // PERIOD_MS)
    assert not any(stall.voting_paused for stall in group.stalls)
    group.run(6)
    assert len(group.signed) == ENOUGH


def test_too_few_stalled_members_are_no_reason_to_pause():
    group = Group(ENOUGH - 1)
    group.run(20)
    assert not any(stall.voting_paused for stall in group.stalls)


def test_a_report_of_no_progress_expires():
    group = Group(ENOUGH)
    group.run(3)
    group.stalls[0].update(group.now + STALL_VALID_FOR * PERIOD_MS, ENOUGH, ENOUGH, TIMEOUT_MS)
    assert not group.stalls[0].voting_paused


def test_a_member_that_paused_alone_resumes():
    group = Group(ENOUGH)
    group.voted = {1, 2}
    group.stalls[0].begin(StallPhase.PAUSED, 0)
    group.run(12)
    assert (group.signed, group.stalls[0].voting_paused) == (set(), False)


def test_members_that_pause_at_different_times_come_to_pause_together():
    for seed in range(50):
        group = Group(ENOUGH, seed)
        group.run(group.random.randrange(40), late=0.8)
        group.run(90)
        assert len(group.signed) == ENOUGH, seed


def test_no_delay_leaves_both_the_signers_and_the_voters_without_a_quorum():
    for seed in range(60):
        group = Group(4, seed)
        group.run(50, late=0.8, voting=0.7)
        assert min(len(group.signed), len(group.voted)) <= 4 - ENOUGH, seed
