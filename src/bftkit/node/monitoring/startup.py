"""Report startup progress and readiness to the log and to systemd."""

import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio

from bftkit.errors import Activity, NotReady
from bftkit.host.log_lines import log_event
from bftkit.host.systemd import notify

POLL_S = 1.0
"""Polling interval while a node is not ready.

No progress is logged if startup finishes within the first interval.
"""

PROGRESS_S = 10.0
"""Minimum interval between progress messages about the same startup activity.

Once the node is ready, its systemd status is refreshed at the same interval.
"""

WhyNotReady = Callable[[], Awaitable[Activity | str]]
"""A callback that returns the node's current activity, or an empty string if the node is ready.

The callback may raise NotReady if the node is not running.
"""

_LOGGER = logging.getLogger("bftkit.process")


async def report_readiness(
    name: str,
    ready: Callable[[], Awaitable[None]],
    why_not: WhyNotReady,
    has_started: anyio.Event,
    give_up: Callable[[], Awaitable[None]],
) -> None:
    """Report a node's startup progress to the log and to systemd.

    Each startup activity is logged as `not_ready`, followed by a final `ready` event. If systemd is waiting for a node
    that will never be ready, `give_up` is called, because systemd reports a failed start only when the process exits.
    """
    states: dict[str, int] = {}
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_report_activities, name, why_not)
        await has_started.wait()
        with suppress(NotReady):  # it has stopped or is frozen, and logs why
            await ready()
            while await why_not():  # in-process reads succeed before the port is open
                await anyio.sleep(POLL_S / 10)
                await ready()
            log_event(_LOGGER, logging.INFO, name, "ready", "is ready: it answers reads", pid=os.getpid())
            states["READY"] = 1
        tasks.cancel_scope.cancel()
    # READY is repeated, because a full socket drops a message, and systemd would wait for ever.
    while True:
        if not notify(name, **states, STATUS=(await _current_activity(why_not))[0] or "serving"):
            return
        if not states:
            await give_up()
        await anyio.sleep(PROGRESS_S)


async def _current_activity(why_not: WhyNotReady) -> tuple[str, dict[str, str | int | None]]:
    """Return the node's current activity as a message and as structured log fields."""
    try:
        found = await why_not()
    except NotReady:
        found = "it is starting or stopping"
    if isinstance(found, str):
        return found, {}
    return found.text, {"code": found.code.value, "done": found.done, "total": found.total}


async def _report_activities(name: str, why_not: WhyNotReady) -> None:
    logged, code, due_s = "", None, 0.0
    while True:
        await anyio.sleep(POLL_S)
        text, fields = await _current_activity(why_not)
        if text not in ("", logged) and (fields.get("code") != code or anyio.current_time() >= due_s):
            logged, code, due_s = text, fields.get("code"), anyio.current_time() + PROGRESS_S
            log_event(_LOGGER, logging.INFO, name, "not_ready", f"is not ready: {text}", None, **fields)
            notify(name, STATUS=text)
