"""What protects the callers of a member that has missed the end of Raft (decision 0053), broken on purpose."""

from inspect import iscoroutinefunction
from typing import Any
from unittest.mock import patch

from bftkit.replica.replica import Replica
from tests.client import test_outdated_members as clients
from tests.member import test_missed_end as members
from tests.mutants.runner import GroupTest, Mutant, doing_nothing
from tests.node import test_partial_connectivity as nodes


def _without_doubt(original: Any) -> Any:
    """Make a method during which no replica doubts its state."""

    def method(*arguments: Any) -> Any:
        with patch.object(Replica, "doubt", return_value=""):
            return original(*arguments)

    async def coroutine(*arguments: Any, **options: Any) -> Any:
        with patch.object(Replica, "doubt", return_value=""):
            return await original(*arguments, **options)

    return coroutine if iscoroutinefunction(original) else method


def _keeping_confirmations(original: Any) -> Any:
    def method(self: Any, peer: int) -> None:
        heard = list(self._heard)
        original(self, peer)
        self._heard = heard

    return method


MUTANTS = (
    Mutant(
        "trust: replies leave without a majority",
        "A member holds its replies until a majority has confirmed its crash-tolerant epoch.",
        "bftkit.member.requests:Requests.answer",
        _without_doubt,
        (GroupTest(members.test_a_liar_that_comes_first_has_its_commits_executed_but_never_answered),),
    ),
    Mutant(
        "trust: a member of a later epoch confirms this one",
        "Only members that have not left the epoch confirm it.",
        "bftkit.replica.sync.peers:Peers.note_epoch",
        lambda original: lambda self, peer, epoch: original(self, peer, 0),
        (GroupTest(members.test_a_liar_that_comes_first_has_its_commits_executed_but_never_answered),),
    ),
    Mutant(
        "trust: false commits are answered in the next epoch",
        "A member that has skipped to a certified state gives no answer from the state before.",
        "bftkit.replica.replica:Replica.doubt",
        lambda original: lambda self: "" if self.commits.lacks_state else original(self),
        (GroupTest(members.test_a_liar_that_comes_first_has_its_commits_executed_but_never_answered),),
    ),
    Mutant(
        "trust: a confirmation outlasts its connection",
        "A member confirms the epoch only while it is connected.",
        "bftkit.replica.sync.peers:Peers.on_peer_down",
        _keeping_confirmations,
        (GroupTest(members.test_a_member_confirms_the_epoch_only_on_its_present_connection),),
    ),
    Mutant(
        "trust: a confirmation counts for the next connection",
        "A member confirms the epoch on each connection anew.",
        "bftkit.replica.sync.peers:Peers.on_peer_up",
        _keeping_confirmations,
        (GroupTest(members.test_a_member_confirms_the_epoch_only_on_its_present_connection),),
    ),
    Mutant(
        "trust: held replies outlast their state",
        "A member drops its held replies when it installs a snapshot.",
        "bftkit.member.requests:Requests.drop_held",
        doing_nothing,
        (GroupTest(members.test_held_replies_are_dropped_with_the_state_that_they_come_from),),
    ),
    Mutant(
        "trust: held replies never leave",
        "A member sends its held replies once a majority has confirmed the epoch.",
        "bftkit.member.requests:Requests.release_held",
        doing_nothing,
        (GroupTest(members.test_held_replies_leave_as_soon_as_a_majority_confirms_the_epoch),),
    ),
    Mutant(
        "trust: a state in doubt refuses a request for good",
        "A member in doubt does not say that a session belongs to another client.",
        "bftkit.member.requests:ClientRequests._envelope_problem",
        _without_doubt,
        (GroupTest(members.test_no_request_is_refused_for_good_because_of_a_session_in_doubt),),
    ),
    Mutant(
        "trust: a member in doubt attracts clients",
        "A member that holds its replies announces that it is not available.",
        "bftkit.member.health:Health.check",
        _without_doubt,
        (GroupTest(members.test_clients_are_sent_elsewhere_although_enough_members_are_connected),),
    ),
    Mutant(
        "trust: a state in doubt is read",
        "A linearizable read waits until a majority has confirmed the epoch.",
        "bftkit.replica.replica:Replica.readable_position",
        _without_doubt,
        (GroupTest(members.test_a_read_waits_for_the_majority),),
    ),
    Mutant(
        "trust: a client reads a state in doubt",
        "A member in doubt answers no stale read of a client.",
        "bftkit.node.frontend.admin_handler:AdminHandler.read",
        _without_doubt,
        (GroupTest(nodes.test_nor_a_stale_read_of_a_client),),
    ),
    Mutant(
        "trust: the program reads a state in doubt",
        "A member in doubt answers no stale read of its own program.",
        "bftkit.node.frontend.local_client:LocalClient.query",
        _without_doubt,
        (GroupTest(nodes.test_a_follower_that_reaches_only_its_leader_answers_no_read_of_its_program),),
    ),
    Mutant(
        "trust: a client counts members that have missed the end",
        "A client counts no reply of a member that may still be in a crash-tolerant epoch that has ended.",
        "bftkit.client.epoch_tracker:_end_of_trust",
        lambda original: lambda epochs: 0,
        (GroupTest(clients.test_the_replies_of_a_member_count_once_it_has_left_the_crash_tolerant_epoch, (False,)),),
    ),
    Mutant(
        "trust: a client counts their stale reads",
        "A client counts no stale read of such a member either.",
        "bftkit.client.admin_queries:AdminQueries.__init__",
        lambda original: (
            lambda self, quorum, names, unavailable=None, outdated=(), *more: original(
                self, quorum, names, unavailable, (), *more
            )
        ),
        (GroupTest(clients.test_its_stale_reads_do_not_count_either),),
    ),
)
"""All of them."""
