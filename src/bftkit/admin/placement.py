"""Choose the machines of each group of a sharded cluster."""

from collections.abc import Sequence


def place_groups(machines: Sequence[str], groups: int, replication: int) -> list[tuple[str, ...]]:
    """Return the members of each group; the numbers of groups on two machines differ by one at most."""
    return [
        tuple(machines[(group * replication + seat) % len(machines)] for seat in range(replication))
        for group in range(groups)
    ]
