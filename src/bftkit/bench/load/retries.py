"""Retry the load generator's requests until they are answered."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import anyio

from bftkit.bench.load.own_commands import OUTAGE_PAUSE_S
from bftkit.client.client import Client
from bftkit.client.receipt import Receipt
from bftkit.errors import NotReady, OutcomeUnknown, Overloaded

T = TypeVar("T")


async def until_answered(client: Client, send: Callable[[], Awaitable[T]], *, expects_outages: bool) -> T | Receipt:
    """Return the result of `send`, or the receipt for its command if the command had to be resubmitted.

    Raises:
        NotReady: No member can serve the request, and `expects_outages` is false.
        OutcomeUnknown: The result of a command can no longer be obtained.
    """
    attempt: Callable[[], Awaitable[T | Receipt]] = send
    while True:
        try:
            return await attempt()
        except Overloaded as error:
            await anyio.sleep(error.retry_after)
        except NotReady:
            if not expects_outages:
                raise
            await anyio.sleep(OUTAGE_PAUSE_S)
        except OutcomeUnknown as error:
            if error.is_final:
                raise
            # Resubmitting under the same id executes the commands once, even if the first attempt succeeded.
            attempt = partial(client.resubmit, error.command_id)
