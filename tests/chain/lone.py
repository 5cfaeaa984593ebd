"""One validator with its store, an engine that does what the test says, and hand-made messages of the others."""

from functools import partial
from random import Random
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bftkit.chain import Block, Certificate, EngineChoice, Evidence, Genesis, Header
from bftkit.chain.protocol import events
from bftkit.chain.protocol.block import FinalBlock, SwapRequest, body_hashes, request_bytes, signed_bytes
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.messages import CODEC, Blocks, EngineMessage, Proposal, Status, Vote
from bftkit.chain.protocol.ordering import reference
from bftkit.chain.storage.store import ChainStore
from bftkit.core import EngineSpec, EngineStatus, FaultModel, Refs, SigningRule, inputs, outputs, statement_bytes
from bftkit.core.bounds import Digest, Signature
from bftkit.core.ids import canonical
from bftkit.core.log import CommitProof
from bftkit.core.statement import MemberSignature, SignedMessage, Statement
from bftkit.errors import ApplicationError
from bftkit.testing.engine_specs import spec_of
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.simulator.ledger import Ledger
from bftkit.testing.simulator.signing import SignatureRegistry

TIMEOUT = 500
LARGE_PAYLOAD_BYTES = 64
WALL = 10**12


class Claim(SignedMessage, frozen=True, tag=1):
    content: Digest
    refs: Refs = ()
    signature: Signature = b""

    def statement(self) -> Statement:
        return Statement("claim", 0, 0, self.content)


class NoOptions(Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Puppet:
    """An engine that records its inputs, and returns the outputs that a test has queued."""

    view = 0

    def __init__(self, context, genesis, checkpoint, records) -> None:
        self.inputs: list[Any] = []
        self.queued: list[Any] = []

    def start(self, now):
        return []

    def step(self, event):
        self.inputs.append(event)
        queued, self.queued = self.queued, []
        return queued

    def status(self):
        return EngineStatus(0, 1, 0, "normal")


PUPPET = EngineSpec(
    name="puppet",
    version="1",
    fault_model=FaultModel.BYZANTINE,
    messages=Claim,
    records=int,
    options_type=NoOptions,
    build=Puppet,
    check=lambda context, sender, message: None,
    claims=lambda sender, message: [MemberSignature(sender, message.statement(), message.signature)],
    commit_problem=lambda context, entry: "no proof" if entry.proof.links != b"proof" else None,
    signing={"claim": SigningRule()},
    suspects_leaders=True,
)


class Lone:
    """Validator 0 of a chain. The node with index `len(powers)` is a stranger."""

    def __init__(self, powers=(1, 1, 1, 1), mempool=None, **rules) -> None:
        self.mempool = mempool
        self.signatures = SignatureRegistry()
        self.keys = sorted(self.signatures.public_key(f"v{number}") for number in range(len(powers) + 1))
        self.genesis = Genesis("lone", dict(zip(self.keys, powers, strict=False)), engine="puppet", **rules)
        self.changes: dict[int, Any] = {}
        self.ledger = Ledger(self.genesis.initial_height, lambda height: self.changes.get(height, (None, None)), {})
        self.disk = SimulatedDisk(Random(0))
        self.now = 0
        self.outputs: list[Any] = []
        self.error: Exception | None = None
        self.start()

    def start(self, engine=None) -> None:
        def find(name):
            return PUPPET if name == "puppet" else spec_of(name)

        sign, verify = partial(self.signatures.sign, self.keys[0]), self.signatures.verify
        context = Context(self.genesis, self.keys[0], sign, verify, find, TIMEOUT, TIMEOUT, self.now, WALL + self.now)
        context.mempool = self.mempool
        self.store = ChainStore(self.disk, self.genesis, self.keys[0], 4_096, LARGE_PAYLOAD_BYTES)
        self.machine = Machine(context, self.store.state, self.store.live, self.ledger.tip(), self.store.first_block)
        self.step(events.Configured(engine))

    def restart(self, engine=None) -> None:
        """Lose power, and with it everything that was not synced."""
        self.disk.crash()
        self.start(engine)

    def step(self, event) -> None:
        self.perform_outputs(self.machine.step(event, self.now, WALL + self.now))

    def perform_outputs(self, produced) -> None:
        others = self.store.stage(produced)
        if self.store.needs_flush:
            self.store.flush()
        self.outputs += others
        for output in others:
            if isinstance(output, events.Call):
                self.step(self._answer(output))
            elif isinstance(output, events.Load):
                self.step(events.Loaded(self.store.read(output.first)))
            elif isinstance(output, events.Halt):
                self.error = output.error

    def _answer(self, call) -> events.Answered:
        try:
            return events.Answered(getattr(self.ledger, call.__struct_config__.tag)(*self.store.arguments_of(call)))
        except ApplicationError as error:
            return events.Answered(None, error)

    def wait(self, duration_ms: int) -> None:
        """Let time pass while the other validators report that they are as far as this one."""
        for _ in range(0, duration_ms, 50):
            self.now += 50
            for peer in range(1, len(self.keys) - 1):
                self.hear(peer, Status(self.state.height))

    def hear(self, peer: int, message) -> None:
        self.step(events.Received(self.keys[peer], canonical(message)))

    def sent(self, kind: type) -> list[Any]:
        messages = (CODEC.decode(output.data) for output in self.outputs if isinstance(output, events.Send))
        return list(dict.fromkeys(message for message in messages if isinstance(message, kind)))

    @property
    def state(self):
        return self.machine.state

    @property
    def height(self) -> int:
        return self.ledger.tip().height

    @property
    def reports(self) -> list[str]:
        return [output.text for output in self.outputs if isinstance(output, events.Report)]

    # --- The engine ---

    @property
    def engine(self) -> Puppet:
        return self.machine.ordering._engine

    def perform(self, *queued) -> None:
        """Make the engine return these outputs."""
        self.engine.queued = list(queued)
        self.machine.ordering._inbox.append(inputs.TimerFired(self.now, "test"))
        self.step(events.Tick())

    def decide(self, *blocks: Block) -> None:
        refs = tuple(reference(block.height, block.hash) for block in blocks)
        self.perform(outputs.Commit(self.machine.ordering.progress[0] + 1, refs, CommitProof()))

    def name(self, block: Block, leader: int | None) -> None:
        self.perform(outputs.FetchBatches((reference(block.height, block.hash),), (1,), leader))

    def is_available(self, block: Block) -> bool:
        events = [event for event in self.engine.inputs if isinstance(event, inputs.BatchesAvailable)]
        return any(reference(block.height, block.hash) in event.refs for event in events)

    @property
    def suspected(self) -> list[int]:
        return [event.member for event in self.engine.inputs if isinstance(event, inputs.SuspectLeader)]

    def claim(self, signer: int, content: bytes = bytes(32), refs=()) -> EngineMessage:
        data = statement_bytes(self.machine.ordering.domain, Claim(content).statement())
        return EngineMessage(self.state.epoch.number, canonical(Claim(content, refs, self.sign(signer, data))))

    # --- What the others sign ---

    def sign(self, signer: int, data: bytes) -> bytes:
        return self.signatures.sign(self.keys[signer], data)

    def proposer(self, rank: int = 0) -> int:
        """Return the index of another validator, by the order of the turns."""
        return [self.keys.index(key) for key in self.machine.height.turns.proposers if key != self.keys[0]][rank]

    def block(self, payload=b"good", *, by=None, parent=None, evidence=(), requests=(), **fields) -> Block:
        """Return a valid next block, unless the arguments say otherwise."""
        state, body = self.state, (payload, parent or self.state.certificate, tuple(evidence), tuple(requests))
        validators, engine = state.changes(self.ledger.tip())
        header = Header(
            "lone",
            state.height + 1,
            max(WALL + self.now, state.earliest_time_ms(self.genesis)),
            self.keys[self.proposer() if by is None else by],
            state.certificate.block_hash,
            *body_hashes(*body),
            self.ledger.tip().app_hash,
            state.validators.hash,
            state.hash(),
            state.epoch.engine,
            "1",
            validators,
            requests[0].engine if requests else engine,
        )
        return Block(replace(header, **fields), *body)

    def proposal(self, block: Block, signer: int | None = None) -> Proposal:
        signer = self.keys.index(block.proposer) if signer is None else signer
        return Proposal(block, self.sign(signer, signed_bytes("proposal", "lone", block.height, block.hash)))

    def propose(self, block: Block) -> Block:
        self.hear(self.keys.index(block.proposer) or 1, self.proposal(block))
        return block

    def vote(self, signer: int, block: Block) -> Vote:
        return Vote(block.height, block.hash, self.sign(signer, signed_bytes("vote", "lone", block.height, block.hash)))

    def certificate(self, block: Block, signers=(1, 2, 3)) -> Certificate:
        votes = tuple((self.keys[signer], self.vote(signer, block).signature) for signer in signers)
        return Certificate(block.height, block.hash, votes)

    def serve(self, block: Block, certificate: Certificate | None = None) -> None:
        """Claim to be ahead, and answer the request for blocks."""
        self.machine.peers._retry_at = 0
        self.hear(1, Status(block.height + 5))
        self.hear(1, Blocks((FinalBlock(block, certificate or self.certificate(block)),)))

    def grow(self, count: int = 1, signers=(1, 2, 3), **fields) -> None:
        for _ in range(count):
            block = self.block(b"", **fields)
            self.serve(block, self.certificate(block, signers))
            assert self.state.height == block.height

    def evidence(self, offender: int, height: int, hashes=(bytes(32), b"\1" * 32)) -> Evidence:
        signed = [(each, self.sign(offender, signed_bytes("vote", "lone", height, each))) for each in hashes]
        return Evidence(self.keys[offender], height, "vote", *signed)

    def request(self, signer: int, engine="pbft", height=None, version="1") -> SwapRequest:
        fields = self.state.height if height is None else height, EngineChoice(engine), version
        return SwapRequest(self.keys[signer], *fields, self.sign(signer, request_bytes("lone", *fields)))

    def accepts(self, block: Block) -> bool:
        """Return whether this validator votes for a block that its engine decides."""
        self.propose(block)
        self.decide(block)
        return any(vote.block_hash == block.hash for vote in self.sent(Vote))
