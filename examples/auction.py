"""Run competing bidders while the cluster hot-swaps its consensus engine: python auction.py."""

import anyio

from bftkit import Cluster, Node, Rejected, Replicated, command, query


class Auction(Replicated):
    winner: str = ""
    price: int = 0

    @command
    def bid(self, name: str, price: int) -> None:
        if price <= self.price:
            raise Rejected(f"{name} must bid more than {self.price}")
        self.winner, self.price = name, price

    @query
    def best(self) -> tuple[str, int]:
        return self.winner, self.price


async def bidder(node: Node, name: str) -> None:
    for price in range(1, 21):
        try:
            await node.call(Auction.bid, name, price)
        except Rejected as refusal:
            print(refusal)


async def main() -> None:
    async with Cluster.in_memory(4, Auction, engine="pbft") as cluster:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(bidder, cluster.nodes[0], "ann")
            tasks.start_soon(bidder, cluster.nodes[1], "bob")
            await cluster.swap_engine("hotstuff")
            status = cluster.nodes[0].validator.status()
            print(f"{status.engine.name} runs at height {status.height}")
        print(*await cluster.call(Auction.best))


anyio.run(main)
