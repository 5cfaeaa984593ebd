"""The result of executed jobs, which the apply loop returns to the node."""

from typing import Any

import msgspec

from bftkit.app.execution.executor import Answer
from bftkit.core.batch import BatchBody
from bftkit.protocol.reconfig.commands import Followed
from bftkit.replication.member.effects import BatchAnswers
from bftkit.replication.replica.outputs import Execute


class ApplyResult(msgspec.Struct):
    """The result of one call into the worker thread."""

    batches: list[BatchAnswers] = []
    """Replies to clients."""
    events: list[Any] = []
    """Events to pass to the replica."""
    commands: int = 0
    """Number of commands and other requests in the executed batches."""
    applied: int = 0
    """Number of commands that the application has executed."""
    executed: list[Execute] = []
    """Log positions that have been fully executed."""
    begun: list[Execute] = []
    """The log position that has been only partly executed, if any."""
    followed: list[Followed] = []
    """Reconfiguration commands and other changes to the reconfiguration state."""
    invalid: list[tuple[int, BatchBody]] = []
    """Batches with a malformed or forged request, each with its height."""
    undone: list[Any] = []
    """Jobs left for the next call.

    The first job may be partly done.
    """
    is_full: bool = False
    """Whether the call ended early because the disk is full."""

    @property
    def answers(self) -> list[Answer]:
        """Return the client replies for all executed batches."""
        return [answer for batch in self.batches for answer in batch.answers]
