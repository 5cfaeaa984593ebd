"""The epoch of a simulated member: it wraps outgoing messages, verifies incoming ones, and holds early ones back."""

from typing import Any, get_args

from bftkit.core.batch import BatchBody
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import VerifySignature
from bftkit.node.ingress.next_epoch_buffer import NextEpochBuffer
from bftkit.node.ingress.pipeline import Opened
from bftkit.replica.message_validation import REDUNDANT, IsRedundant, nothing_is_redundant
from bftkit.replica.messages import CROSS_EPOCH_MESSAGES
from bftkit.replica.settings import ReplicaSettings
from bftkit.testing.sim.codec import FrameCodec, OpenedMessages, SharedOpening, VerificationRecord, VerifyStage
from bftkit.testing.sim.network import EpochMessage


class EpochContext:
    """Messages of one member in one epoch. With `frames`, they travel as bytes, as between real nodes."""

    def __init__(
        self,
        settings: ReplicaSettings,
        verify: VerifySignature,
        opened: OpenedMessages,
        *,
        frames: bool,
        is_redundant: IsRedundant = nothing_is_redundant,
        hash_bodies: bool = False,
    ) -> None:
        self.settings = settings
        record = VerificationRecord(verify)
        self._stage = VerifyStage(settings, record.verify, is_redundant, hash_bodies=hash_bodies)
        self._codec = FrameCodec(settings, record.verify, is_redundant) if frames else None
        self.frames: FrameCodec = self._codec or FrameCodec(settings, verify)
        """Tests whether a message can be encoded, also if messages travel by reference."""
        opening = self._codec.open if self._codec is not None else self._open_reference
        of_engine = frozenset(get_args(settings.spec.messages) or (settings.spec.messages,))

        def is_redundant_here(sender: ReplicaIndex, message: Any) -> bool:
            return type(message) in of_engine and is_redundant(settings, sender, message)

        self._open = SharedOpening(opened, settings.domain, opening, is_redundant_here, record).open
        self._early: NextEpochBuffer[Any] = NextEpochBuffer()

    def wrap(self, message: Any) -> Any:
        """Return a message as it travels."""
        if self._codec is not None:
            return self._codec.frame(message)
        return EpochMessage(self.settings.epoch, message) if self.settings.epoch else message

    def open(self, sender: ReplicaIndex, carried: Any) -> Opened | None:
        """Return the verified message. Raises WireError if it is invalid.

        A message of a later epoch cannot be verified yet, so it is held back until `early`.
        """
        opened = self._open(sender, carried)
        own = self.settings.epoch
        if opened is not None and opened.message is None and (opened.epoch is None or opened.epoch > own):
            self._early.hold(sender, carried, len(carried) if isinstance(carried, bytes) else 0)
        return opened

    def is_for_replica(self, opened: Opened) -> bool:
        """Return whether the replica needs this message, or at least the fact that its sender is in another epoch."""
        if opened.message is None:
            return opened.epoch not in (None, self.settings.epoch)
        return opened.message is not REDUNDANT

    def _open_reference(self, sender: ReplicaIndex, carried: Any) -> Opened:
        epoch, message = (carried.epoch, carried.message) if type(carried) is EpochMessage else (0, carried)
        if type(message) is BatchBody:
            return Opened(self._stage.body(message), None)
        if epoch != self.settings.epoch and not isinstance(message, CROSS_EPOCH_MESSAGES):
            return Opened(None, epoch)
        return Opened(self._stage.open(sender, message), epoch)

    def early(self) -> list[tuple[ReplicaIndex, Any]]:
        """Remove and return the messages that arrived before their epoch had begun here."""
        return self._early.release()
