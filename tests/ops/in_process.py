"""A home's node in a thread of the test's process, and commands that run beside it."""

import io
import json
from contextlib import asynccontextmanager, contextmanager, redirect_stdout

from anyio.from_thread import start_blocking_portal

from bftkit.cli.applications import kind_of
from bftkit.cli.main import run
from bftkit.ops.control import control_socket


@contextmanager
def node_in(home, backend="asyncio", tools=control_socket):
    """Run a node with its control socket or other tools. Yield a function that waits for a height."""

    @asynccontextmanager
    async def opened():
        async with kind_of(home).open(home) as validator, tools(validator, home):
            yield validator

    with start_blocking_portal(backend) as portal, portal.wrap_async_context_manager(opened()) as validator:
        yield lambda height: portal.start_task_soon(validator.wait_for_height, height).result(120)


def command(*words, code=0):
    """Run a command with --json, and return its document, or a list if it prints several."""
    with redirect_stdout(output := io.StringIO()):
        assert run([*map(str, words), "--json"]) == code, output.getvalue()
    documents = [json.loads(line) for line in output.getvalue().splitlines()]
    return documents[0] if len(documents) == 1 else documents
