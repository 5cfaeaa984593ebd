"""Homes whose nodes run in a thread of the test, and a command line that returns its output."""

import json
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import anyio
from anyio.from_thread import start_blocking_portal

from bftkit.cli.applications import kind_of
from bftkit.cli.main import run


class Nodes:
    """Starts and stops the nodes of homes, in any order."""

    def __init__(self, portal):
        self._portal, self._running = portal, {}

    def start(self, *homes):
        for home in homes:
            self._running[home.path] = self._portal.start_task(partial(_serve, home))

    def stop(self, *homes):
        for path in [home.path for home in homes] or [*self._running]:
            task, stopped = self._running.pop(path)
            self._portal.call(stopped.set)
            task.result()


async def _serve(home, *, task_status):
    async with kind_of(home).open(home):
        task_status.started(stopped := anyio.Event())
        await stopped.wait()


@contextmanager
def in_thread(homes):
    with start_blocking_portal() as portal, ExitStack() as stack:
        stack.callback((nodes := Nodes(portal)).stop)
        nodes.start(*homes)
        yield nodes


class Output(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self):
        return json.loads(self.out)


def bftkit(capsys, *words) -> Output:
    capsys.readouterr()
    return Output(run([str(word) for word in words]), *capsys.readouterr())
