"""Run competing bidders on trio while the cluster hot-swaps its consensus engine: python auction.py."""

import trio

from bftkit import Cluster, Node, Rejected, Replicated, command, query
from bftkit.admin import swap_engine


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
        first, second, third, _ = cluster.nodes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bidder, first, "ann")
            nursery.start_soon(bidder, second, "bob")
            report = await swap_engine(third, "hotstuff")
            print(f"{report.engine} since height {report.sealed_at}")
        print(*await cluster.call(Auction.best))


trio.run(main)
