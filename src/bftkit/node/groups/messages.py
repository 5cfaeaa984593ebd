"""Control messages between a supervisor and its workers.

Peer and client traffic bypasses the supervisor.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Literal

import msgspec

from bftkit.node.monitoring.histograms import Distribution


class WorkerRequest(IntEnum):
    """A one-byte request from the supervisor for a `WorkerReport`."""

    STATES = 0
    METRICS = 1
    RELOAD = 2
    """Reload the settings and then report the group states."""


class GroupState(msgspec.Struct, frozen=True):
    """The state of one group on one machine."""

    mode: Literal["starting", "running", "frozen", "failed", "silent"]
    """The group's lifecycle state.

    A "failed" group is restarted automatically. "silent" means that the group's worker is unresponsive and will be
    killed unless it recovers.
    """
    problem: str
    """The reason why the group cannot serve requests, or an empty string if the group is ready."""
    worker: int
    """Process ID of the group's worker."""
    has_invalid_files: bool = False
    """Whether the group failed because of invalid files, which a restart alone will not fix."""


class WorkerReport(msgspec.Struct, frozen=True, tag=True):
    """The states and metrics of a worker's groups, excluding groups that this machine is not a member of."""

    request: WorkerRequest
    groups: dict[int, GroupState]
    metrics: dict[int, dict[str, Mapping[tuple[str, ...], float | bool | Distribution]]]


class WorkerLog(msgspec.Struct, frozen=True, tag=True):
    """A log record that a worker forwards to its supervisor."""

    attributes: dict[str, Any]
