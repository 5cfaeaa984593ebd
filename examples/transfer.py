"""Move money between the groups of a sharded cluster, exactly once: ``python transfer.py``.

A command cannot span groups, so a transfer takes three commands from `sharded_bank.py`:

1. `send`, in the sender's group, moves the amount from the account into a row of `outbox`.
2. `receive`, in the receiver's group, verifies the proof of that row, pays, and stores a row in `received`.
3. `settle`, in the sender's group, verifies the proof of that row, and removes the one in `outbox`.

`deliver` relays the proofs. It is untrusted: it may crash, run twice, or forge a proof. For brevity, any client may
send from any account; see `chain.py` for account ownership.
"""

import anyio
from sharded_bank import Bank, Transfer

from bftkit import Client, Cluster


async def deliver(client: Client | Cluster, transfer: Transfer) -> None:
    """Finish a transfer that `Bank.unsettled` lists. After an error, call it again if it is still listed."""
    sent = await client.prove(Bank.outbox, (transfer.sender, transfer.number), timeout=60)
    await client.call(Bank.receive, transfer.receiver, sent.encode())
    paid = await client.prove(Bank.received, (transfer.receiver, transfer.sender, transfer.number), timeout=60)
    await client.call(Bank.settle, transfer.sender, paid.encode())


async def main() -> None:
    """Send money to another group, and print the balances."""
    async with Cluster.in_memory(4, Bank, groups=2, genesis_arguments={"balances": {"ann": 100}}) as cluster:
        await cluster.call(Bank.send, "ann", "eve", 30)
        for group in cluster.groups:
            for transfer in await group.call(Bank.unsettled):
                await deliver(cluster, transfer)
        for name in ("ann", "eve"):
            print(f"{name} in group {cluster.group_of(name)} has {await cluster.call(Bank.balance, name)}")


if __name__ == "__main__":
    anyio.run(main)
