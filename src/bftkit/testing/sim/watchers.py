"""Hooks for programs that watch a simulated run: its messages, replies and executions."""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.app.execution.requests import AnyReply, Result
from bftkit.core.batch import CommittedBatch
from bftkit.core.ids import ReplicaIndex


class Watchers(msgspec.Struct):
    """Append functions to these lists, at any time. They must change nothing; `World.events.now_us` is the time."""

    messages: list[Callable[[ReplicaIndex, ReplicaIndex, Any], None]] = []
    """Called with sender, receiver and each decoded message that a member sends; the network may still lose it."""
    replies: list[Callable[[ReplicaIndex, bytes, AnyReply], None]] = []
    """Called with a member, the key of a client, and each reply or refusal that it sends to that client."""
    executions: list[Callable[[ReplicaIndex, CommittedBatch, list[Result]], None]] = []
    """Called with a correct member, each batch that it executes, also again after a restart, and the results."""
