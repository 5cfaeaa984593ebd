"""An object refuses callers outside its event loop, and says what to use instead."""

import asyncio
import os
import threading

import anyio
import pytest

from bftkit.errors import NotReady
from bftkit.host.embedding.home import Home


@pytest.mark.anyio
async def test_the_own_loop_is_accepted_in_any_task():
    home = Home("this node")
    home.require()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.to_thread.run_sync, lambda: None)
        home.require()


@pytest.mark.anyio
async def test_another_thread_is_refused():
    home = Home("this node")
    with pytest.raises(NotReady, match=r"this node belongs to the event loop of another thread; use bftkit\.blocking"):
        await anyio.to_thread.run_sync(home.require)


def test_another_loop_of_the_same_thread_is_refused():
    async def make():
        return Home("this client")

    async def use(home):
        home.require()

    home = asyncio.run(make())
    with pytest.raises(NotReady, match=r"another event loop; .* the fixture and its tests need the same loop scope"):
        asyncio.run(use(home))


def test_a_forked_child_is_refused():
    home = Home("this node")
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            home.require()
        except NotReady as error:
            os.write(writer, str(error).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert os.read(reader, 200) == b"this node belongs to the parent process; open a new instance in this process"
    os.close(reader)
    os.close(writer)
    assert threading.active_count()
