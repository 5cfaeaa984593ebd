"""Hooks for programs that watch a simulated run: its messages, replies and executions."""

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
    """Called with sender, receiver and each decoded message that a member sends; the network may still lose it."""
    replies: list[Callable[[ReplicaIndex, bytes, AnyReply], None]] = []
    """Called with a member, the key of a client, and each reply or refusal that it sends to that client."""
    executions: list[Callable[[ReplicaIndex, CommittedBatch, list[Result]], None]] = []
    """Called with a correct member, each batch that it executes or re-executes after a restart, and the results."""
