"""What the work for a message costs, in a node and in the simulator, broken on purpose."""

from typing import Any
from unittest.mock import patch

from bftkit.core.batch import decode_header, make_batch
from bftkit.member.limits.allowance import OWED_US, SHARE_US_PER_MS
from bftkit.replica.message_cost import batch_us
from bftkit.wire.envelope import decode_body
from bftkit.wire.framing import Frame, FrameType
from tests.member import test_egress, test_ingress_charges
from tests.member.limits.parts import Clock
from tests.member.limits.test_rate_limiter import Heard
from tests.mutants.library.batches import fails
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, doing_nothing
from tests.testing.sim import test_processor


def _sending_for_free(original: Any) -> Any:
    def send(self: Any, *arguments: Any) -> None:
        charge = self._limits.charge
        with patch.object(self._limits, "charge", lambda peer, us, is_short=False: charge(peer, 0, is_short)):
            original(self, *arguments)

    return send


def _as_if_from_its_origin(original: Any) -> Any:
    def items(self: Any, peer: str, frames: Any) -> Any:
        for frame in frames:
            is_batch = frame.type is FrameType.BODY
            origin = decode_header(decode_body(frame.payload)[0]).origin if is_batch else None
            yield from original(
                self, peer if origin is None else self._context.settings.membership.name(origin), [frame]
            )

    return items


def _price_of(length: int, commands: int) -> int:
    """Return the price of a batch with one request."""
    return batch_us(make_batch(0, 1, [bytes(length)], commands))


def _look_at_a_long_batch() -> str | None:
    """A member's share does not pay for 20 MB of batches in a second."""
    us = 40 * _price_of(500_000, 1)
    return None if us > 1_000 * SHARE_US_PER_MS else f"20 MB cost {us} us"


def _look_at_short_commands() -> str | None:
    """A member's share does not pay for 200,000 commands in a second, however short."""
    us = 2 * _price_of(300_000, 100_000)
    return None if us > 1_000 * SHARE_US_PER_MS else f"200,000 commands cost {us} us"


def _look_at_the_dearest_batch() -> str | None:
    """No batch costs more than its origin can owe."""
    us = _price_of(500_000, 1 << 40)
    return None if us <= OWED_US else f"a batch costs {us} us"


def _look_at_claimed_commands() -> str | None:
    """A short batch is cheap, however many commands it claims."""
    us = _price_of(40, 1 << 40)
    return None if us < 1_000 else f"40 bytes cost {us} us"


def _look_at_long_batches_in_one_read() -> str | None:
    """A member with savings pays for a long batch before its next one passes."""
    heard, batch = Heard(Clock()), Frame(FrameType.BODY, bytes(100_000))
    heard.hear(batch, batch, batch)
    return None if len(heard.parts) == 3 else "several pass for one debt"


MUTANTS = (
    Mutant(
        "work: a batch costs the commands that it claims",
        "A member sends a few bytes to the leader alone, and the others stop reading from that leader.",
        "bftkit.replica.message_cost:most_commands",
        lambda original: lambda ref: ref.count,
        (DirectCheck(_look_at_claimed_commands),),
    ),
    Mutant(
        "work: long batches pass together",
        "A member with savings has many batches executed, and owes the price of one.",
        "bftkit.member.limits.rate_limiter:PLENTY_PORTION_BYTES",
        lambda original: 1 << 60,
        (DirectCheck(_look_at_long_batches_in_one_read),),
    ),
    Mutant(
        "work: the price of a batch has no limit",
        "A member claims countless commands, and the correct leader that proposes its batch is in debt all the time.",
        "bftkit.replica.message_cost:DEAREST_BATCH_US",
        lambda original: 1 << 60,
        (DirectCheck(_look_at_the_dearest_batch),),
    ),
    Mutant(
        "work: storing a batch is free",
        "A flood of long batches takes two thirds of the throughput within its sender's allowance.",
        "bftkit.replica.message_cost:STORED_BYTES_PER_US",
        lambda original: 1 << 60,
        (DirectCheck(_look_at_a_long_batch),),
    ),
    Mutant(
        "work: commands cost only their bytes",
        "A member has millions of the shortest commands executed each second within its allowance.",
        "bftkit.replica.message_cost:COMMAND_BYTES",
        lambda original: 0,
        (DirectCheck(_look_at_short_commands),),
    ),
    Mutant(
        "work: answers are free",
        "A member may have a node encode one answer after the other, and pays only for its short requests.",
        "bftkit.member.egress:Egress.answer",
        _sending_for_free,
        fails(test_egress.test_a_member_pays_for_a_short_answer_and_for_its_signature),
    ),
    Mutant(
        "work: requested batches are free",
        "A member may have a node read and send one batch after the other, and pays only for its short requests.",
        "bftkit.member.egress:Egress.send_body",
        _sending_for_free,
        fails(test_egress.test_a_member_pays_for_a_body_whether_or_not_it_reads_it),
    ),
    Mutant(
        "work: simulated members need no time for it",
        "The work for a message takes no virtual time, so no run shows an attack on the processor.",
        "bftkit.testing.sim.processor:SimulatedProcessor.end_event",
        doing_nothing,
        (GroupTest(test_processor.test_messages_wait_while_a_member_works_and_are_then_taken_in_one_turn),),
    ),
    Mutant(
        "work: relayed batches are verified ahead",
        "Signature workers verify batches that the node then drops, and no member pays for that.",
        "bftkit.member.ingress:Ingress._items",
        _as_if_from_its_origin,
        fails(test_ingress_charges.test_workers_verify_ahead_only_the_batches_that_their_sender_pays_for),
    ),
)
"""All of them."""
