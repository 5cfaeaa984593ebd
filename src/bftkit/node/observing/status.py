"""The status and Prometheus metrics of an observer."""

import msgspec


class ObserverStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An observer's progress and connections."""

    name: str
    problem: str | None
    """Why the observer is not ready, or None if it has caught up with a source."""
    epoch: int
    """The latest epoch that the observer has verified."""
    height: int
    """Height of the last executed block."""
    certified_height: int
    """Height of the latest certified checkpoint."""
    time_ms: int
    """Agreed time of the last executed block, in milliseconds since 1970."""
    sources: tuple[str, ...]
    """Names of the members and observers that this observer follows."""
    served: tuple[str, ...]
    """Names of the observers that follow this observer."""
    clients: int
    """Number of client connections."""
    commands: int
    """Number of commands executed since startup."""
    reads: int
    """Number of queries answered since startup."""
    missing_blocks: int
    """Number of old blocks in the gaps that the observer is trying to fill."""


def metrics_of(status: ObserverStatus) -> list[tuple[str, str, float]]:
    """Return the name, help text and value of each metric.

    The names differ from those of member metrics, so that alerts never count an observer as a voter.
    """
    return [
        ("bftkit_observer_ready", "1 if the observer has caught up with a source.", status.problem is None),
        ("bftkit_observer_epoch", "The newest verified epoch.", status.epoch),
        ("bftkit_observer_height", "Height of the last executed block.", status.height),
        ("bftkit_observer_certified_height", "Height of the newest certified checkpoint.", status.certified_height),
        ("bftkit_observer_block_timestamp_seconds", "Agreed time of the last block.", status.time_ms / 1_000),
        ("bftkit_observer_history_missing_blocks", "Blocks in the gaps of the history.", status.missing_blocks),
        ("bftkit_observer_sources", "Number of sources that the observer follows.", len(status.sources)),
        ("bftkit_observer_served", "Number of downstream observers.", len(status.served)),
        ("bftkit_observer_clients", "Number of client connections.", status.clients),
        ("bftkit_observer_commands_total", "Commands executed.", status.commands),
        ("bftkit_observer_reads_total", "Queries answered.", status.reads),
    ]
