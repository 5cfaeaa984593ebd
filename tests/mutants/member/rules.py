"""The rules of a member around its replica, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.outputs import ReadIndexReady
from bftkit.replication.member.effects import PausePeer
from bftkit.testing.faults.profile import Profile
from tests.mutants.library.schedules import BUSY, POWER_CUTS, READING
from tests.mutants.runner import GroupTest, Mutant, Schedules, doing_nothing, fails, rewriting
from tests.plugins.hotstuff import test_members_away as test_rounds_skipped
from tests.plugins.pbft import test_members_away
from tests.replication.member import test_handover, test_ingress, test_reads, test_requests
from tests.testing.sim import test_node

FULL_DISKS = Profile(full_disks=3, duration_ms=1_000, think_ms=50)


def _never_resuming(original: Any) -> Any:
    def take(self: Any) -> None:
        original(self)
        effects = self._context.effects
        effects[:] = [one for one in effects if type(one) is not PausePeer or one.is_paused]

    return take


def _without_another_attempt(original: Any) -> Any:
    def synced(self: Any, index: int | None) -> Any:
        released = original(self, index)
        self._context.timers.cancel(self._want_sync)
        return released

    return synced


def _durable_with_all_appended(original: Any) -> Any:
    return lambda self, index: original(self, index and self._appended)


def _keeping_timers(original: Any) -> Any:
    def enter_epoch(self: Any, output: Any) -> None:
        timers = self.context.timers
        deadlines = dict(timers._live)
        original(self, output)
        for timer, (deadline_ms, _) in deadlines.items():
            timers.set(timer, deadline_ms)

    return enter_epoch


def _dropping_early_frames(original: Any) -> Any:
    def enter_epoch(self: Any, before: Any) -> None:
        self._early.release()
        original(self, before)

    return enter_epoch


def _whatever_is_executed(original: Any) -> Any:
    return lambda self, answer: original(self, ReadIndexReady(answer.token, 0))


def _with_origin(origin: int | None) -> Any:
    def make(original: Any) -> Any:
        return lambda self, batches: original(
            self, [msgspec.structs.replace(batch, trusted_origin=origin) for batch in batches]
        )

    return make


def _whatever_the_signature(original: Any) -> Any:
    def problem(self: Any, client: Any, request: Any) -> Any:
        found = original(self, client, request)
        return None if found and found.text == "the signature is not valid" else found

    return problem


MUTANTS = (
    Mutant(
        "member: a paused peer is never read again",
        "A peer whose frames did not fit into one turn is read again when they are handled.",
        "bftkit.replication.member.ingress:Ingress.take",
        _never_resuming,
        (GroupTest(test_node.test_a_peer_that_sends_more_than_a_turn_takes_is_paused_and_then_read_again),),
    ),
    Mutant(
        "member: no further sync after a full disk",
        "A sync that has found no space is tried again.",
        "bftkit.replication.member.disk:Disk.synced",
        _without_another_attempt,
        (Schedules("raft", 3, FULL_DISKS),),
    ),
    Mutant(
        "member: a sync covers what was appended after it",
        "Only the outputs whose records a sync has written are released.",
        "bftkit.replication.member.disk:Disk.synced",
        _durable_with_all_appended,
        (Schedules(profile=POWER_CUTS),),
    ),
    Mutant(
        "member: timers of the old engine survive an epoch",
        "The engine of a new epoch gets no timer that it has not set.",
        "bftkit.replication.member.member:MemberMachine._enter_epoch",
        _keeping_timers,
        (GroupTest(test_node.test_timers_of_an_engine_end_with_its_epoch),),
    ),
    Mutant(
        "member: early frames are not queued again",
        "A member that enters an epoch last handles the messages that the others have already sent in it.",
        "bftkit.replication.member.ingress:Ingress.enter_epoch",
        _dropping_early_frames,
        (GroupTest(test_node.test_a_message_of_the_next_epoch_is_handled_when_that_begins),),
    ),
    Mutant(
        "member: a read is released before its index is executed",
        "A reader waits until the state contains everything up to its read index (Raft §6.4).",
        "bftkit.replication.member.reads:Readers.on_ready",
        _whatever_is_executed,
        (Schedules("raft", 3, READING),),
    ),
    Mutant(
        "member: a late worker is waited for for ever",
        "A worker that is stuck costs time, but never a message (decision 0039).",
        "bftkit.replication.member.signature_pipeline:SignaturePipeline._on_timeout",
        doing_nothing,
        (GroupTest(test_node.test_a_worker_that_never_answers_delays_a_member_once),),
    ),
    Mutant(
        "member: the origin does not reply",
        "A client that needs one reply gets it from the member that has taken its request.",
        "bftkit.replication.member.requests:Requests.answer",
        _with_origin(-1),
        (Schedules("raft", 3, BUSY),),
    ),
    Mutant(
        "member: every member replies",
        "A client that needs one reply costs the other members no write.",
        "bftkit.replication.member.requests:Requests.answer",
        _with_origin(None),
        (GroupTest(test_node.test_in_a_crash_tolerant_group_one_member_replies_to_each_request),),
    ),
    Mutant(
        "member: requests are not verified",
        "In a crash-tolerant epoch only the member that takes a request verifies its signature.",
        "bftkit.replication.member.requests:ClientRequests._problem",
        _whatever_the_signature,
        (GroupTest(test_node.test_a_request_with_an_invalid_signature_is_refused_and_never_ordered),),
    ),
    Mutant(
        "member: requests are taken while the disk is full",
        "A member that cannot write sends its clients elsewhere.",
        "bftkit.replication.member.requests:Requests._overload_ms",
        lambda original: lambda self, *request: 0 if self._disk.is_full else original(self, *request),
        (GroupTest(test_node.test_a_member_with_a_full_disk_refuses_requests_and_continues_when_there_is_room),),
    ),
    Mutant(
        "member: readers pile up behind slow queries",
        "Readers count towards the limit while they wait for the state machine.",
        "bftkit.replication.member.reads:Readers.end_turn",
        rewriting("count_running(read.client, 1)", "count_running(read.client, 0)"),
        fails(test_reads.test_readers_do_not_pile_up_behind_slow_queries),
    ),
    Mutant(
        "member: finished queries are not counted",
        "New readers are admitted when earlier ones have left the state machine.",
        "bftkit.replication.member.reads:Readers.on_queried",
        doing_nothing,
        fails(test_reads.test_readers_do_not_pile_up_behind_slow_queries),
    ),
    Mutant(
        "member: the last frames of a connection are dropped",
        "The last frames of a correct peer may hold the end of an epoch.",
        "bftkit.replication.member.ingress:Ingress.drop",
        rewriting(" and (self.waiting[peer].is_in_debt or not only_in_debt)", ""),
        fails(test_ingress.test_the_last_frames_of_a_connection_are_handled_until_the_next_one_begins),
    ),
    Mutant(
        "member: old frames delay the next connection",
        "The frames of a connection that has ended do not keep the next one from being read.",
        "bftkit.replication.member.ingress:Ingress.drop",
        rewriting(" or not only_in_debt", ""),
        fails(test_ingress.test_the_last_frames_of_a_connection_are_handled_until_the_next_one_begins),
    ),
    Mutant(
        "member: the origin of a batch is trusted in another epoch",
        "Every member answers a batch of another epoch, because the index of its origin may have changed.",
        "bftkit.replication.member.requests:Requests.answer",
        rewriting(" if batch.epoch == replica.settings.epoch else None", ""),
        fails(test_requests.test_every_member_answers_a_batch_of_another_epoch_because_indices_may_have_shifted),
    ),
    Mutant(
        "member: one claim shows that the leader lags",
        "A Byzantine member cannot make correct leaders give way.",
        "bftkit.replication.member.handover:_lags",
        rewriting("replica.settings.membership.quorum.weak", "1"),
        (GroupTest(test_handover.test_one_byzantine_member_cannot_make_a_primary_give_way),),
    ),
    Mutant(
        "member: a backup leaves the view of a primary that says it is away",
        "A Byzantine primary cannot send a single backup into a view change.",
        "bftkit_pbft.view_change:skip_view",
        rewriting("out.append(Broadcast(Suspect(state.view)))", "leave_view(state, state.view + 1, out)"),
        fails(test_members_away.test_a_primary_cannot_send_a_single_backup_into_a_view_change),
    ),
    Mutant(
        "member: a backup follows each member that leaves a view",
        "A Byzantine member cannot end views as fast as messages travel.",
        "bftkit_pbft.view_change:skip_view",
        rewriting(" and state.now >= state.follows_again_at", ""),
        fails(test_members_away.test_a_member_that_leaves_every_view_is_followed_once_in_a_timeout),
    ),
    Mutant(
        "member: a replica follows each member that gives up a round",
        "A Byzantine member can hurry only n rounds between two commits.",
        "bftkit_hotstuff.pacemaker:skip_round",
        rewriting(" and may_hurry", ""),
        fails(test_rounds_skipped.test_a_member_that_gives_up_every_round_is_followed_for_n_rounds),
    ),
)
"""All of them."""
