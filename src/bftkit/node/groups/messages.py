"""What a supervisor and its workers send each other over a socket pair. Frames of peers and clients do not pass."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Literal

import msgspec

from bftkit.node.monitoring.metrics import Distribution


class WorkerRequest(IntEnum):
    """A request for a `WorkerReport`, as one byte."""

    STATES = 0
    METRICS = 1
    RELOAD = 2
    """As STATES, after the worker has read its settings again."""


class GroupState(msgspec.Struct, frozen=True):
    """The state of one group on one machine."""

    mode: Literal["starting", "running", "frozen", "failed", "silent"]
    """A group that has failed is started again. A silent one has a worker that does not answer, and is killed if
    that lasts."""
    problem: str
    """Why it cannot serve now; empty if it can."""
    worker: int
    """Process id of its worker."""
    has_invalid_files: bool = False
    """Whether it has failed in a way that another start alone does not mend."""


class WorkerReport(msgspec.Struct, frozen=True, tag=True):
    """The groups of a worker, without those that this machine is no member of."""

    request: WorkerRequest
    groups: dict[int, GroupState]
    metrics: dict[int, dict[str, Mapping[tuple[str, ...], float | bool | Distribution]]]


class WorkerLog(msgspec.Struct, frozen=True, tag=True):
    """A log record of a worker."""

    attributes: dict[str, Any]
