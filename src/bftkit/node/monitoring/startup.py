"""Report to the log and to systemd what a node's process does after its start, and when it is ready."""

import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio

from bftkit.errors import Activity, NotReady
from bftkit.host.log_lines import log_event
from bftkit.host.systemd import notify

LOOK_S = 1.0
"""Pause between two looks at a node that is not ready; one that is ready sooner logs nothing else."""

PROGRESS_S = 10.0
"""Shortest pause between two lines about the progress of one activity, and between two looks at a ready node."""

WhyNotReady = Callable[[], Awaitable[Activity | str]]
"""Returns what a node does, or an empty text if it serves; may raise NotReady while the node does not run."""

_LOGGER = logging.getLogger("bftkit.process")


async def report_readiness(
    name: str,
    ready: Callable[[], Awaitable[None]],
    why_not: WhyNotReady,
    has_started: anyio.Event,
    give_up: Callable[[], Awaitable[None]],
) -> None:
    """Log `not_ready` with each activity of a starting node, and then `ready`; keep systemd's status up to date.

    Calls `give_up` if systemd waits for a node that will never be ready: only the end of the process fails a start.
    """
    states: dict[str, int] = {}
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_report_activities, name, why_not)
        await has_started.wait()
        with suppress(NotReady):  # it has stopped or is frozen, and logs why
            await ready()
            while await why_not():  # its own program can read before its port is open
                await anyio.sleep(LOOK_S / 10)
                await ready()
            log_event(_LOGGER, logging.INFO, name, "ready", "is ready: it answers reads", pid=os.getpid())
            states["READY"] = 1
        tasks.cancel_scope.cancel()
    # READY is repeated, because a full socket drops a message, and systemd would wait for ever.
    while True:
        if not notify(name, **states, STATUS=(await _look(why_not))[0] or "it serves"):
            return
        if not states:
            await give_up()
        await anyio.sleep(PROGRESS_S)


async def _look(why_not: WhyNotReady) -> tuple[str, dict[str, str | int | None]]:
    """Return what a node does, as a sentence and as the fields of a log line."""
    try:
        found = await why_not()
    except NotReady:
        found = "it starts or stops"
    if isinstance(found, str):
        return found, {}
    return found.text, {"code": found.code.value, "done": found.done, "total": found.total}


async def _report_activities(name: str, why_not: WhyNotReady) -> None:
    logged, code, due_s = "", None, 0.0
    while True:
        await anyio.sleep(LOOK_S)
        text, fields = await _look(why_not)
        if text not in ("", logged) and (fields.get("code") != code or anyio.current_time() >= due_s):
            logged, code, due_s = text, fields.get("code"), anyio.current_time() + PROGRESS_S
            log_event(_LOGGER, logging.INFO, name, "not_ready", f"is not ready: {text}", None, **fields)
            notify(name, STATUS=text)
