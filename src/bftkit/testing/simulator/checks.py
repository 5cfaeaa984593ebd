"""The invariants of `bftkit.chain.protocol.machine`, checked from outside all nodes."""

from collections import defaultdict
from collections.abc import Iterable

from bftkit.chain.protocol.application import Finalized
from bftkit.chain.protocol.block import Block, Certificate, EngineChoice
from bftkit.chain.protocol.events import Report
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.protocol.light_client import TrustedHeader, follow_headers
from bftkit.chain.protocol.machine import MAX_EARLY_MESSAGES, Machine
from bftkit.chain.protocol.messages import MAX_BLOCKS, MAX_TRANSACTIONS, Proposal, Vote
from bftkit.chain.protocol.ordering import REQUESTS_PER_VALIDATOR
from bftkit.chain.protocol.state import ChainState
from bftkit.chain.protocol.validator_set import ValidatorSet, short
from bftkit.chain.storage.store import ChainStore
from bftkit.core.statement import VerifySignature
from bftkit.errors import InvalidHeader
from bftkit.testing.violation import Violation

INVALID = b"invalid"
"""The prefix of the payloads that a correct simulated application refuses."""

MAX_LOG_BYTES = 4 << 20
"""Size that no simulated validator's log may reach."""


class ChainChecks:
    """Sees everything that correct nodes sign and finalize. Each method raises `Violation`."""

    def __init__(self, genesis: Genesis, verify: VerifySignature) -> None:
        self._genesis = genesis
        self._verify = verify
        self.byzantine: set[bytes] = set()
        """The keys of the Byzantine nodes."""
        self.blames_fairly: bool = True
        """Whether no engine is broken or run outside its fault model, so that no correct node may be blamed."""
        self.blocks: dict[int, Block] = {}
        """The final blocks by height."""
        self._trusted: dict[int, Genesis | TrustedHeader] = {genesis.initial_height - 1: genesis}
        self._signed: dict[tuple[bytes, type, int], bytes] = {}
        self._voters: defaultdict[int, dict[bytes, list[bytes]]] = defaultdict(dict)
        self._accepted: set[tuple[bytes, bytes]] = set()
        self._reported: set[tuple[bytes, int]] = set()

    @property
    def height(self) -> int:
        """The highest final block."""
        return self._genesis.initial_height - 1 + len(self.blocks)

    def validators_of(self, height: int) -> ValidatorSet:
        """Return the validators of a height whose parent is final."""
        trusted = self._trusted[height - 1]
        return trusted.validator_set if isinstance(trusted, Genesis) else trusted.validators

    @property
    def engine(self) -> EngineChoice:
        """The engine of the next block."""
        last = self.blocks.get(self.height)
        return self._genesis.engine_choice if last is None else last.header.next_engine or last.header.engine

    def accepted(self, key: bytes, block: Block) -> None:
        """Note that a node's application has accepted a block."""
        self._accepted.add((key, block.hash))

    def sent(self, key: bytes, message: Vote | Proposal) -> None:
        """Check a vote or a proposal that leaves a correct node."""
        if isinstance(message, Vote):
            self.one_signature(key, Vote, message.height, message.block_hash)
            self.signs_accepted(key, message.block_hash)
            self.one_certificate(key, message)
        elif message.block.proposer == key:
            self.one_signature(key, Proposal, message.block.height, message.block.hash)
            self.signs_accepted(key, message.block.hash)

    def one_signature(self, key: bytes, kind: type, height: int, block_hash: bytes) -> None:
        """Check that a key signs one block at each height, as a proposer and as a voter."""
        if self._signed.setdefault((key, kind, height), block_hash) != block_hash:
            raise Violation(f"one_signature: a correct key signed a second {kind.__name__} at height {height}")

    def signs_accepted(self, key: bytes, block_hash: bytes) -> None:
        """Check that a key signs only what its application has accepted."""
        if (key, block_hash) not in self._accepted:
            raise Violation(f"signs_accepted: a block was signed without the application's consent, by {short(key)}")

    def one_certificate(self, key: bytes, vote: Vote) -> None:
        """Check that the Byzantine keys could not complete certificates for two blocks at a height."""
        voters = self._voters[vote.height]
        voters.setdefault(vote.block_hash, []).append(key)
        if len(voters) > 1 and vote.height - 1 in self._trusted:
            validators = self.validators_of(vote.height)
            if sum(validators.is_supermajority([*keys, *self.byzantine]) for keys in voters.values()) > 1:
                raise Violation(f"one_certificate: two blocks have enough votes at height {vote.height}")

    def certified(self, block: Block, certificate: Certificate) -> None:
        """Check a block that a correct node has stored, as a light client would, and against all other nodes."""
        height = block.height
        if height - 1 not in self._trusted:
            raise Violation(f"certified: the parent of a final block is not final, at height {height}")
        try:
            trusted = follow_headers(self._trusted[height - 1], [(block.header, certificate)], None, self._verify)
        except InvalidHeader as error:
            raise Violation(f"certified: {error}") from None
        if not block.matches_header():
            raise Violation(f"certified: a final block does not match its header, at height {height}")
        if height not in self.blocks:
            self._check_contents(block)
            self.blocks[height], self._trusted[height] = block, trusted
        if self.blocks[height].hash != block.hash:
            raise Violation(f"one_certificate: two different blocks are final at height {height}")

    def _check_contents(self, block: Block) -> None:
        if block.payload.startswith(INVALID):
            raise Violation(f"signs_accepted: an invalid block is final at height {block.height}")
        for evidence in block.evidence:
            if evidence.validator not in self.byzantine:
                raise Violation(f"one_signature: a block has evidence against a correct key, at height {block.height}")
            if (evidence.validator, evidence.height) in self._reported:
                raise Violation(f"a block repeats earlier evidence, at height {block.height}")
            self._reported.add((evidence.validator, evidence.height))

    def in_order(self, tip: int, stored: int, height: int) -> None:
        """Check that the application is asked about the block after its tip, and `finalize` about a durable one."""
        if height != tip + 1 or height > stored:
            raise Violation(f"in_order: the application got block {height} at tip {tip}, with {stored} blocks stored")

    def restored(self, state: ChainState, result: Finalized) -> None:
        """Check the states with which a node continues from a snapshot against the chain's next block."""
        header = self.blocks[state.height + 1].header if state.height + 1 in self.blocks else None
        if header is None or (header.state_hash, header.app_hash) != (state.hash(), result.app_hash):
            raise Violation(
                f"restored: a node continues from a state that the chain did not have at height {state.height}"
            )

    def verified(self, verify: VerifySignature, key: bytes, data: bytes, signature: bytes) -> None:
        """Check a signature that a worker has reported as valid."""
        if not verify(key, data, signature):
            raise Violation(f"a worker has accepted a forged signature of {short(key)}")

    def reported(self, report: Report) -> None:
        """Check that a correct node blames only Byzantine ones, and that its engine keeps the signing rules."""
        if self.blames_fairly and (report.code == "unsigned" or report.peer not in (None, *self.byzantine)):
            raise Violation(f"a correct node is blamed: {report.text}")

    def one_epoch(self, machine: Machine) -> None:
        """Check that a node runs the engine of its epoch, and only if it is a validator."""
        epoch = machine.state.epoch
        running = None if machine.ordering is None else machine.ordering.epoch
        is_able = machine.engine_error is None and machine.syncing is None
        should_run = is_able and machine.context.key in epoch.validators
        if running != (epoch.number if should_run else None):
            raise Violation(f"one_epoch: a node in epoch {epoch.number} runs the engine of epoch {running}")

    def bounded(self, machine: Machine, store: ChainStore) -> None:
        """Check the sizes of everything that a peer can make a node keep."""
        validators, rules = len(machine.state.validators.keys), machine.context.mempool
        inboxes = machine.intake.inboxes.values() if machine.intake else ()
        batches = [len(each.waiting) + len(each.taken) for each in inboxes if each.key != machine.context.key]
        sizes: Iterable[tuple[str, int, int]] = (
            ("candidates", len(machine.height.candidates), (REQUESTS_PER_VALIDATOR + 2) * validators + 2),
            ("logged proposals", len(store.live.proposals), (REQUESTS_PER_VALIDATOR + 1) * validators + 2),
            ("early messages of one peer", max(map(len, machine.early.values()), default=0), MAX_EARLY_MESSAGES),
            ("blocks in the backlog", len(machine.backlog), MAX_BLOCKS),
            (
                "bytes in the mempool",
                machine.intake.pool.size if machine.intake else 0,
                rules.max_bytes if rules else 0,
            ),
            ("unchecked transactions of one peer", max(batches, default=0), MAX_TRANSACTIONS),
            ("bytes in the log", store.log_bytes, MAX_LOG_BYTES),
        )
        for what, size, most in sizes:
            if size > most:
                raise Violation(f"bounded: a node keeps too many {what}: {size:,}, and the limit is {most:,}")
