"""The invariants of `bftkit.chain.protocol.machine`, checked from outside all nodes."""

from collections import Counter, defaultdict
from collections.abc import Iterable

from bftkit.chain.formats.block import Block, BlockResult, Certificate, EngineChoice, FinalBlock, is_detached
from bftkit.chain.formats.executed import Executed
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.light_client import TrustedHeader, follow_headers
from bftkit.chain.formats.messages import MAX_BLOCKS, MAX_REQUESTS, MAX_TRANSACTIONS, Extended, Vote
from bftkit.chain.formats.shards import MAX_SHARD_BYTES
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.chain.protocol import events
from bftkit.chain.protocol.early import MAX_EARLY_MESSAGES
from bftkit.chain.protocol.epoch.ordering import REQUESTS_PER_DEPTH
from bftkit.chain.protocol.epoch.rivals import MAX_RIVALS
from bftkit.chain.protocol.events import Report
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.spreading.dispersals import EARLY_HEIGHTS, MAX_EARLY_SHARD_BYTES
from bftkit.chain.storage.store import ChainStore
from bftkit.core.statement import VerifySignature
from bftkit.errors import InvalidHeader
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.violation import Violation

INVALID = b"invalid"
"""The prefix of the payloads that a correct simulated application refuses."""

MAX_SIBLINGS = MAX_RIVALS + 4
"""Number of logged blocks with one parent that a simulated validator may keep. Those with vouchers need no room."""

MAX_RIVALS_OF_ONE = 16
"""Number of one proposer's blocks for one height that it may keep if its engine has no `voted_position`."""

MAX_LOG_BYTES = 4 << 20
"""Size that no simulated validator's log may reach."""

_MOST_EARLY_BYTES = MAX_EARLY_SHARD_BYTES + MAX_SHARD_BYTES


class ChainChecks:
    """Sees everything that correct nodes sign and commit. Each method raises `Violation`."""

    def __init__(self, genesis: Genesis, verify: VerifySignature) -> None:
        self._genesis = genesis
        self._verify = verify
        self.byzantine: set[bytes] = set()
        """The keys of the Byzantine nodes."""
        self.blames_fairly: bool = True
        """Whether no engine is broken or run outside its fault model, so that no correct node may be blamed."""
        self.engines: EngineChecks | None = None
        """Checks the engines' own invariants. Set it only if the faults stay within each engine's fault model."""
        self.blocks: dict[int, Block] = {}
        """The final blocks by height."""
        self.results: dict[int, BlockResult] = {}
        """Their certified results."""
        self.state: ChainState = ChainState.at(genesis)
        """The state after the highest final block."""
        self._trusted: dict[int, Genesis | TrustedHeader] = {genesis.initial_height - 1: genesis}
        self._certificates: dict[int, Certificate] = {}
        """The first certificate of each final block."""
        self._signed: dict[tuple[bytes, int], bytes] = {}
        self._voters: defaultdict[int, dict[BlockResult, list[bytes]]] = defaultdict(dict)
        self._extended: dict[tuple[bytes, int], tuple[bytes, bytes]] = {}
        self._accepted: set[bytes] = set()
        self._executed: set[tuple[bytes, bytes, bytes]] = set()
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
        return self.state.engine

    def accepted(self, block: Block) -> None:
        """Note that a correct application has accepted a block."""
        self._accepted.add(block.hash)

    def executed(self, key: bytes, block: Block, result: Executed) -> None:
        """Note the app hash that a node's application has computed for a block."""
        self._executed.add((key, block.hash, result.app_hash))

    def sent(self, key: bytes, vote: Vote) -> None:
        """Check a vote that leaves a correct node."""
        self.one_signature(key, vote.result)
        self.signs_accepted(key, vote.result)
        self.one_certificate(key, vote.result)

    def one_signature(self, key: bytes, result: BlockResult) -> None:
        """Check that a key signs one result at each height."""
        if self._signed.setdefault((key, result.height), result.hash) != result.hash:
            raise Violation(f"one_signature: a correct key signed a second result at height {result.height}")

    def one_extension(self, key: bytes, message: Extended) -> None:
        """Check that a key signs one extension at each height."""
        if message.signed and self._extended.setdefault((key, message.height), message.signed) != message.signed:
            raise Violation(f"one_extension: a correct key signed a second extension at height {message.height}")

    def signs_accepted(self, key: bytes, result: BlockResult) -> None:
        """Check that a key signs only its application's result, for a block that a correct application has accepted."""
        if (key, result.block_hash, result.app_hash) not in self._executed:
            raise Violation(
                f"signs_accepted: a result was signed that the application has not computed, by {short(key)}"
            )
        if result.block_hash not in self._accepted:
            raise Violation(f"signs_accepted: a block was signed that no correct application accepts, by {short(key)}")

    def one_certificate(self, key: bytes, result: BlockResult) -> None:
        """Check that the Byzantine keys could not complete certificates for two results at a height."""
        voters = self._voters[result.height]
        voters.setdefault(result, []).append(key)
        if len(voters) > 1 and result.height - 1 in self._trusted:
            is_quorum = self.validators_of(result.height).is_quorum
            if sum(is_quorum([*keys, *self.byzantine], each.next_validators) for each, keys in voters.items()) > 1:
                raise Violation(f"one_certificate: two results have enough votes at height {result.height}")

    def certified(self, block: Block, certificate: Certificate) -> None:
        """Check a block that a correct node has stored, as a light client would, and against all other nodes."""
        height = block.height
        if certificate == self._certificates.get(height) and block == self.blocks[height]:
            return  # another node has stored the same, and it has passed
        if height - 1 not in self._trusted:
            raise Violation(f"certified: the parent of a final block is not final, at height {height}")
        try:
            trusted = follow_headers(
                self._trusted[height - 1], [(block.header, certificate)], None, self._verify, allow_majority=True
            )
        except InvalidHeader as error:
            raise Violation(f"certified: {error}") from None
        if not block.matches_header():
            raise Violation(f"certified: a final block does not match its header, at height {height}")
        if height not in self.blocks:
            self._check_contents(block)
            self.blocks[height], self.results[height], self._trusted[height] = block, certificate.result, trusted
            self._certificates[height] = certificate
            self.state = self.state.after(FinalBlock(block, certificate), self._genesis)
        if self.results[height] != certificate.result:
            raise Violation(f"one_certificate: two different results are final at height {height}")

    def _check_contents(self, block: Block) -> None:
        if block.payload.startswith(INVALID):
            raise Violation(f"signs_accepted: an invalid block is final at height {block.height}")
        for evidence in block.evidence:
            if evidence.validator not in self.byzantine:
                raise Violation(f"one_signature: a block has evidence against a correct key, at height {block.height}")
            if (evidence.validator, evidence.height) in self._reported:
                raise Violation(f"a block repeats earlier evidence, at height {block.height}")
            self._reported.add((evidence.validator, evidence.height))

    def in_order(self, call: events.Call, committed: int, executed: Executed | None, stored: int) -> None:
        """Check a call of the application against what it has committed and executed, and what is durable."""
        if isinstance(call, events.Validate | events.Execute | events.Commit) and is_detached(call.block):
            raise Violation(f"in_order: the application got block {call.block.height} without its payload")
        if isinstance(call, events.Execute):
            if executed is not None or call.block.height != committed + 1:
                raise Violation(f"in_order: execute got block {call.block.height} out of turn, after block {committed}")
        elif isinstance(call, events.Commit):
            height = call.block.height
            if executed is None or (executed.height, executed.app_hash) != (height, call.certificate.result.app_hash):
                raise Violation(f"in_order: commit got block {height} without a certificate for the executed result")
            if height > stored:
                raise Violation(f"in_order: commit got block {height}, with {stored} blocks stored")
        elif isinstance(call, events.Propose | events.Validate):
            subject = call.context if isinstance(call, events.Propose) else call
            height = call.context.height if isinstance(call, events.Propose) else call.block.height
            first = committed + 1 + (executed is not None)
            if [*(block.height for block in subject.pending), height] != [*range(first, height + 1)]:
                raise Violation(f"in_order: block {height} and its pending ancestors do not start at height {first}")
            if height > committed + self._genesis.depth:
                raise Violation(f"in_order: the application got block {height}, beyond the depth after {committed}")

    def fresh(self, final_height: int, height: int) -> None:
        """Check the height of a barrier against the highest block that was final at its request."""
        if height < final_height:
            raise Violation(f"fresh: a barrier has passed at height {height}, but block {final_height} was final")

    def restored(self, state: ChainState, result: Executed, *, is_deferred: bool = False) -> None:
        """Check the states with which a node continues from a snapshot against the chain."""
        following = self.results.get(state.height + 1)
        app_hash = following.app_hash if following and is_deferred else state.app_hash
        if following is None or (following.state_hash, app_hash) != (state.hash, result.app_hash):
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
        state = machine.state
        running = None if machine.ordering is None else machine.ordering.epoch
        is_able = machine.epochs.error is None and machine.syncing is None and not machine.abstention.holds(state)
        should_run = is_able and machine.context.settings.key in state.validators
        if running != (state.epoch if should_run else None):
            raise Violation(f"one_epoch: a node in epoch {state.epoch} runs the engine of epoch {running}")

    def bounded(self, machine: Machine, store: ChainStore) -> None:
        """Check the sizes of everything that a peer can make a node keep."""
        validators, rules = len(machine.state.validators.keys), machine.context.settings.mempool
        inboxes = machine.intake.inboxes.by_source.values() if machine.intake else ()
        batches = [len(each.waiting) + len(each.taken) for each in inboxes if each.key != machine.context.settings.key]
        candidates, depth = machine.proposals.candidates if machine.proposals else (), self._genesis.depth
        drops_rivals = machine.ordering is not None and machine.ordering.voted_position is not None
        most_logged = (2 * MAX_RIVALS if drops_rivals else MAX_RIVALS_OF_ONE * validators) * depth
        logged = store.live.proposals.values()
        siblings = Counter(each.block.header.parent_hash for each in logged if len(logged) > MAX_SIBLINGS)
        sizes: Iterable[tuple[str, int, int]] = (
            ("candidates", len(candidates), 2 * REQUESTS_PER_DEPTH * depth * validators + most_logged),
            ("logged proposals", len(logged), most_logged),
            ("rivals", max(siblings.values(), default=0), MAX_SIBLINGS if drops_rivals else most_logged),
            ("early messages of one peer", max(map(len, machine.early.kept.values()), default=0), MAX_EARLY_MESSAGES),
            ("dispersals", len(machine.dispersals.assemblies), (4 * depth + 2 + EARLY_HEIGHTS) * (validators + 1)),
            ("early shards of one peer", max(machine.dispersals.early_bytes.values(), default=0), _MOST_EARLY_BYTES),
            ("pieces", len(machine.fetcher.pieces), 4 * MAX_REQUESTS + 64 * len(candidates)),
            ("blocks in the backlog", len(machine.execution.backlog), MAX_BLOCKS + 1),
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
