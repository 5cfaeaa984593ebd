"""What an observer reports about itself, to its program and to Prometheus."""

import msgspec


class ObserverStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How far an observer is, and its neighbours."""

    name: str
    problem: str | None
    """Why it is not ready; None if it has a source, and is in step with it."""
    epoch: int
    """The newest epoch that it has verified."""
    height: int
    """Height of the last executed block."""
    certified_height: int
    """Height of its newest certified checkpoint."""
    time_ms: int
    """Agreed time of the last executed block, in milliseconds since 1970."""
    sources: tuple[str, ...]
    """The members and observers that serve it."""
    served: tuple[str, ...]
    """The observers that it serves."""
    clients: int
    """Connections of clients."""
    commands: int
    """Commands executed since the start."""
    reads: int
    """Queries answered since the start."""


def metrics_of(status: ObserverStatus) -> list[tuple[str, str, float]]:
    """Return name, meaning and value of each metric. No name is a member's, so alerts count no observer as a voter."""
    return [
        ("bftkit_observer_ready", "1 if it has a source, and is in step with it.", status.problem is None),
        ("bftkit_observer_epoch", "The newest verified epoch.", status.epoch),
        ("bftkit_observer_height", "Height of the last executed block.", status.height),
        ("bftkit_observer_certified_height", "Height of the newest certified checkpoint.", status.certified_height),
        ("bftkit_observer_block_timestamp_seconds", "Agreed time of the last block.", status.time_ms / 1_000),
        ("bftkit_observer_sources", "Members and observers that serve it.", len(status.sources)),
        ("bftkit_observer_served", "Observers that it serves.", len(status.served)),
        ("bftkit_observer_clients", "Connections of clients.", status.clients),
        ("bftkit_observer_commands_total", "Commands executed.", status.commands),
        ("bftkit_observer_reads_total", "Queries answered.", status.reads),
    ]
