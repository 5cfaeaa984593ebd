"""Which batches a member fetches and takes, and which member pays for them, broken on purpose."""

from typing import Any

import anyio
import msgspec

from bftkit.core.batch import BatchBody, make_batch
from bftkit.errors import MalformedMessage
from bftkit.execution.executor import Executor
from bftkit.replica import message_validation
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.message_cost import BATCH_US, batch_us
from bftkit.replica.messages import OfferBodies
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from bftkit.wire.auth import verify
from tests.mutants.library.schedules import REPEATING
from tests.mutants.runner import DirectCheck, Mutant, Schedules
from tests.node.ingress.test_pipeline import Stage, frame_of
from tests.replica.parts import Journal, batch_of, envelope, open_session, settings_of

_BODY = make_batch(0, 1, [b"\xc4\x01x"], 1)


def _charging_valid_ones(original: Any) -> Any:
    def checked_batch(self: Any, event: Any, payer: Any, charged: Any) -> Any:
        callbacks, charges = self._callbacks, []
        self._callbacks = msgspec.structs.replace(callbacks, on_relayed_work=lambda *charge: charges.append(charge))
        checked = original(self, event, payer, charged)
        self._callbacks = callbacks
        for charge in charges if checked is not None else ():
            callbacks.on_relayed_work(*charge)
        return checked

    return checked_batch


def _charges_of_a_proposer(copies: int, **callbacks: Any) -> list[Any]:
    """Return what a proposer is charged for the requests when another member sends copies of its batch."""
    work: list[Any] = []
    stage = Stage(on_relayed_work=lambda *charge: work.append(charge), proposer_of=lambda digest: "n2", **callbacks)
    anyio.run(stage.through, 3, *[frame_of(_BODY)] * copies)
    return [charge for charge in work if charge[1] >= batch_us(_BODY)]


def _reject(*arguments: Any) -> BatchBody:
    raise MalformedMessage("an invalid signature")


def _check_the_price_of_an_invalid_batch() -> str | None:
    """An invalid batch costs as much as a valid one."""
    valid, invalid = _charges_of_a_proposer(1), _charges_of_a_proposer(1, validate_requests=_reject)
    return None if invalid == valid else f"an invalid batch costs {invalid}, a valid one {valid}"


def _charging_the_sender_for_bytes(original: Any) -> Any:
    def open_all(self: Any, waiting: Any) -> Any:
        callbacks, (sender, _) = self._callbacks, waiting[0]

        def charge(peer: str, us: int, is_proposed: bool) -> None:
            if us < BATCH_US:
                callbacks.on_work(sender, us, False)

        self._callbacks = msgspec.structs.replace(callbacks, on_relayed_work=charge)
        return original(self, waiting)

    return open_all


def _check_the_bytes_of_a_proposed_batch() -> str | None:
    """A member that sends a batch for a proposal pays nothing from its own allowance."""
    work: list[Any] = []
    _charges_of_a_proposer(1, on_work=lambda *charge: work.append(charge))
    return f"it pays {work}" if work else None


def _check_copies() -> str | None:
    """A proposer pays once for copies of a batch that arrive together."""
    charges = len(_charges_of_a_proposer(3))
    return None if charges == 1 else f"it pays {charges} times"


def _refusing_every_flaw(original: Any) -> Any:
    def validate_requests(settings: Any, verify: Any, sender: int, body: BatchBody, **parts: Any) -> Any:
        is_offered = not body.ref.control and parts["bodies"].offered_by(body.ref.digest) is not None
        if is_offered and not message_validation._are_valid(body.blob, verify, parts["claims_in"]):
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
            settings, verify, 1, body, bodies=bodies, claims_in=executor.claims_in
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


MUTANTS = (
    Mutant(
        "work: the bytes of relayed batches count as a member's own",
        "A flood of long batches to the leader alone puts that leader into debt.",
        "bftkit.node.ingress.pipeline:VerifyPipeline._open_all",
        _charging_the_sender_for_bytes,
        (DirectCheck(_check_the_bytes_of_a_proposed_batch),),
    ),
    Mutant(
        "work: invalid batches are free",
        "No member pays for the signatures that are verified in an invalid batch.",
        "bftkit.node.ingress.pipeline:VerifyPipeline._checked_batch",
        _charging_valid_ones,
        (DirectCheck(_check_the_price_of_an_invalid_batch),),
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
        "work: each copy of a batch is charged",
        "A Byzantine member makes a correct proposer pay many times for one batch.",
        "bftkit.node.ingress.pipeline:VerifyPipeline._checked_batch",
        lambda original: lambda self, event, payer, charged: original(self, event, payer, set()),
        (DirectCheck(_check_copies),),
    ),
)
"""All of them."""
