"""A hostile client, member and observer attack a simulated cluster, its clients, its observers and a signer.

The simulator's own checks judge the run: no exception, equal results and states, bounded memory, and only messages
that their receivers can decode. Afterwards every state must survive a snapshot, and honest clients must make progress,
before and after all members restart.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, get_args
from unittest.mock import patch

import msgspec
from msgspec.structs import replace

from bftkit.app.execution import requests
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import AnyReply, AnyRequest
from bftkit.app.execution.sessions import SessionTable
from bftkit.app.execution.user_code import near_fixed_depth
from bftkit.app.typed.machine import interface_of
from bftkit.app.typed.replay import KeyedCall
from bftkit.batteries.store import Store
from bftkit.core.authority import Grant
from bftkit.core.batch import BatchBody, BatchHeader, decode_header
from bftkit.core.ids import DECODE_ERRORS, SIGNATURE_BYTES, canonical
from bftkit.core.statement import SignedMessage, Statement
from bftkit.core.votes import Evidence
from bftkit.errors import WireError
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import AnyControl, ReportEvidence, decode_control
from bftkit.protocol.wire.envelope import Envelope, decode_envelope, encode_envelope
from bftkit.protocol.wire.framing import HEADER_BYTES, FrameType, frame_header
from bftkit.replication.member.codec import PeerCodec, body_frame
from bftkit.replication.member.gossip.effects import CloseGossip, SendGossip
from bftkit.replication.member.gossip.messages import (
    TO_OBSERVER,
    TO_SOURCE,
    BeginVisit,
    ClaimSlot,
    PassOn,
    ToObserver,
    ToSource,
)
from bftkit.replication.replica.messages import AnyReplicaMessage
from bftkit.replication.signer.machine import SignerMachine, SignerRecord, first_record
from bftkit.replication.signer.messages import SignAnswer, SignRequest
from bftkit.testing.checks.safety import Violation
from bftkit.testing.checks.tagged_machine import TaggedMachine, tagged
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.authorities import HOSTILE, authority_key
from bftkit.testing.sim.signing import SignatureRegistry
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import RUN_STACK_DEPTH, WIDE_LIMITS, liveness_bound_ms, settle
from tests.hostile.corpus import Corpus, type_info
from tests.hostile.moves import Move
from tests.hostile.record import Record
from tests.replication.observer.simulated.overlay import Overlay

SIGNED = bytes(SIGNATURE_BYTES)
MOVE_MS, BATCH_MS = 1, 10
"""Virtual time after a move, and after one that has to be ordered before the next batch can be."""


class Scenario(NamedTuple):
    engine: str
    seed: int
    setting: str
    """One of `SETTINGS`."""


_USUAL = Profile(
    duration_ms=2_000, clients=2, envelopes=10**6, think_ms=300, reads=0.3, encoded=True, clock_ms=250,
    session_reply_bytes=24, checkpoint_interval=4, snapshot_positions=8,
)  # fmt: skip
SETTINGS = {
    "typed": replace(_USUAL, workers=2),
    "swaps": replace(_USUAL, swaps=2, signers=4),
    "governed": replace(_USUAL, governs=True),
    "absence": replace(_USUAL, crashes=2, down_ms=(200, 600), keeps_history=True),
    "hostile learner": _USUAL,
    "honest learner": _USUAL,
    "typed absence": replace(_USUAL, crashes=2, down_ms=(200, 600)),
}


def routes_of(engine: str) -> dict[str, tuple[type, ...]]:
    """Return the types of messages on each route."""
    spec, of_clients = load_engine(engine), get_args(AnyRequest)
    return {
        "client to member": of_clients,
        "client to observer": of_clients,
        "observer to member": (*get_args(ToSource), *of_clients),
        "observer to source": (*get_args(ToSource), *of_clients),
        "source to observer": get_args(ToObserver),
        "member to member": (*get_args(AnyReplicaMessage | spec.messages), Envelope),
        "member in a batch": (*of_clients, *get_args(AnyControl), BatchHeader),
        "member to client": get_args(AnyReply),
        "member to signer": (SignRequest,),
        "signer to member": (SignAnswer,),
    }


class _Signatures(SignatureRegistry):
    """Accepts any signature of an attacker's key. So attackers sign all that they can, without code for each type."""

    def __init__(self) -> None:
        super().__init__()
        self.hostile: set[bytes] = set()

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        is_own = public_key in self.hostile and len(signature) == SIGNATURE_BYTES
        return is_own or super().verify(public_key, statement, signature)


@dataclass(eq=False)
class _Connection:
    """The end of an attacker's connection at its victim."""

    public_key: bytes
    holder: bytes
    corpus: Corpus

    def perform(self, effect: SendGossip | CloseGossip, read_body: Callable[[bytes], Any]) -> None:
        if isinstance(effect, SendGossip):
            self.corpus.add(TO_OBSERVER.decode(effect.payload(read_body)))


def _decoded(message: Any, union: Any) -> Any:
    """Return a message as a receiver decodes it; None if it does not."""
    try:
        return msgspec.msgpack.decode(canonical(message), type=union)
    except DECODE_ERRORS:
        return None


class Attack:
    def __init__(self, scenario: Scenario, record: Record) -> None:
        self.scenario, self.record, self.corpus = scenario, record, Corpus()
        engine, seed, setting = scenario
        workload = Workload(Store, interface_of(Store).make_command, WIDE_LIMITS) if "typed" in setting else None
        replicas = 5 if setting.endswith(("governed", "learner")) else 4
        with patch("bftkit.testing.sim.world.SignatureRegistry", _Signatures):
            self.world = world = World(seed, SETTINGS[setting], engine=engine, replicas=replicas, workload=workload)
        self.member = world.nodes[-1 if setting == "hostile learner" else world.choices.random("attacker").randrange(4)]
        self.victims = [node for node in world.nodes if node is not self.member]
        self.key = world.signatures.public_key("hostile client")
        self.random = world.choices.random("hostile")
        self.ambushes: defaultdict[tuple[str, type], deque[Move]] = defaultdict(deque)
        """Moves that wait to replace the attacker's next genuine message of their type, such as a requested one."""
        world.signatures.hostile.add(self.key)
        if world.tolerated:
            world.signatures.hostile.add(world.settings.membership.public_key(self.member.index))
            world.members.distrust(self.member.index, "hostile", self._alter_for_member)
        world.checkers.hostile_clients |= world.signatures.hostile
        world.watchers.messages.append(self._overhear)
        world.watchers.replies.append(lambda member, key, reply: self.corpus.add(reply))
        self.overlay = Overlay(world)
        self._connections: dict[Any, _Connection] = {}
        self._signer_log = [first_record(world.settings.genesis)]

    # -- the run --------------------------------------------------------------------------------------

    def run(self, moves: Sequence[Move]) -> None:
        world = self.world
        world.start()
        if self.scenario.setting.endswith("learner"):
            self._demote()
        self.source = self.overlay.add(self.victims[0].first.name, discovers=False)
        self.source.send = self._alter_for_observer
        self.observer = self.overlay.add(self.source.name, discovers=False)
        self._advance(300)
        for move in moves:
            self._play(move)
            # Before a later request can remove what this one has left in the state.
            for node in filter(lambda node: node.alive, self.victims[:1]):
                SessionTable(node.executor.limits).load(node.executor.sessions.dump())
        self._advance(500)
        self.ambushes.clear()
        self._expect_recovery()
        if not world.tolerated:
            self._lie_to_trusting_members(moves)

    def _lie_to_trusting_members(self, moves: Sequence[Move]) -> None:
        """A crash-tolerant group promises nothing if a member lies, except that no message crashes a replica."""
        self.world.signatures.hostile.add(self.world.settings.membership.public_key(self.member.index))
        self.world.links.answer = self.world.links.answer_read = lambda *reply: None
        self.world.checkers.applied = lambda member, batch, results: None
        self.source.crash()
        for node in self.world.nodes:
            self.world.members.distrust(node.index, "it trusts a hostile member")
        for move in moves:
            if move.route in ("member to member", "member in a batch"):
                self._play(move)

    def _play(self, move: Move) -> None:
        getattr(self, "_" + move.route.replace(" ", "_"))(move)
        self._advance(BATCH_MS if move.route == "member in a batch" else MOVE_MS)
        if self._is_throttled():  # or further messages would only pile up in its connections
            self._advance(2_000, lambda: not self._is_throttled())

    def _is_throttled(self) -> bool:
        return any(node.alive and node.honest and not node.reads(self.member.index) for node in self.victims)

    def _advance(self, ms: int, until: Callable[[], bool] | None = None) -> bool:
        return self.world.events.run(self.world.events.now_us + 1_000 * ms, until)

    def _demote(self) -> None:
        """Make the last member a learner."""
        genesis, members = self.world.settings.genesis, self.world.settings.membership.members
        config = replace(genesis.config, epoch=1, members=members[:-1], learners=members[-1:])
        self.world.operators.request(genesis, Change(config, expires=10**6))
        assert self._advance(20_000, lambda: not self.world.nodes[-1].replica.settings.has_vote)

    def _expect_recovery(self) -> None:
        world = self.world
        self.record.begin_step()
        settle(world)
        for node in filter(lambda node: node.alive, self.victims):
            copy = Executor(TaggedMachine(node.workload.new_machine()), node.first.genesis, world.signatures.verify)
            copy.restore(node.executor.snapshot())
            if copy.roots() != node.executor.roots():
                raise Violation(f"the state of n{node.index} does not survive a snapshot")
        for node in world.nodes:
            world.members.switch_off(node)
        for node in world.nodes:
            world.members.switch_on(node)
        for observer in (self.source, self.observer):
            observer.crash()
            observer.start()
        self.record.begin_step()
        probe = world.add_client("after the restart", 1)
        if not self._advance(liveness_bound_ms(world), lambda: probe.done):
            raise Violation("no progress after all members have restarted")
        self.overlay.settle([self.source, self.observer], 60_000)

    # -- genuine messages -----------------------------------------------------------------------------

    def _overhear(self, sender: int, receiver: int, message: Any) -> None:
        if not isinstance(message, BatchBody):
            self.corpus.add(message)
        elif message.ref.origin != self.member.index:
            contents = decode_control(message.blob) if message.ref.control else requests.decode_batch(message.blob)
            self.corpus.add((decode_header(message.header), contents))

    def _own(self, move: Move) -> Any:
        """Return the message of a move. For age 0 it begins as a valid one that only the attacker can sign."""
        settings, nonce = self.member.replica.settings, bytes([move.pick % 4]) * 16
        genuine: Any = None
        match move.kind if move.age == 0 else None:
            case requests.OpenSession:
                genuine = requests.OpenSession(self.key, nonce, SIGNED, self._endorsement())
            case requests.RevokeGrant:
                genuine = requests.RevokeGrant(self.key, nonce, self._endorsement().grant, SIGNED, SIGNED)
            case requests.CloseSession:
                genuine = requests.CloseSession(self.key, nonce, SIGNED)
            case requests.ReadRequest:
                genuine = requests.ReadRequest(self.key, self.random.randbytes(16), self._command(), SIGNED)
            case requests.SignedCommands:
                genuine = self._envelope(move.pick)
            case kind if kind is ReportEvidence and settings.has_vote:
                vote = Statement(next(iter(settings.spec.signing), ""), 0, 1, bytes(32))
                evidence = Evidence(settings.own, vote, SIGNED, replace(vote, content=nonce * 2), SIGNED)
                genuine = ReportEvidence(settings.epoch, settings.membership.public_key(settings.own), evidence)
        return move.message(self.corpus, genuine)

    def _endorsement(self) -> requests.Endorsement:
        """Return one of a few grants of the attacker's own authority, which expire within two seconds."""
        issuer, time_ms = authority_key(self.world.signatures, HOSTILE).public_key, self.victims[0].executor.time_ms
        self.world.signatures.hostile.add(issuer)
        name, expires_ms = self.random.choice("ab"), (time_ms // 1_000 + 2) * 1_000
        grant = Grant(HOSTILE, issuer, "client", name, self.key, expires_ms, signature=SIGNED)
        return requests.Endorsement(grant, time_ms, SIGNED)

    def _command(self) -> bytes:
        call = self.member.workload.make_command(self.random)
        keyed = canonical(KeyedCall(self.random.randbytes(1), self.victims[0].executor.time_ms, call))
        return tagged(0, self.random.choice([call, call, keyed]))

    def _envelope(self, pick: int) -> requests.SignedCommands | None:
        def own() -> list[Any]:
            return [session for session in self.victims[0].executor.sessions if session.public_key == self.key]

        if not own():
            self._client_to_member(Move("client to member", requests.OpenSession, (), 0, pick))
            if not self._advance(50, lambda: bool(own())):
                return None
        session, commands = own()[pick % len(own())], [self._command() for _ in range(1 + pick % 7)]
        last = min(session.low + session.executed.bit_length(), 2**63)
        encoded = msgspec.Raw(canonical(commands))
        return requests.SignedCommands(session.id, last + 1, len(commands), last, encoded, SIGNED)

    # -- clients and observers ------------------------------------------------------------------------

    def _victim(self, move: Move) -> Any:
        running = [node for node in self.victims if node.alive]
        return running[move.pick % len(running)]

    def _request(self, route: str, message: Any, host: Any, port: Any) -> None:
        if port not in self._connections:
            self._connections[port] = _Connection(self.key, b"hostile", self.corpus)
            port.connect(self._connections[port])
        self.record.note(route, message)
        port.receive(self._connections[port], [canonical(message)])
        host.run_when_resumed(host.turn)

    def _client_to_member(self, move: Move) -> None:
        message, node = self._own(move), self._victim(move)
        self._request(move.route, message, node, node.member.requests)

    def _client_to_observer(self, move: Move) -> None:
        self._request(move.route, self._own(move), self.source, self.source.machine.requests)

    def _gossip(self, route: str, message: Any, host: Any, server: Any) -> None:
        if self._connections.get(server) not in server.visitors:
            self._connections[server] = _Connection(self.key, b"hostile observer", self.corpus)
            server.connect(self._connections[server], ())
            server.receive(self._connections[server], map(canonical, (BeginVisit(b""), ClaimSlot())))
        self.record.note(route, message)
        message = PassOn((canonical(message),)) if isinstance(message, AnyRequest) else message
        server.receive(self._connections[server], [canonical(message)])
        host.run_when_resumed(host.turn)

    def _observer_to_member(self, move: Move) -> None:
        message, node = self._own(move), self._victim(move)
        self._gossip(move.route, message, node, node.member.observers)

    def _observer_to_source(self, move: Move) -> None:
        self._gossip(move.route, self._own(move), self.source, self.source.machine.observers)

    def _source_to_observer(self, move: Move) -> None:
        if self.observer.machine.sources.faults:  # it avoids the attacker now, until it restarts
            self.observer.crash()
            self.observer.start()
        links = list(self.observer.machine.sources.neighbours)
        if move.pick % 4 or not links:
            self.ambushes[move.route, move.kind].append(move)
        else:
            self.record.note(move.route, message := move.message(self.corpus))
            links[0].arrive(canonical(message))

    def _alter_for_observer(self, effect: SendGossip | CloseGossip) -> None:
        if isinstance(effect, SendGossip):
            codec = TO_OBSERVER if isinstance(effect.message, ToObserver) else TO_SOURCE
            self.corpus.add(genuine := codec.decode(effect.payload(self.source.disk.bodies.get)))
            waiting = self.ambushes["source to observer", type(genuine)]
            if waiting and codec is TO_OBSERVER and not isinstance(effect.connection, _Connection):
                self.record.note("source to observer", message := waiting.popleft().message(self.corpus, genuine))
                self.world.events.after(effect.connection.delay_us, effect.connection.other.arrive, canonical(message))
                return
        self.source.transmit(effect)

    # -- members --------------------------------------------------------------------------------------

    @property
    def _may_lie(self) -> bool:
        return self.member.alive and not self.member.honest

    def _send(self, route: str, message: Any, receivers: Iterable[int], encode: Callable[[], bytes]) -> None:
        with suppress(WireError):  # no frame holds it
            frame = encode()
            role = "member" if self.member.replica.settings.has_vote else "learner"
            self.record.note(route.replace("member", role, 1), message)
            for receiver in receivers:
                self.world.send(self.member.instance, receiver, frame)

    def _frame(self, message: Any) -> bytes:
        settings = self.member.replica.settings
        if isinstance(message, SignedMessage):
            message = replace(message, signature=message.signature or SIGNED)
        if isinstance(message, AnyReplicaMessage | settings.spec.messages):
            frame = b"".join(PeerCodec(settings).encode(message).buffers)
            with suppress(WireError):
                self.corpus.add(decode_envelope(frame[HEADER_BYTES:]))
            return frame
        payload = canonical(message)
        if not isinstance(message, Envelope):
            payload = encode_envelope(settings.epoch, b"", 0, payload)
        return frame_header(self.random.choice([FrameType.VOTE, FrameType.CONTROL]), len(payload)) + payload

    def _member_to_member(self, move: Move) -> None:
        if self._may_lie:
            if move.pick % 2:
                self.ambushes[move.route, move.kind].append(move)
            message, receivers = move.message(self.corpus), self.victims if move.pick % 3 else [self._victim(move)]
            self._send(move.route, message, [node.index for node in receivers], partial(self._frame, message))

    def _alter_for_member(self, receiver: int, genuine: Any) -> list[tuple[int, Any]]:
        if not (waiting := self.ambushes["member to member", type(genuine)]):
            return [(receiver, genuine)]
        message = waiting.popleft().message(self.corpus, genuine)
        self._send("member to member", message, [receiver], partial(self._frame, message))
        return []

    def _member_in_a_batch(self, move: Move) -> None:
        if not self._may_lie:
            return
        is_header = move.kind is BatchHeader
        message = self._own(move._replace(kind=requests.SignedCommands, edits=()) if is_header else move)
        is_control, is_read = isinstance(message, AnyControl), isinstance(message, requests.ReadRequest)
        entries, replica = [message], self._victim(move).replica
        if not is_control and move.pick % 2:  # requests that repeat or contradict each other
            entries += [self._own(move._replace(kind=type(message), edits=())), message]
        count = sum(each.count if isinstance(each, requests.SignedCommands) else 1 for each in entries) % 2**64
        number = replica.commits.used.low[self.member.index] + 1
        header = BatchHeader(replica.settings.epoch, self.member.index, count, is_control, number, SIGNED, is_read)
        if is_header:
            readings = self.corpus.example(type_info(BatchHeader), move.age).readings
            message = header = move.message(self.corpus, replace(header, readings=readings))
        receivers = [node.index for node in self.victims]
        self._send(
            move.route, message, receivers, lambda: b"".join(body_frame(canonical(header), canonical(entries)).buffers)
        )

    def _member_to_client(self, move: Move) -> None:
        if self._may_lie and self.member.replica.settings.has_vote:
            self.record.note(move.route, message := move.message(self.corpus))
            for client in self.world.clients if (reply := _decoded(message, AnyReply)) else ():
                client.receive(self.member.index, reply)

    # -- signers --------------------------------------------------------------------------------------

    def _member_to_signer(self, move: Move) -> None:
        """Ask a signer that restarts before each request, so that all its records are read back."""
        node, signatures = self.member, self.world.signatures
        keys = {node.first.membership.public_key(node.index)}
        signer = SignerMachine(node.first.name, self._signer_log, keys, load_engine, signatures.verify)
        settings, votes = node.replica.settings, (self.corpus.example(type_info(Statement), move.age),)
        genuine = SignRequest(1, settings.epoch, settings.genesis.digest(), votes, node.replica.transitions)
        self.record.note(
            move.route, message := move.message(self.corpus, genuine if move.kind is SignRequest else None)
        )
        if request := _decoded(message, SignRequest):
            verdict = signer.handle(request)
            self.corpus.add(msgspec.msgpack.decode(canonical(verdict.answer(lambda *_: SIGNED)), type=SignAnswer))
            if verdict.record is not None:
                self._signer_log.append(msgspec.msgpack.decode(canonical(verdict.record), type=SignerRecord))

    def _signer_to_member(self, move: Move) -> None:
        """Answer the next request of the attacker's own member, which must stay up whatever its signer says."""
        node = self.member
        if not (self._may_lie and node.signer):
            return
        ask = partial(node.signer.ask, node)

        def answer(request: SignRequest) -> None:
            node._performers[SignRequest] = ask
            genuine = SignAnswer(request.number, request.epoch, (SIGNED,) * len(request.statements))
            self.record.note(
                move.route, message := move.message(self.corpus, genuine if move.kind is SignAnswer else None)
            )
            if decoded := _decoded(message, SignAnswer):
                node.later(0, node.turn, decoded)
            ask(request)

        node._performers[SignRequest] = answer


def attack(scenario: Scenario, moves: Sequence[Move], record: Record) -> None:
    """Play moves against a new cluster; raise Violation, or the exception of a victim."""
    with record.watching():
        near_fixed_depth(Attack(scenario, record).run, moves, RUN_STACK_DEPTH)
