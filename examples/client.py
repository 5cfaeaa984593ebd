"""An external client that retries commands without executing any of them twice.

bftkit testnet new net --application bftkit.batteries.counter:Counter
bftkit up net --detach
python client.py
bftkit down net
"""

import anyio

from bftkit import Client, OutcomeUnknown, Overloaded, Receipt, encode_call
from bftkit.batteries.counter import Counter

TIMEOUT_S = 2.0


async def submit_once(client: Client, command: bytes) -> Receipt:
    """Wait for the result of a command, however long the cluster is overloaded or without a quorum."""
    pending = None
    while True:
        try:
            if pending is None:
                return await client.submit(command, timeout=TIMEOUT_S)
            return await client.resubmit(pending, timeout=TIMEOUT_S)
        except Overloaded as error:  # the command was not accepted
            pending = None
            await anyio.sleep(error.retry_after)
        except OutcomeUnknown as error:  # the command may be in flight, so do not submit a second copy
            if error.is_final:
                raise
            pending = error.command_id


async def main() -> None:
    async with Client.open("net") as client:
        async with anyio.create_task_group() as tasks:
            for _ in range(100):  # all tasks share one client
                tasks.start_soon(submit_once, client, encode_call(Counter.add, 1))
        print(await client.call(Counter.value))


if __name__ == "__main__":
    anyio.run(main)
