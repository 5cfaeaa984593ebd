"""What the work for a message costs, in a node and in the simulator, broken on purpose."""

from typing import Any

import anyio
import msgspec

from bftkit.core.batch import decode_header, make_batch
from bftkit.core.inputs import Received
from bftkit.core.outputs import Send
from bftkit.node.ingress.allowance import OWED_US, SHARE_US_PER_MS
from bftkit.replica.message_cost import batch_us, processing_us
from bftkit.replica.messages import FetchBodies
from bftkit.testing import Profile, World
from bftkit.wire.envelope import decode_body
from bftkit.wire.framing import Frame, FrameType
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing
from tests.node.ingress.limits import Clock
from tests.node.ingress.test_pipeline import PBFT, Stage, frame_of
from tests.node.ingress.test_rate_limiter import Heard
from tests.node.test_replica_loop import Rig
from tests.replica.parts import Note, body_of


def _answering_for_free(original: Any) -> Any:
    def init(self: Any, *arguments: Any, **options: Any) -> None:
        original(self, *arguments, **options)
        self._callbacks = msgspec.structs.replace(self._callbacks, on_answer=lambda peer, us, is_short: None)

    return init


def _look_at_answers() -> str | None:
    """A member pays for a batch that it has requested, and for a message to it alone."""
    rig, body = Rig(), body_of("one")
    rig.shard.handle(Received(0, 1, body))
    rig.shard._turn([], rig.shard._gate.durable(rig.shard._sync.sync()))
    rig.charged.clear()
    rig.shard.handle(Received(0, 2, FetchBodies((body.ref.digest,))))
    rig.let(Send(3, Note("answer")))
    free = [name for name in ("n2", "n3") if not rig.charged[name]]
    return f"{free} pay nothing for their answers" if free else None


def _look_at_a_busy_member() -> str | None:
    """A message to a simulated member waits until that member has verified the signatures of its last event."""
    world, handled_at = World(1, Profile(clients=1, envelopes=1), engine="pbft"), list[int]()
    world.start()
    node = world.nodes[0]
    node.later(0, lambda: [node.processor.verify(bytes(32), b"statement", bytes(64)) for _ in range(1_000)])
    node.receive = lambda sender, message: handled_at.append(world.events.now_us)
    world.events.after(1, node.deliver, 1, Note("next"))
    world.events.run(1_000_000)
    return None if handled_at[0] >= processing_us(0, 1_000) else f"1,000 signatures take {handled_at[0]} us"


def _as_if_from_its_origin(original: Any) -> Any:
    def claims(self: Any, waiting: Any) -> Any:
        def maker(peer: str, frame: Frame) -> str:
            is_batch = frame.type is FrameType.BODY
            origin = decode_header(decode_body(frame.payload)[0]).origin if is_batch else None
            return peer if origin is None else self._settings.membership.name(origin)

        return original(self, [(maker(peer, frame), frame) for peer, frame in waiting])

    return claims


def _look_at_what_is_verified_ahead() -> str | None:
    """Signature workers get the signatures of a batch that its origin has sent, and not those of a relayed one."""
    pipeline = Stage(claims_in=lambda blob: [(b"key", bytes(blob), b"signature")]).pipeline
    own, relayed = (make_batch(0, origin, [bytes([origin])], 1) for origin in (1, 2))
    claims = pipeline._claims([(PBFT.membership.name(1), frame_of(body)) for body in (own, relayed)])
    verified = [statement for _, statement, _ in claims]
    return None if verified == [own.blob] else f"{len(verified)} batches are verified ahead, and the sender made one"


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
    anyio.run(heard.hear, batch, batch, batch)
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
        "bftkit.node.ingress.rate_limiter:PLENTY_PORTION_BYTES",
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
        "bftkit.node.replica_loop:ReplicaLoop.__init__",
        _answering_for_free,
        (DirectCheck(_look_at_answers),),
    ),
    Mutant(
        "work: simulated members need no time for it",
        "The work for a message takes no virtual time, so no run shows an attack on the processor.",
        "bftkit.testing.sim.processor:SimulatedProcessor.end_event",
        doing_nothing,
        (DirectCheck(_look_at_a_busy_member),),
    ),
    Mutant(
        "work: relayed batches are verified ahead",
        "Signature workers verify batches that the node then drops, and no member pays for that.",
        "bftkit.node.ingress.pipeline:VerifyPipeline._claims",
        _as_if_from_its_origin,
        (DirectCheck(_look_at_what_is_verified_ahead),),
    ),
)
"""All of them."""
