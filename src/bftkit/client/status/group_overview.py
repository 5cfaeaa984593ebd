"""Summarize the groups and machines of a sharded cluster from their replicas' statuses.

A faulty member can report anything, so each value is the median or the most common value within the group.
"""

from collections.abc import Sequence
from statistics import median_low, mode
from typing import Literal

import msgspec

from bftkit.client.status.causes import Survey, diagnose, tolerance_in
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.protocol.reconfig.tolerance import Tolerance


class GroupRow(msgspec.Struct, frozen=True, kw_only=True):
    """Summary of one group.

    Engine, epoch and height are null if no member answers.
    """

    group: int
    health: Literal["healthy", "degraded", "no_quorum"]
    summary: str
    can_decide: bool
    tolerates: int
    """How many more members can fail without the group losing its quorum."""
    tolerance: Tolerance | None
    """The group's current Byzantine fault tolerance, or null if too few members answer."""
    engine: str | None
    epoch: int | None
    height: int | None
    leader: str | None
    """The leader's name, or null if there is no quorum or leaders rotate."""
    leaders_rotate: bool
    members: list[str]
    answering: list[str]


class MachineRow(msgspec.Struct, frozen=True):
    """Summary of one machine: the groups that it belongs to, responds in, and leads."""

    id: str
    groups: list[int]
    answers: list[int]
    leads: list[int]


def group_row(group: int, statuses: Sequence[NodeStatus | SilentNode]) -> GroupRow:
    """Summarize a group, given one status per member."""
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
    """Summarize each machine in these groups, sorted by name."""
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
    """Summarize the health of all groups in one sentence."""
    words = {"no_quorum": "without a quorum", "degraded": "degraded", "healthy": "healthy"}
    counts = {word: sum(row.health == health for row in rows) for health, word in words.items()}
    subject = f"Group {rows[0].group} alone" if len(rows) == 1 else f"{len(rows)} groups"
    return f"{subject}: {', '.join(f'{count} {word}' for word, count in counts.items() if count)}."
