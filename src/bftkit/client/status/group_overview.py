"""The groups and machines of a sharded cluster at a glance, from the statuses of their replicas.

A faulty member may report any figure. So each figure is a median, or what most members of its group say.
"""

from collections.abc import Sequence
from statistics import median_low, mode
from typing import Literal

import msgspec

from bftkit.client.status.causes import Survey, diagnose, tolerance_in
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.protocol.reconfig.tolerance import Tolerance


class GroupRow(msgspec.Struct, frozen=True, kw_only=True):
    """One group. Engine, epoch and height are null if no member answers."""

    group: int
    health: Literal["healthy", "degraded", "no_quorum"]
    summary: str
    can_decide: bool
    tolerates: int
    """How many more members may stop."""
    tolerance: Tolerance | None
    """The Byzantine faults that it tolerates right now; null if too few members answer."""
    engine: str | None
    epoch: int | None
    height: int | None
    leader: str | None
    """Null without a quorum, and where leaders rotate."""
    leaders_rotate: bool
    members: list[str]
    answering: list[str]


class MachineRow(msgspec.Struct, frozen=True):
    """One machine, with the groups that it is a member of, answers in, and leads."""

    id: str
    groups: list[int]
    answers: list[int]
    leads: list[int]


def group_row(group: int, statuses: Sequence[NodeStatus | SilentNode]) -> GroupRow:
    """Return the row of a group; `statuses` has an entry for each member."""
    survey, diagnosis = Survey(statuses), diagnose(statuses)
    answering = survey.answering
    kinds = [(status.engine, status.epoch, status.view_for_each_position) for status in answering]
    engine, epoch, rotates = mode(kinds) if kinds else (None, None, False)
    leader = mode(status.leader for status in answering) if diagnosis.can_decide and not rotates else None
    return GroupRow(
        group=group,
        health="no_quorum" if not diagnosis.can_decide else "degraded" if diagnosis.causes else "healthy",
        summary=diagnosis.summary,
        can_decide=diagnosis.can_decide,
        tolerates=diagnosis.tolerates,
        tolerance=tolerance_in(statuses),
        engine=engine,
        epoch=epoch,
        height=median_low(status.height for status in answering) if answering else None,
        leader=leader if leader in survey.running or leader in survey.heard else None,
        leaders_rotate=rotates,
        members=survey.names,
        answering=[status.id for status in answering],
    )


def machine_rows(rows: Sequence[GroupRow]) -> list[MachineRow]:
    """Return a row for each machine that is in any of these groups, in the order of their names."""
    return [
        MachineRow(
            name,
            [row.group for row in rows if name in row.members],
            [row.group for row in rows if name in row.answering],
            [row.group for row in rows if name == row.leader],
        )
        for name in sorted({name for row in rows for name in row.members})
    ]


def overall(rows: Sequence[GroupRow]) -> str:
    """Return one sentence about all groups."""
    words = {"no_quorum": "without a quorum", "degraded": "degraded", "healthy": "healthy"}
    counts = {word: sum(row.health == health for row in rows) for health, word in words.items()}
    subject = f"Group {rows[0].group} alone" if len(rows) == 1 else f"{len(rows)} groups"
    return f"{subject}: {', '.join(f'{count} {word}' for word, count in counts.items() if count)}."
