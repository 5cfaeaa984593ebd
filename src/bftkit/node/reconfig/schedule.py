"""Propose the hot swaps scheduled in a genesis file shortly before they are due.

A swap can be scheduled for a height, time or slot. The schedule has no effect by itself and may differ between members.
A single node with an operator key is enough to propose the change to the group.
"""

import tomllib
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import anyio
import anyio.to_thread
import msgspec

from bftkit.client.reconfigure import milliseconds
from bftkit.host.config.genesis_schema import EpochSection, SlotsSection
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.node.reconfig.proposer import RETRY_S, Proposer
from bftkit.protocol.reconfig.proposal import EngineProposal

POLL_S = 0.5
"""Polling interval for the genesis file and the current height."""
AHEAD = 2_000
"""Lead time, in batches, for proposing a hot swap that is scheduled by height."""
AHEAD_MS = 60_000
"""Lead time, in milliseconds, for proposing a hot swap that is scheduled by time."""
LATE_MS = 3_600_000
"""Grace period during which an overdue hot swap is still proposed."""


def read_schedule(path: Path, before: Sequence[EpochSection] = ()) -> Sequence[EpochSection]:
    """Read the hot swap schedule from a genesis file.

    Entries scheduled by slot are assigned the slot's start time. If the file is invalid, `before` is returned, because
    an editor may still be writing the file.
    """
    try:
        return _parse(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return before


@lru_cache(maxsize=8)  # the file is read twice a second
def _parse(text: str) -> Sequence[EpochSection]:
    content = tomllib.loads(text)
    slots = msgspec.convert(content.get("slots", {}), SlotsSection)
    entries = msgspec.convert(content.get("epochs", []), tuple[EpochSection, ...])
    times = (slots.origin, *(entry.from_time for entry in entries))
    if any(time is not None and time.tzinfo is None for time in times):
        raise ValueError("a time has no time zone")
    return tuple(_with_time(entry, slots) for entry in entries)


def _with_time(entry: EpochSection, slots: SlotsSection) -> EpochSection:
    if entry.from_slot is None:
        return entry
    return msgspec.structs.replace(entry, from_time=slots.start_of(entry.from_slot))


def due(schedule: Sequence[EpochSection], height: int, epoch_start: int, ahead_by: int = AHEAD) -> EpochSection | None:
    """Return the schedule entry to propose at `height`, or None if no entry is due.

    `epoch_start` is the last height before the current epoch. An epoch that began at or after an entry's height
    supersedes the entry, even with a different engine, because the epoch reflects a newer operator decision. If several
    entries are overdue, only the latest is returned.
    """
    heights = [(entry.from_height, entry) for entry in schedule if entry.from_height is not None]
    return _next_of([pair for pair in heights if pair[0] > epoch_start + 1], height + 1, ahead_by - 1)


def due_by_time(
    schedule: Sequence[EpochSection], now_ms: int, requested_ms: int, ahead_ms: int = AHEAD_MS
) -> EpochSection | None:
    """Return the schedule entry to propose at `now_ms`, or None if no entry is due.

    `requested_ms` is the latest time for which an epoch was requested, so entries up to that time are complete. Entries
    older than `LATE_MS` are skipped, because the log does not show whether operators have since chosen another engine.
    """
    times = [(milliseconds(entry.from_time), entry) for entry in schedule if entry.from_time is not None]
    return _next_of([pair for pair in times if pair[0] > max(requested_ms, now_ms - LATE_MS)], now_ms, ahead_ms)


def _next_of(open_entries: list[tuple[int, EpochSection]], now: int, ahead_by: int) -> EpochSection | None:
    """Select the next schedule entry to propose.

    The latest overdue entry takes priority, followed by the first entry that is due within `ahead_by`. If there is
    neither, the result is None.
    """
    open_entries.sort(key=lambda pair: pair[0])
    missed = [entry for moment, entry in open_entries if moment <= now]
    if missed:
        return missed[-1]
    return open_entries[0][1] if open_entries and open_entries[0][0] <= now + ahead_by else None


async def keep_schedule(path: Path, proposer: Proposer) -> None:
    """Propose the hot swaps scheduled in a genesis file, until cancelled.

    A node without an operator key only logs the overdue entries.
    """
    replica, changes, schedule = proposer.replica, proposer.changes, read_schedule(path)
    done_height, done_ms = 0, 0  # entries up to here are done
    ahead_by, ahead_ms = (AHEAD, AHEAD_MS) if proposer.has_key else (0, 0)
    while True:
        await anyio.sleep(to_next_tick_s(POLL_S))
        schedule = await anyio.to_thread.run_sync(read_schedule, path, schedule)
        done_ms = max(done_ms, *(link.request.change.not_before_ms for link in replica.transitions), 0)
        now_ms = changes.shown_ms()
        height = replica.commits.height
        is_refused = False
        by_height = due(schedule, height, max(done_height, replica.settings.genesis.start.height), ahead_by)
        for entry in (by_height, due_by_time(schedule, now_ms, done_ms, ahead_ms)):
            if entry is None or changes.blocking_phase():
                continue
            time_ms = milliseconds(entry.from_time) if entry.from_time is not None else 0
            if await proposer.has(entry.engine, entry.engine_options):
                # No epoch has to begin for this entry, so mark it as done: later entries would wait for it.
                if time_ms <= now_ms:
                    done_ms = max(done_ms, time_ms)
                if entry.from_height is not None and entry.from_height <= height + 1:
                    done_height = max(done_height, entry.from_height - 1)
                continue
            is_refused = not await proposer.propose(_proposal(entry, time_ms))
            # The group has just changed, so the other entry must be chosen anew.
            if not is_refused:
                break
        if is_refused:
            await anyio.sleep(RETRY_S)


def _proposal(entry: EpochSection, time_ms: int) -> EngineProposal:
    moment = f"height {entry.from_height}" if entry.from_height is not None else f"{entry.from_time}"
    if entry.from_slot is not None:
        moment = f"slot {entry.from_slot}, {moment},"
    return EngineProposal(
        engine=entry.engine,
        options=entry.engine_options,
        at=entry.from_height - 1 if entry.from_height is not None else 0,
        not_before_ms=time_ms,
        allow_downgrade=entry.allow_downgrade,
        allow_missing=entry.allow_missing,
        why=f"the genesis file schedules it from {moment} onwards",
    )
