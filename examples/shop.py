"""A web service with three processes that share state. Each embeds a replica, and any one of them may fail.

    bftkit testnet new net --replicas 3 --engine raft --application shop:Stock
    REPLICA=net/n0 uvicorn shop:app --port 8000

Start n1 and n2 in the same way, on other ports.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse

from bftkit import Node, NotReady, OutcomeUnknown, Overloaded, Rejected, Replicated, Table, command, query


class Stock(Replicated):
    pieces: Table[str, int]

    @command
    def change(self, item: str, by: int) -> int:
        pieces = self.pieces.get(item, 0) + by
        if pieces < 0:
            raise Rejected(f"not enough {item} in stock: {-pieces} short")
        self.pieces[item] = pieces
        return pieces

    @query
    def count(self, item: str) -> int:
        return self.pieces.get(item, 0)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with Node.open(os.environ["REPLICA"], Stock()) as app.state.node:
        yield


async def explain(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, STATUS[type(error)])


STATUS = {Rejected: 409, Overloaded: 503, NotReady: 503, OutcomeUnknown: 504}
app = FastAPI(lifespan=lifespan, exception_handlers=dict.fromkeys(STATUS, explain))


async def replica(request: Request) -> Node:
    node: Node = request.app.state.node
    return node


Replica = Annotated[Node, Depends(replica)]


@app.post("/{item}")
async def change(item: str, by: int, node: Replica) -> int:
    return await node.call(Stock.change, item, by)


@app.get("/{item}")
async def count(item: str, node: Replica) -> int:
    return await node.call(Stock.count, item)
