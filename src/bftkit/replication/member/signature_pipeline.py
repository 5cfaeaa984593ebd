"""Use the worker pipeline to verify signatures before the member decodes the messages that carry them.

All frames of one proposal go to the same worker, so its cache already holds the votes that reappear in certificates.
Votes take priority over proposals, and proposals over client requests.

Workers only add valid signatures to the member's verification cache; the member still validates every frame itself. A
slow, stuck or dead worker can therefore delay a message, but never lose it (decision 0039).
"""

from contextlib import suppress

from bftkit.core.pipeline import WorkerPipeline
from bftkit.core.statement import SignedBytes, VerifySignature
from bftkit.errors import WireError
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.codec import PeerCodec
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import PeerFrame, Verified, Verify

MIN_ITEMS = 8
"""Minimum backlog of frames or requests at which signature workers are used.

A smaller backlog is verified inline, because a round trip to a worker costs as much as a few verifications.
"""

JOB_ITEMS = 256
"""Maximum number of frames and signatures in one job, which is about 16 ms of work."""

CAPACITY = (1_024, 1_024, 1_024)
"""Capacity of each shard's channel, by priority.

The member verifies any overflow itself.
"""

JOB_TIMEOUT_MS = 100
"""How long the member waits for a worker before it verifies the signatures itself."""

Item = tuple[bytes, int, PeerFrame | SignedBytes]
"""The routing key, the priority, and the frame or signature to verify."""


class SignaturePipeline(WorkerPipeline[PeerFrame | SignedBytes]):
    """A worker pipeline that emits its jobs as `Verify` effects and caches the verified signatures."""

    def __init__(self, context: MemberContext, verifier: Verifier, workers: int, min_items: int) -> None:
        super().__init__(workers, CAPACITY, JOB_ITEMS, JOB_TIMEOUT_MS)
        self.min_items = min_items
        self._context = context
        self._verifier = verifier

    def end_turn(self) -> None:
        """Emit a job for each idle worker that has queued items."""
        context = self._context
        for shard, items in self.dispatch(context.now).items():
            frames = [item for item in items if isinstance(item, PeerFrame)]
            claims = [item for item in items if not isinstance(item, PeerFrame)]
            context.effects.append(Verify(shard, frames, claims))
            context.call_later(JOB_TIMEOUT_MS, self._on_timeout)

    def verified(self, result: Verified) -> None:
        """Cache the signatures that a worker found valid, and complete its job."""
        for claim in result.valid:
            self._verifier.add(*claim)
        self.complete(result.shard)

    def _on_timeout(self) -> None:
        context = self._context
        if (deadline := self.expire(context.now)) is not None:
            context.call_later(deadline - context.now, self._on_timeout)


def valid_signatures(job: Verify, codec: PeerCodec | None, verify: VerifySignature) -> list[SignedBytes]:
    """Run a job in a worker and return its valid signatures.

    Without a codec, verify only client signatures.
    """
    valid: list[SignedBytes] = []

    def note(public_key: bytes, statement: bytes, signature: bytes) -> bool:
        is_valid = verify(public_key, statement, signature)
        if is_valid:
            valid.append((public_key, statement, signature))
        return is_valid

    for claim in job.claims:
        note(*claim)
    for frame in job.frames:
        if codec is not None and frame.sender < len(codec.settings.membership.replicas):
            with suppress(WireError):  # the member will hit the same error and count it
                codec.open(frame.sender, Frame(FrameType(frame.type), frame.payload), note)
    return valid
