"""What a replica loop calls in the other parts of its node."""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody
from bftkit.core.outputs import ReadIndexReady
from bftkit.failpoints.failpoints import Hit, pass_by
from bftkit.replica.outputs import AwaitTime, EnterEpoch, LoadEngine, Refuse, Report

NodeOutput = Refuse | Report | ReadIndexReady | LoadEngine | AwaitTime | EnterEpoch
"""Outputs of the replica that other parts of the node perform. `EngineLoaded` answers `LoadEngine`, `TimeReached`
answers `AwaitTime`."""


def _raise(error: Exception) -> None:
    raise error


class LoopCallbacks(msgspec.Struct, frozen=True, kw_only=True):
    """The callbacks of a `ReplicaLoop`; by default they do nothing."""

    on_output: Callable[[NodeOutput], None] = lambda output: None
    """Performs an output that is not the loop's own."""
    on_final: Callable[[int], None] = lambda delay_ms: None
    """Called with the milliseconds from the creation of each own batch to its decision."""
    on_answer: Callable[[str, int, bool], None] = lambda peer, us, is_short: None
    """Called with a member, the microseconds of work for a message to it alone, and whether that message is short."""
    before_send: Callable[[str, Any], Any] = lambda peer, message: message
    """Called with a member and a message to it alone; returns the message to send, or None."""
    on_own_batch: Callable[[BatchBody], None] = lambda body: None
    """Called with each batch that this replica has made."""
    on_signed: Callable[[bytes, bytes, bytes], None] = lambda public_key, statement, signature: None
    """Called with each vote that this replica has signed: it comes back in certificates, and needs no verification."""
    on_failure: Callable[[Exception], None] = _raise
    """Called with the error of a turn that ran in another task than the loop's own."""
    hit: Hit = pass_by
    """Called at each failpoint."""
