"""Tell the log and systemd what a node's process does after its start, and when it is ready."""

import logging
import os
import socket

import anyio

from bftkit.errors import Activity, NotReady
from bftkit.node.node import Node
from bftkit.observability.log_lines import log_event

LOOK_S = 1.0
"""Pause between two looks at a node that is not ready; one that is ready sooner logs nothing else."""

PROGRESS_S = 10.0
"""Shortest pause between two lines about the progress of one activity."""

_LOGGER = logging.getLogger("bftkit.process")


async def report_readiness(node: Node, is_listening: anyio.Event) -> None:
    """Log `not_ready` with each activity of a starting node, and then `ready`; return early if it stops."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_report_activities, node)
        await is_listening.wait()
        try:
            await node.ready()
        except NotReady:
            return  # the node logs why it has stopped
        finally:
            tasks.cancel_scope.cancel()
    report_ready(node.name)


def report_ready(name: str) -> None:
    """Tell the log and systemd that the node of this process is ready."""
    log_event(_LOGGER, logging.INFO, name, "ready", "is ready: it answers reads", pid=os.getpid())
    _notify(name, "READY=1\nSTATUS=")


async def _report_activities(node: Node) -> None:
    logged: Activity | None = None
    logged_s = 0.0
    while True:
        await anyio.sleep(LOOK_S)
        activity = node.runtime.member.health.activity() if node.runtime.is_running else None
        if activity is None or activity == logged:
            continue
        if logged is None or activity.code is not logged.code or anyio.current_time() >= logged_s + PROGRESS_S:
            logged, logged_s = activity, anyio.current_time()
            fields = {"code": activity.code.value, "done": activity.done, "total": activity.total}
            log_event(_LOGGER, logging.INFO, node.name, "not_ready", f"is not ready: {activity.text}", None, **fields)
            _notify(node.name, f"STATUS={activity.text}")


def _notify(name: str, state: str) -> None:
    """Send a state to the service manager, if there is one: see sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
    except OSError as error:
        log_event(_LOGGER, logging.WARNING, name, "not_notified", f"cannot notify systemd at {address}: {error}")
