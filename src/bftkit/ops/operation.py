"""The tools that run inside a node's process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bftkit.chain import Validator
from bftkit.ops.audit.recorder import audit_log
from bftkit.ops.control import control_socket
from bftkit.ops.health.process import process_health
from bftkit.ops.home import Home
from bftkit.ops.monitoring.traces import exported_traces


@asynccontextmanager
async def operate(validator: Validator, home: Home) -> AsyncIterator[None]:
    """Run the operators' tools beside a validator, for the duration of an ``async with`` block.

    `bftkit node run` does this. A program that starts its validator itself may do the same, on asyncio or trio.

    Args:
        validator: A running validator.
        home: The validator's directory.

    Yields:
        Nothing, once the tools have started.
    """
    async with (
        audit_log(validator, home),
        process_health(validator),
        control_socket(validator, home),
        exported_traces(validator, home.name),
    ):
        yield
