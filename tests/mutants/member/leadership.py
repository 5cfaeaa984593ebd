"""What a member says about its leader and its readiness, broken on purpose."""

from typing import Any

from tests.mutants.runner import GroupTest, Mutant
from tests.replication.member import test_leadership as members


def _any_ping_answers(original: Any) -> Any:
    def method(self: Any, event: Any) -> None:
        original(self, event)
        self.unanswered.pop(f"n{event.sender}", None)

    return method


def _led_without_quorum(original: Any) -> Any:
    def method(self: Any) -> None:
        original(self)
        self.is_led |= self._own.backs is not None

    return method


def _hanging_disks() -> None:
    members.test_no_member_is_ready_while_too_many_disks_hang_although_all_answer_pings("pbft")


def _only_outward_loss() -> None:
    test = members.test_an_idle_leader_whose_messages_are_lost_names_no_leader_and_another_one_takes_over
    test("pbft", {"inward": False})


MUTANTS = (
    Mutant(
        "leadership: a minority names the leader",
        "A member names only a leader that a quorum backs.",
        "bftkit.replication.member.leadership:_backed_by",
        lambda original: lambda needed, backed: original(needed - 1, backed),
        (GroupTest(members.test_the_word_of_a_byzantine_leader_is_not_enough),),
    ),
    Mutant(
        "leadership: hearing a member counts as being heard",
        "Only the answer to its own ping shows a member that its messages arrive.",
        "bftkit.replication.member.leadership:Leadership.on_ping",
        _any_ping_answers,
        (GroupTest(_only_outward_loss),),
    ),
    Mutant(
        "leadership: members that cast no votes count for readiness",
        "A member is ready only while a quorum takes part.",
        "bftkit.replication.member.leadership:Leadership.update",
        _led_without_quorum,
        (GroupTest(_hanging_disks),),
    ),
)
