"""Which batches a member fetches and takes, and which member pays for them, broken on purpose."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import msgspec

from bftkit.core.batch import BatchBody, make_batch
from bftkit.errors import MalformedMessage
from bftkit.execution.executor import Executor
from bftkit.member.limits.batch_allowances import BatchAllowances, PayerRole
from bftkit.replica import message_validation
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.messages import OfferBodies
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from bftkit.wire.auth import verify
from tests.member import test_ingress_charges as charges
from tests.member.limits import test_batch_limiter as limits
from tests.member.limits import test_contention as contention
from tests.mutants.library.schedules import REPEATING
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, Schedules
from tests.replica.batching import test_body_index as index
from tests.replica.batching import test_repetitions as repetitions
from tests.replica.parts import Journal, batch_of, envelope, open_session, settings_of

_BODY = make_batch(0, 1, [b"\xc4\x01x"], 1)


def _reject(*arguments: Any) -> BatchBody:
    raise MalformedMessage("an invalid signature")


def _refusing_every_flaw(original: Any) -> Any:
    def validate_requests(settings: Any, verify: Any, sender: int, body: BatchBody, **parts: Any) -> Any:
        is_offered = not body.ref.control and parts["bodies"].offered_by(body.ref.digest) is not None
        if is_offered and not parts["is_signed"](body, verify):
            _reject()
        return original(settings, verify, sender, body, **parts)

    return validate_requests


def _check_a_flaw_in_a_session() -> str | None:
    """An offered batch is taken if only a member that knows the session can see its flaw."""
    settings, bodies, opening = settings_of(), BodyIndex(0, 4), batch_of(open_session())
    executor = Executor(Journal(), settings.genesis, verify)
    (opened,) = executor.execute(opening.ref, opening.blob, 1)
    body = batch_of(msgspec.structs.replace(envelope(opened.reply.session, 1, [b"x"]), signature=bytes(64)), origin=3)
    bodies.want_offered((body.ref,), 1)
    try:
        taken = message_validation.validate_requests(
            settings, verify, 1, body, bodies=bodies, is_signed=executor.is_signed
        )
    except MalformedMessage as error:
        return f"it is refused: {error}"
    return None if taken == body else "it is not taken as a valid one"


def _whatever_the_flaw(original: Any) -> Any:
    def requeue(self: Any, sender: int, refs: Any) -> None:
        flaws, self._bodies.flaws = self._bodies.flaws, {}
        original(self, sender, refs)
        self._bodies.flaws = flaws

    return requeue


def _propose_and_offer_a_malformed_batch(to: int, message: Any) -> list[tuple[int, Any]]:
    """Propose another malformed batch to each member, so that the proposal fails; then send the body, and offer it."""
    field, refs = proposed_batches(message)
    if not refs:
        return [(to, message)]
    body = make_batch(0, refs[0].origin, [b"\xc4\x01x"], 1, number=to)
    return [(to, with_value(message, field, (body.ref,))), (to, body), (to, OfferBodies((body.ref,), 1 << 20))]


def _from_the_first_alone(original: Any) -> Any:
    return lambda self, refs, by: original(self, tuple(ref for ref in refs if not self.is_wanted(ref.digest)), by)


def _check_a_second_offer() -> str | None:
    """A body is requested at once from each member that offers it."""
    bodies = BodyIndex(0, 4)
    asked = [send.to for member in (3, 2) for send in bodies.want_offered((_BODY.ref,), member)]
    return None if asked == [3, 2] else f"members 3 and 2 offer it, and {asked} are asked"


def _check_a_late_answer() -> str | None:
    """A body that was requested from two members still counts as requested after the first answer."""
    bodies = BodyIndex(0, 4)
    bodies.want((_BODY.ref,), (3, 1))
    bodies.ask_again(0)
    bodies.store(_BODY, 1)
    return None if bodies.is_requested(_BODY.ref.digest) else "the second answer counts as unsolicited"


def fails(test: Callable[..., Any], *arguments: Any) -> tuple[DirectCheck]:
    """Return a hunt by one test of a single part, such as the member's limits, which no simulated run reaches."""
    hunt = GroupTest(test, arguments)

    def look() -> str | None:
        return hunt.run(0)

    look.__doc__ = hunt.describe()
    return (DirectCheck(look),)


def _value(value: Any) -> Callable[[Any], Any]:
    return lambda original: value


def _answering(value: Any) -> Callable[[Any], Any]:
    return lambda original: lambda *arguments, **options: value


def _keeping_copies(original: Any) -> Any:
    def admit_unasked(self: Any, origin: Any, body: BatchBody) -> bool:
        waiting = self._waiting[origin.name]
        waiting += [body] * (body in waiting)
        return bool(original(self, origin, body))

    return admit_unasked


def _on_the_first_request(original: Any) -> Any:
    def charge_for_supply(self: Any, peer: str, digest: bytes, paid: Any) -> None:
        paid.fetched_by.add("another")
        original(self, peer, digest, paid)

    return charge_for_supply


def _only_after_an_offer(original: Any) -> Any:
    return lambda self, peer, digest, paid: original(self, peer, digest, paid) if paid.offered_to else None


def _verifying_first(original: Any) -> Any:
    def take_frame(self: Any, peer: str, frame: Any) -> None:
        deliver, admit = self._deliver, self._limits.batches.admit
        self._deliver = lambda event: admit(peer, event.message) and deliver(event)
        with patch.object(self._limits.batches, "admit", return_value=True):
            original(self, peer, frame)
        self._deliver = deliver

    return take_frame


def _charging_copies(original: Any) -> Any:
    def admit(self: Any, peer: str, body: BatchBody) -> bool:
        if (paid := self._paid.get(body.ref.digest)) is not None:
            self._charge(paid.payer, body)
        return bool(original(self, peer, body))

    return admit


def _only_when_new(original: Any) -> Any:
    def want(self: BodyIndex, refs: Any, *more: Any) -> Any:
        original(self, tuple(ref for ref in refs if self.is_wanted(ref.digest)), *more)
        return original(self, refs, *more)

    return want


_LIMITS = (
    (
        "an origin may send any amount",
        "limits.batch_allowances:BatchAllowances.can_pay",
        _answering(True),
        fails(limits.test_batches_beyond_the_allowance_wait_and_pass_in_order),
    ),
    (
        "an origin gets twice what correct ones use",
        "limits.batch_allowances:MORE_THAN_OTHERS",
        _value(2),
        fails(limits.test_beside_busy_members_an_origin_gets_about_as_much_as_they_use),
    ),
    (
        "long batches are cheap beside busy members",
        "limits.contention:Contention.others_are_busy",
        _answering(False),
        fails(limits.test_beside_busy_members_an_origin_gets_half_of_the_share),
    ),
    (
        "a member in debt waits though it is alone",
        "limits.contention:Contention.is_alone",
        _answering(False),
        fails(limits.test_an_origin_that_is_alone_never_waits),
    ),
    (
        "each batch of another member slows a member in debt",
        "limits.contention:CONTENDED",
        _value(0.001),
        fails(contention.test_batches_of_others_count_only_if_they_wait_often),
    ),
    (
        "a batch that stops the node counts like many short ones",
        "limits.allowance:_weighed",
        lambda original: lambda us: us,
        fails(limits.test_batches_that_stop_the_node_for_long_get_less),
    ),
    (
        "a full queue costs its origin nothing",
        "limits.batch_limiter:FLOOD_SURCHARGE",
        _value(0),
        fails(limits.test_an_origin_that_fills_its_queue_is_not_read_and_gets_less),
    ),
    (
        "an origin gets a share from each member that it sends other batches to",
        "limits.batch_limiter:BatchLimiter._charge_for_supply",
        _only_after_an_offer,
        fails(limits.test_an_origin_pays_for_the_members_that_it_has_left_out),
    ),
    (
        "one faulty member's request costs a correct origin",
        "limits.batch_limiter:BatchLimiter._charge_for_supply",
        _on_the_first_request,
        fails(limits.test_requests_of_f_members_cost_the_origin_nothing, (1,)),
    ),
    (
        "a backup takes more than it can offer to the leader",
        "limits.batch_limiter:OFFER_SURCHARGE",
        _value(0),
        fails(limits.test_a_backup_can_afford_to_offer_what_it_takes_from_a_member_that_leaves_the_leader_out, 5_000),
    ),
    (
        "a surcharge for a correct member raises the limit of a faulty one",
        "limits.batch_allowances:BatchAllowances.penalise",
        lambda original: BatchAllowances.spend,
        fails(limits.test_a_surcharge_for_a_correct_member_raises_no_limit_of_a_faulty_one),
    ),
    (
        "a batch that a proposal names goes on waiting",
        "limits.batch_limiter:BatchLimiter._is_needed",
        _answering(False),
        fails(limits.test_a_waiting_batch_that_a_proposal_names_passes_at_once_and_is_not_fetched),
    ),
    (
        "a leader pays for each copy of a waiting batch",
        "limits.batch_limiter:BatchLimiter._admit_unasked",
        _keeping_copies,
        fails(limits.test_a_leader_pays_once_for_the_copies_of_a_waiting_batch),
    ),
    (
        "each copy of a batch is charged",
        "limits.batch_limiter:BatchLimiter.admit",
        _charging_copies,
        fails(limits.test_a_leader_pays_once_for_copies_that_arrive_together),
    ),
    (
        "a leader pays for the batches that its proposals overtake",
        "limits.batch_allowances:BatchAllowances.refund",
        _answering(None),
        fails(limits.test_the_origin_pays_for_a_batch_that_a_proposal_has_only_overtaken, (1, 3)),
    ),
    (
        "a leader is compared with an idle member",
        "limits.batch_allowances:BatchAllowances._usual",
        lambda original: lambda self, payer: original(self, payer._replace(role=PayerRole.ORIGIN)),
        fails(limits.test_a_leader_may_propose_as_much_as_the_busiest_origin_makes),
    ),
    (
        "a leader in debt goes on supplying its batches",
        "limits.batch_limiter:BatchLimiter._is_refused",
        _answering(False),
        fails(limits.test_batches_that_a_leader_in_debt_names_are_taken_only_from_others),
    ),
    (
        "a leader that has overspent gets a new chance at once",
        "limits.batch_limiter:PENALTY_US",
        _value(0),
        fails(limits.test_a_leader_that_has_overspent_is_reported_and_gets_no_new_chance_at_once),
    ),
    (
        "the group waits for a leader that is in debt",
        "limits.batch_limiter:BatchLimiter.report_costly",
        _answering(None),
        fails(limits.test_a_leader_is_reported_again_while_an_accomplice_supplies_its_batches),
    ),
    (
        "a leader has as many batches of its own ordered as of others",
        "limits.batch_limiter:OWN_PROPOSED_WEIGHT",
        _value(1),
        fails(limits.test_a_leader_gets_only_half_as_many_of_its_own_batches_through_its_proposals),
    ),
    (
        "a correct member makes more batches than the others take",
        "limits.batch_limiter:BatchLimiter._may_make_batches",
        _answering(True),
        fails(limits.test_this_node_pauses_its_own_batches_while_it_cannot_pay_for_them),
    ),
    (
        "relayed batches count as a member's own work",
        "limits.batch_limiter:BatchLimiter._charge",
        lambda original: lambda self, payer, body: original(self, payer._replace(role=PayerRole.ORIGIN), body),
        fails(limits.test_a_proposed_batch_costs_neither_the_member_whose_name_it_has_nor_the_leader_as_origin),
    ),
    (
        "bytes of no use are as cheap as others",
        "limits.batch_limiter:BatchLimiter.transfer_discount",
        _answering(1),
        fails(limits.test_only_the_bytes_of_a_batch_that_is_of_use_are_cheap),
    ),
    (
        "an offerer in debt has the broadcast of an origin dropped",
        "limits.batch_limiter:BatchLimiter._is_unasked",
        lambda original: lambda self, peer, ref: original(self, peer, ref) and not self._bodies.is_wanted(ref.digest),
        fails(limits.test_an_offerer_in_debt_cannot_have_the_broadcast_of_a_correct_origin_dropped),
    ),
    (
        "one new decision makes old ones free",
        "ingress:Ingress._useless_part",
        lambda original: lambda self, message: int(original(self, message)),
        fails(charges.test_one_new_decision_does_not_make_old_ones_free),
    ),
    (
        "batches with a reconfiguration command are free",
        "limits.batch_limiter:BatchLimiter.admit",
        lambda original: lambda self, peer, body: body.ref.control or original(self, peer, body),
        fails(charges.test_a_batch_with_a_reconfiguration_command_needs_admission_too),
    ),
    (
        "invalid batches are free",
        "ingress:Ingress._take_frame",
        _verifying_first,
        fails(charges.test_a_batch_is_admitted_and_so_paid_for_before_it_is_found_invalid),
    ),
)
"""The member's limits for batches: what is wrong, the target in `bftkit.member`, the variant, and the hunt."""

MUTANTS = (
    *(
        Mutant(f"work: {wrong}", f"{wrong.capitalize()} (decision 0064).", f"bftkit.member.{target}", make, hunts)
        for wrong, target, make, hunts in _LIMITS
    ),
    Mutant(
        "offers: every flaw is a reason to refuse a batch",
        "A correct member that took a batch before it knew the session blames every leader (decision 0054).",
        "bftkit.replica.message_validation:validate_requests",
        _refusing_every_flaw,
        (DirectCheck(_check_a_flaw_in_a_session),),
    ),
    Mutant(
        "offers: an evidently invalid batch is ordered",
        "A Byzantine member has correct ones relay an invalid batch by offering it (decision 0054).",
        "bftkit.replica.batching.dissemination:Dissemination._requeue",
        _whatever_the_flaw,
        (
            Schedules(
                profile=REPEATING, behaviour="offering malformed batches", speak=_propose_and_offer_a_malformed_batch
            ),
        ),
    ),
    Mutant(
        "offers: only the first member is asked",
        "A Byzantine member that offers a batch first and withholds it keeps it from the leader.",
        "bftkit.replica.batching.body_index:BodyIndex.want_offered",
        _from_the_first_alone,
        (DirectCheck(_check_a_second_offer),),
    ),
    Mutant(
        "work: late answers are charged",
        "A correct member pays for a requested batch into which a Byzantine one has written its name.",
        "bftkit.replica.batching.body_index:BodyIndex.is_requested",
        lambda original: lambda self, digest: self.is_wanted(digest),
        (DirectCheck(_check_a_late_answer),),
    ),
    Mutant(
        "work: decided batches are repeated for free",
        "A leader cannot have a batch executed again and again for free (decision 0064).",
        "bftkit.replica.batching.repetitions:RepetitionAllowances.take",
        _answering(True),
        (GroupTest(repetitions.test_a_leader_has_a_batch_executed_only_a_few_times, ("hotstuff",)),),
    ),
    Mutant(
        "offers: decided batches are repeated at the leader's cost",
        "A Byzantine member cannot have a correct leader suspected by offering decided batches (decision 0064).",
        "bftkit.replica.batching.dissemination:Dissemination._pays_again",
        _answering(True),
        fails(repetitions.test_offers_have_a_leader_repeat_only_half_of_what_it_can_pay_for),
    ),
    Mutant(
        "offers: a withheld batch delays the proposal that names it",
        "A Byzantine member that offers a batch and withholds it delays no leader.",
        "bftkit.replica.batching.body_index:BodyIndex.want",
        _only_when_new,
        fails(index.test_a_proposer_is_asked_at_once_for_a_body_that_another_member_withholds),
    ),
)
"""All of them."""
