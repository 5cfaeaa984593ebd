"""What members earn, what they pay for, and what waits while they are in debt, broken on purpose (decision 0068)."""

from msgspec.structs import replace

from bftkit.core.batch import FULL_US, make_batch
from bftkit.core.inputs import SuspectLeader
from bftkit.core.outputs import Send
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.ingress import PORTION_FRAMES
from bftkit.replication.member.rate_limiter import BURST_US
from bftkit.replication.replica.outputs import SendBody
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing, fails, rewriting
from tests.replication.member import test_rate_limiter
from tests.replication.member.parts import Driven
from tests.replication.replica.parts import Note, body_of, scripted_spec, settings_of


def _look_at_a_leader_in_debt() -> str | None:
    """A member whose frames wait for a great debt is suspected as a leader."""
    driven = Driven(settings_of(spec=replace(scripted_spec(), suspects_leaders=True)))
    driven.member.rate_limiter.charge("n1", 2 * BURST_US)
    driven.hear(1, Note("proposal"))
    driven.wait(1_000)
    return None if {event.member for event in driven.engine.told(SuspectLeader)} == {1} else "the group waits for it"


def _look_at_what_answers_cost() -> str | None:
    """A member pays for a message and for a batch that it is sent."""
    driven = Driven()
    driven.put_out(Send(1, Note("answer")), SendBody(2, body_of("requested").ref))
    payers = [peer for peer, us in driven.charges if us]
    return None if payers == ["n1", "n2"] else f"only {payers} pay"


MUTANTS = (
    Mutant(
        "rate limiter: a member owes nothing",
        "The work that a member causes is charged to it.",
        "bftkit.replication.member.rate_limiter:RateLimiter.charge",
        doing_nothing,
        fails(test_rate_limiter.test_a_debt_is_bounded_and_time_pays_it_back),
    ),
    Mutant(
        "rate limiter: a debt has no limit",
        "Nothing of an attack lasts for long after its end.",
        "bftkit.replication.member.rate_limiter:RateLimiter.charge",
        rewriting("max(-BURST_US, self._left_us[peer] - us)", "self._left_us[peer] - us"),
        fails(test_rate_limiter.test_a_debt_is_bounded_and_time_pays_it_back),
    ),
    Mutant(
        "rate limiter: savings have no limit",
        "A member that was quiet for long cannot flood for long.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting("min(BURST_US, left_us + earned_us)", "left_us + earned_us"),
        fails(test_rate_limiter.test_a_lone_flood_gets_its_share_and_what_was_saved_however_long_it_was_quiet),
    ),
    Mutant(
        "rate limiter: time pays no debt",
        "A member in debt is read again, also in an idle group.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting("= share_us / max(1, faults) + ", "= "),
        fails(test_rate_limiter.test_a_debt_is_bounded_and_time_pays_it_back),
    ),
    Mutant(
        "rate limiter: busy members wait for each other",
        "Correct members that cause the same work never wait, however much it is.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting("2 * charged", "0 * charged"),
        fails(test_rate_limiter.test_busy_correct_members_never_wait_and_a_flood_gets_at_most_twice_their_work),
    ),
    Mutant(
        "rate limiter: a flood raises its own limit",
        "The f busiest members do not raise the refill rate.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting("charged[faults]", "charged[0]"),
        fails(test_rate_limiter.test_as_many_floods_as_are_tolerated_divide_one_share_and_earn_nothing_for_each_other),
    ),
    Mutant(
        "rate limiter: each flood gets a whole share",
        "All faulty members together take one share, however large the group is.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting(" / max(1, faults)", ""),
        fails(test_rate_limiter.test_as_many_floods_as_are_tolerated_divide_one_share_and_earn_nothing_for_each_other),
    ),
    Mutant(
        "rate limiter: old work earns for ever",
        "Only the work of the last period raises the refill rate.",
        "bftkit.replication.member.rate_limiter:RateLimiter._refill",
        rewriting("self._charged_us.clear()", "pass"),
        fails(test_rate_limiter.test_busy_correct_members_never_wait_and_a_flood_gets_at_most_twice_their_work),
    ),
    Mutant(
        "rate limiter: a member in debt is read",
        "The frames of a member in debt wait.",
        "bftkit.replication.member.ingress:Ingress._take_portion",
        rewriting("distrusts and self._rate_limiter.is_in_debt(peer)", "False"),
        fails(test_rate_limiter.test_a_member_in_debt_delays_no_other_and_its_frames_stay_in_order),
    ),
    Mutant(
        "rate limiter: a leader in debt is waited for",
        "A leader that is paused again and again is suspected.",
        "bftkit.replication.member.ingress:Ingress._pause",
        rewriting("inbox.pauses % SUSPECTED_PAUSES == 0", "False"),
        (DirectCheck(_look_at_a_leader_in_debt),),
    ),
    Mutant(
        "rate limiter: a pause never ends",
        "The balance of a paused member is looked at again after each period.",
        "bftkit.replication.member.ingress:Ingress._end_pauses",
        doing_nothing,
        fails(test_rate_limiter.test_a_member_in_debt_delays_no_other_and_its_frames_stay_in_order),
    ),
    Mutant(
        "rate limiter: a whole read passes for one debt",
        "The balance is looked at again after each portion of frames.",
        "bftkit.replication.member.ingress:_portion",
        lambda original: lambda frames: len(frames),
        fails(test_rate_limiter.test_one_read_is_charged_as_it_passes, Frame(FrameType.VOTE, b""), PORTION_FRAMES),
    ),
    Mutant(
        "rate limiter: invalid batches are cheap",
        "A member pays for a rejected batch as for a full one: a worker may have verified its requests.",
        "bftkit.replication.member.ingress:Ingress._take_frame",
        rewriting("FULL_US * is_body", "0"),
        fails(
            test_rate_limiter.test_the_sender_pays_for_a_message_whether_it_is_valid_or_not,
            make_batch(0, 2, [b"\xc0"], 1),
            FULL_US,
        ),
    ),
    Mutant(
        "rate limiter: needless batches are free",
        "A member pays for a batch of which it could know that it is of no use.",
        "bftkit.replication.member.ingress:Ingress._is_redundant_body",
        rewriting("return not is_needed", "self._is_free = True; return not is_needed"),
        fails(test_rate_limiter.test_a_batch_that_is_stored_is_free_and_its_copies_and_other_versions_are_not),
    ),
    Mutant(
        "rate limiter: needed batches are charged",
        "A member does not pay for a batch that the replica needs.",
        "bftkit.replication.member.ingress:Ingress._take_frame",
        rewriting(" and not self._is_free", ""),
        fails(test_rate_limiter.test_a_batch_that_is_stored_is_free_and_its_copies_and_other_versions_are_not),
    ),
    Mutant(
        "rate limiter: an origin repeats its batches for free",
        "Each number is free only once.",
        "bftkit.replication.member.ingress:Ingress._is_redundant_body",
        rewriting(" and ref.number > self._newest_batch.get(sender, 0)", ""),
        fails(test_rate_limiter.test_a_batch_that_is_stored_is_free_and_its_copies_and_other_versions_are_not),
    ),
    Mutant(
        "rate limiter: one new decision makes old ones free",
        "A member pays for the commits that it sends and that the replica has already.",
        "bftkit.replication.member.ingress:Ingress._take_frame",
        rewriting(
            "min(len(message.entries), self._replica.commits.position - position)",
            "len(message.entries) * (self._replica.commits.position > position)",
        ),
        fails(test_rate_limiter.test_commits_are_free_as_far_as_they_are_new),
    ),
    Mutant(
        "rate limiter: relayed batches are verified ahead",
        "Workers verify only batches that come from their origin and will be taken.",
        "bftkit.replication.member.ingress:Ingress._items",
        rewriting("made.origin == sender and self._replica.tracks.takes(made.epoch, sender, made.number)", "True"),
        fails(
            test_rate_limiter.test_workers_verify_ahead_only_the_batches_that_come_from_their_origin_and_will_be_stored
        ),
    ),
    Mutant(
        "rate limiter: answers are free",
        "A member pays for the answers to its requests.",
        "bftkit.replication.member.egress:Egress.answer",
        rewriting("encoded is not None and", "False and"),
        (DirectCheck(_look_at_what_answers_cost),),
    ),
    Mutant(
        "rate limiter: requested batches are free",
        "A member pays for the batches that it requests.",
        "bftkit.replication.member.egress:Egress._transmit_body",
        rewriting("self._rate_limiter.charge(peer,", "(peer,"),
        (DirectCheck(_look_at_what_answers_cost),),
    ),
    Mutant(
        "rate limiter: a member in debt is sent old batches",
        "Requests for decided batches wait while their sender is in debt.",
        "bftkit.replication.member.egress:Egress._may_send_old_body",
        rewriting(" and not is_in_debt", ""),
        fails(test_rate_limiter.test_a_member_in_debt_gets_old_bodies_later_and_undecided_ones_at_once),
    ),
)
"""All of them."""
