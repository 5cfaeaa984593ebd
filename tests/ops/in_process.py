"""A home's node in a thread of the test's process."""

from contextlib import asynccontextmanager, contextmanager

from anyio.from_thread import start_blocking_portal

from bftkit.cli.applications import kind_of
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
