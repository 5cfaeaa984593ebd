"""Hooks for observing the messages, replies and executed batches in a simulated run."""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.app.execution.requests import AnyReply, Result
from bftkit.core.batch import CommittedBatch
from bftkit.core.ids import ReplicaIndex


class Watchers(msgspec.Struct):
    """Callbacks that observe a simulated run.

    Append functions to these lists at any time. A callback must not modify the run. The current virtual time is
    `World.events.now_us`.
    """

    messages: list[Callable[[ReplicaIndex, ReplicaIndex, Any], None]] = []
    """Callbacks that receive the sender, receiver and decoded message for each send, even if the message is lost."""
    replies: list[Callable[[ReplicaIndex, bytes, AnyReply], None]] = []
    """Callbacks that receive the member, the client's public key and the reply whenever a member answers a client."""
    executions: list[Callable[[ReplicaIndex, CommittedBatch, list[Result]], None]] = []
    """Callbacks that receive the member, batch and results whenever a correct member executes a batch.

    Batches that are executed again after a restart are reported again.
    """
