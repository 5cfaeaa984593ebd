"""Connections between the production client and simulated members. Each is ordered, and ends with its member's run."""

import asyncio
import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import anyio

from bftkit.app.execution.requests import OpenSession, Reason, decode_request
from bftkit.client import admin_messages as admin
from bftkit.client.admin_messages import AdminRequest, AdminResponse
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.errors import NotReady, Rejected
from bftkit.node.frontend.proofs import Prover
from bftkit.node.history.waiting import Waiter
from bftkit.node.reconfig.epoch_history import epoch_history
from bftkit.replication.member.reads import Read
from bftkit.replication.replica.inputs import ConfirmationsWanted, RootWanted
from bftkit.replication.replica.outputs import EnterEpoch, SendConfirmation
from bftkit.testing.sim.client_links import ClientLinks, Line
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.world import World
from tests.batteries.schedules.histories import History

REDIAL_S = 0.1


class Links(ClientLinks):
    """Passes the replies of members to their connections."""

    def answer(self, member: int, client: Any, reply: Any) -> None:
        client.reply(reply)

    def answer_read(self, member: int, client: Any, answer: AdminResponse) -> None:
        client.respond(answer)


class ServingNode(SimulatedNode):
    """A member that also sends the notifications and the relayed confirmations of a real node."""

    history: History
    connections: list["Connection"]

    def _effect_handlers(self) -> dict[type, Any]:
        self.connections = []
        return super()._effect_handlers() | {SendConfirmation: self._send_confirmation}

    def _send_confirmation(self, effect: SendConfirmation) -> None:
        effect.requester.respond(AdminResponse(admin.CONFIRMATION, canonical(effect.confirmation)))

    def _enter_epoch(self, output: EnterEpoch) -> None:
        super()._enter_epoch(output)
        for connection in self.connections:
            connection.respond(self.epochs(admin.GetEpochs(output.settings.epoch - 1)))

    def epochs(self, request: admin.GetEpochs) -> AdminResponse:
        changes: Any = SimpleNamespace(replica=self.replica, phase=lambda: None, pauses=lambda after: ())
        history = epoch_history(changes, self.executor.height, request.after, request.nonce)
        return AdminResponse(admin.NOTIFICATION, admin.EPOCH_HISTORIES.encode(history))

    @property
    def prover(self) -> Prover:
        async def call(function: Any, *arguments: Any) -> Any:
            return function(*arguments)

        loop: Any = SimpleNamespace(state=self._disk.state, call=call)
        return Prover(self.replica, self._disk.bodies, loop, lambda: self.later(0, self.turn, RootWanted(0)), ())


class Connection:
    """A connection to a correct member."""

    tag: bytes | None = None
    one_suffices = False

    def __init__(self, connector: "Connector", index: int, node: ServingNode) -> None:
        self.connector, self.index, self.node = connector, index, node
        self.public_key, self.holder = connector.public_key, b""
        self._incarnation, self._arrives_at = node.incarnation, 0.0
        self._line = Line(cast(Any, self), is_for_copies=False)
        node.connections.append(self)

    @property
    def is_open(self) -> bool:
        return self.node.incarnation == self._incarnation and self.connector.connections.get(self.index) is self

    def delay_s(self) -> float:
        return self.connector.delay_s(self.node)

    def reply(self, reply: Any) -> None:
        self._deliver(self.connector.sink.on_replies, [canonical(reply)])

    def respond(self, answer: AdminResponse) -> None:
        self._deliver(self.connector.sink.on_answer, answer)

    def _deliver(self, receive: Any, message: Any) -> None:
        loop = self.connector.loop
        self._arrives_at = max(self._arrives_at + 1e-5, loop.time() + self.delay_s())
        loop.call_at(self._arrives_at, lambda: self.is_open and receive(self.index, message))

    def submit(self, data: bytes) -> None:
        self.node.frontend.listen(self._line)
        self.node.later(100, self.node.submit, self._line, data)

    async def serve(self, request: AdminRequest) -> None:
        try:
            if self.is_open:
                await self._serve(request.id, request.operation)
        except (NotReady, Rejected) as error:
            self.respond(AdminResponse(request.id, refusal=Reason.unavailable(str(error))))

    async def _serve(self, number: int, asked: Any) -> None:
        node = self.node
        match asked:
            case admin.Listen():
                self.tag, self.one_suffices = asked.tag, asked.one_suffices
                node.frontend.listen(self._line)
            case admin.GetEpochs():
                self.respond(node.epochs(asked))
            case admin.GetConfirmations():
                node.later(100, node.turn, ConfirmationsWanted(0, asked.nonce, self, self.public_key))
            case admin.LinearizableQuery():
                node.later(100, node.read, Read((self, number, asked.query), self.public_key, asked.epoch))
            case admin.GetBlocks() if asked.after < node.executor.height:
                await node.history.server.list_after(asked.after, Waiter(number, self.respond, b""))
            case admin.GetBodies():
                self.respond(AdminResponse(number, await node.history.server.bodies(asked)))
            case admin.ProveRow():
                self.respond(AdminResponse(number, canonical(await node.prover.prove_row(asked))))
            case admin.ProveBatch():
                self.respond(AdminResponse(number, canonical(node.prover.prove(asked.height))))
            case _:
                raise NotReady("nothing has changed")


class Connector:
    """The `bftkit.client.connector.Connector` of one run of a client."""

    def __init__(self, world: World, public_key: bytes, members: Sequence[Member], dial: Any, delay_s: Any) -> None:
        """`dial` returns a connection or None, and `delay_s` the delay of a correct member's next message."""
        self.public_key, self.delay_s = public_key, delay_s
        self.loop = asyncio.get_running_loop()
        self.connections: dict[int, Connection] = {}
        self._world, self._members, self._dial = world, members, dial

    async def run(self, sink: Any, *, task_status: Any = anyio.TASK_STATUS_IGNORED) -> None:
        self.sink = sink
        self._asked, requests = anyio.create_memory_object_stream[tuple[Connection, AdminRequest]](math.inf)

        async def serve() -> None:
            async for connection, request in requests:
                await connection.serve(request)

        try:
            async with self._asked, requests, anyio.create_task_group() as tasks:
                tasks.start_soon(serve)
                task_status.started()
                while True:
                    for index, member in enumerate(self._members):
                        self._keep(index, self._world.nodes[int(member.name[1:])])
                    await anyio.sleep(REDIAL_S)
        finally:
            self.connections.clear()

    def _keep(self, index: int, node: SimulatedNode) -> None:
        if index not in self.connections or not self.connections[index].is_open:
            self.connections.pop(index, None)
            self.sink.on_down(index, Reason.unavailable("no connection"))
            if (connection := self._dial(self, index, node)) is not None:
                self.connections[index] = connection
                self.sink.on_up(index)

    def send(self, replica: int, requests: Sequence[bytes]) -> None:
        for data in requests if replica in self.connections and self.connections[replica].is_open else ():
            if isinstance(request := decode_request(data), OpenSession):
                self._world.checkers.asks_for_session(request.nonce)
            self.connections[replica].submit(data)

    def send_notes(self, replica: int, notes: Sequence[bytes]) -> None:
        """Drop trace contexts: simulated members record no spans."""

    def ask(self, replica: int, question: bytes) -> bool:
        if replica in self.connections:
            self._asked.send_nowait((self.connections[replica], admin.ADMIN_REQUESTS.decode(question)))
        return replica in self.connections

    def follow(self, members: Sequence[Member], changed: Sequence[int]) -> None:
        self._members = members
        for index in changed:
            self.connections.pop(index, None)
