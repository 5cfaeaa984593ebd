"""A courier that moves money between clusters, exactly once: ``python transfer.py bank-0 bank-1``.

A command cannot span clusters, so a transfer takes three commands from `transfer_bank.py`:

1. `send`, in the sender's cluster, moves the amount from the account into a row of `outbox`.
2. `receive`, in the receiver's cluster, verifies the proof of that row, pays, and stores a row in `received`.
3. `settle`, in the sender's cluster, verifies the proof of that row, and removes the one in `outbox`.

The courier relays the proofs. It has no state and is untrusted: it may crash, run twice, or forge a proof. Run it
periodically. For brevity, any client may send from any account; see `chain.py` for account ownership.
`docs/library/several-clusters.md` shows how to create the clusters.
"""

import sys
from itertools import permutations
from typing import Any

import anyio
from transfer_bank import Bank, Transfer
from transfer_peers import Peers

from bftkit import BftkitError, Client, Cluster, NotProved, RoutingClient, RowProof


async def shorten(proof: RowProof[Any], source: int, target: Client | Cluster) -> bytes:
    """Pass the target the epochs that it lacks, one per command, and return the rest of the proof."""
    transitions, rest = proof.split(await target.call(Peers.anchor, source))
    for transition in transitions:
        await target.call(Peers.advance, source, transition)
    return rest


async def deliver(transfer: Transfer, source: Client | Cluster, target: Client | Cluster) -> None:
    """Finish a transfer that `Bank.unsettled` lists. After an error, call it again if it is still listed."""
    sent = await source.prove(Bank.outbox, (transfer.target, transfer.number), timeout=60)
    await target.call(Bank.receive, transfer, await shorten(sent, transfer.source, target))
    paid = await target.prove(Bank.received, (transfer.source, transfer.number), timeout=60)
    await source.call(Bank.settle, transfer, await shorten(paid, transfer.target, source))


async def main(directories: list[str]) -> int:
    """Deliver the unsettled transfers of every cluster, and return 1 if some remain for the next run."""
    failures: list[Exception] = []

    async def deliver_all(source: int, target: int) -> None:
        try:
            client = await clusters.client(source)
            while transfers := await client.call(Bank.unsettled, target):
                for transfer in transfers:
                    await deliver(transfer, client, await clusters.client(target))
                    print(f"delivered {transfer.amount} from {transfer.sender} to {transfer.receiver}")
        except (BftkitError, NotProved) as error:
            print(f"from cluster {source} to cluster {target}: {error}", file=sys.stderr)
            failures.append(error)

    async with RoutingClient.open(directories) as clusters, anyio.create_task_group() as tasks:
        # One task for each pair, so that a cluster that is down delays only its own transfers.
        for source, target in permutations(range(clusters.count), 2):
            tasks.start_soon(deliver_all, source, target)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(anyio.run(main, sys.argv[1:]))
