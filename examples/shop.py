"""A web service with four processes that share state. Each embeds a node, and any one of them may fail.

    bftkit testnet new net --embedded --base-port 26650
    NODE_HOME=net/n0 uvicorn shop:app --port 8000

Start n1, n2 and n3 in the same way, on other ports.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse

from bftkit import Node, Rejected, Replicated, Table, command, query, read_config, read_private_key
from bftkit.errors import NotReady, OutcomeUnknown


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
    home = os.environ["NODE_HOME"]
    async with Node(read_config(f"{home}/node.toml"), read_private_key(f"{home}/node.key"), Stock()) as app.state.node:
        yield


async def explain(request: Request, error: Exception) -> JSONResponse:
    status = next(STATUS[kind] for kind in STATUS if isinstance(error, kind))
    return JSONResponse({"detail": str(error)}, status)


STATUS = {Rejected: 409, NotReady: 503, OutcomeUnknown: 504}
app = FastAPI(lifespan=lifespan, exception_handlers=dict.fromkeys(STATUS, explain))


async def own_node(request: Request) -> Node:
    node: Node = request.app.state.node
    return node


OwnNode = Annotated[Node, Depends(own_node)]


@app.post("/{item}")
async def change(item: str, by: int, node: OwnNode) -> int:
    return await node.call(Stock.change, item, by)


@app.get("/{item}")
async def count(item: str, node: OwnNode) -> int:
    return await node.call(Stock.count, item)
