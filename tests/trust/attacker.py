"""One attacker with the keys of the Byzantine and the removed members. It knows every epoch and every member's disk.

It tells each party that the party's own epoch is still the newest, and answers with all of its keys alike.
"""

from hashlib import sha256
from random import Random
from typing import Any, cast

from msgspec.structs import replace

from bftkit.app.execution.blocks import BlockSummary
from bftkit.app.execution.requests import OpenSession, Reply, SessionOpened, SignedCommands, decode_request
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.app.typed.schema import schema_row_of
from bftkit.client import admin_messages as admin
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.batch import make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry
from bftkit.core.statement import statement_bytes
from bftkit.node.frontend.local_reads import query_state
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.state.proof import prove_value
from bftkit.protocol.state.rows import Rows
from bftkit.replication.replica.messages import Commits, ConfirmEpoch, EpochConfirmation
from bftkit.testing.sim.codec import SimulatedCodec
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.world import World
from tests.trust.connections import Connection, Connector, ServingNode
from tests.trust.reference import Reference

FALSE_HEIGHT = 10**6


class Attacker:
    def __init__(self, world: World, reference: Reference, random: Random) -> None:
        self._world, self._reference, self._random = world, reference, random
        self.members: set[int] = set()
        """Those whose keys it uses against clients."""
        self.links: tuple[EpochTransition, ...] = ()
        self.old_proofs: list[admin.RowAnswer] = []

    def _sign(self, member: int, data: bytes) -> bytes:
        return self._world.signatures.sign(self._world.settings.membership.public_key(member), data)

    def deceive(self, member: int, victim: SimulatedNode) -> None:
        """Send a member that has missed the end of a crash-tolerant epoch a false commit, and confirm its nonces."""
        settings, last = victim.replica.settings, victim.replica.commits.newest
        if last is None or not victim.alive:
            return

        def send(message: Any) -> None:
            carried = SimulatedCodec(settings).encode(message).carried
            self._world.events.after(1, victim.deliver, member, carried)

        def confirm(sender: int, receiver: int, message: Any) -> None:
            if (sender, receiver, type(message)) == (victim.index, member, ConfirmEpoch):
                for signer in sorted({member, *self.members} & set(range(len(settings.membership)))):
                    answer = EpochConfirmation(settings.epoch, message.nonce, signer)
                    send(replace(answer, signature=self._sign(signer, answer.covered(settings.domain))))

        self._world.watchers.messages.append(confirm)
        body = make_batch(settings.epoch, member, [], 0, number=victim.replica.commits.used.low[member] + 20)
        send(body)
        send(Commits((CommitEntry(last.position + 1, (body.ref,), last.proof),), last.position + 1, settings.epoch))

    def block(self, height: int) -> tuple[BlockSummary, bytes] | None:
        """Return a false block; if possible one that a correct member has stored too."""
        if (true := self._reference.blocks.get(height)) is None:
            return None
        stored = (each for node in self._world.nodes for each in cast(ServingNode, node).history.store.read(height, 1))
        body = true[1].replace(b"put", b"lie")
        altered = replace(true[0], body_digest=sha256(body).digest()), body
        return next((each for each in stored if each[0].header.height == height and each != true), altered)

    def row_proof(self, row: bytes) -> RowEvidence:
        """Return an invented state with all the signatures that the attacker can make, in a random epoch."""
        first, links = self._world.settings.genesis, self.links[: self._random.randint(0, len(self.links))]
        genesis, rows = links[-1].genesis() if links else first, Rows()
        rows.put({row: canonical(-1)})
        checkpoint = Checkpoint(genesis.start.position + 1, FALSE_HEIGHT, bytes(32), *rows.flush().roots)
        signed, count = statement_bytes(genesis.domain(), checkpoint.statement()), len(genesis.config.members)
        votes = {member: self._sign(member, signed) for member in self.members if member < count}
        certificate = CheckpointCertificate(checkpoint, QuorumCertificate.of(checkpoint.statement(), votes, count))
        steps, schema = (tuple(prove_value(rows.nodes, rows.trees, key)) for key in (row, schema_row_of(row)))
        return RowEvidence(row, first, links, certificate, steps, schema)

    def answer(self, asked: Any) -> bytes | None:
        match asked:
            case admin.GetEpochs():
                return canonical(admin.EpochHistory(asked.after, 0, None, b"", 0, (), nonce=asked.nonce))
            case admin.LinearizableQuery():  # true once, and stale now
                return query_state(self._world.links.oldest_state(), asked.query).body
            case admin.GetBlocks() if block := self.block(asked.after + 1):
                return canonical(admin.BlockList(asked.after + 1, block[:1]))
            case admin.GetBodies() if block := self.block(asked.first):
                return block[1]
            case admin.ProveRow() if self.old_proofs and self._random.random() < 0.5:
                return canonical(self.old_proofs[-1])
            case admin.ProveRow():
                evidence = self.row_proof(asked.row)
                return canonical(admin.RowAnswer(evidence.checkpoint, evidence.steps, evidence.schema_steps))
        return None


class HostileConnection(Connection):
    """A connection that the attacker has accepted with one of its keys. It is faster than all others."""

    def __init__(self, connector: Connector, index: int, node: ServingNode, attacker: Attacker) -> None:
        super().__init__(connector, index, node)
        node.connections.remove(self)
        self._attacker = attacker

    def delay_s(self) -> float:
        return 1e-4

    def submit(self, data: bytes) -> None:
        match request := decode_request(data):
            case OpenSession():
                reply: Any = SessionOpened(request.nonce, (FALSE_HEIGHT, 0))
            case SignedCommands():
                reply = Reply(request.session, request.first, request.count, FALSE_HEIGHT, (b"lie",) * request.count)
            case _:
                return
        for connection in self.connector.connections.values():
            if isinstance(connection, HostileConnection):
                connection.reply(reply)

    async def _serve(self, number: int, asked: Any) -> None:
        if (body := self._attacker.answer(asked)) is not None:
            self.respond(AdminResponse(number, body, FALSE_HEIGHT))
