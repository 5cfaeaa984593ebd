"""What follows from the final blocks, and the rules that the next block must keep."""

from itertools import pairwise

import msgspec

from bftkit.chain.protocol.application import Finalized
from bftkit.chain.protocol.block import (
    Block,
    Certificate,
    EngineChoice,
    Evidence,
    FinalBlock,
    Header,
    SwapRequest,
    certificate_problem,
    request_bytes,
    signed_bytes,
)
from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.core.statement import VerifySignature

MAX_DEPARTED = 512
"""Maximum number of former validators that can be reported. The lightest are forgotten first, and then the oldest."""

REQUEST_MAX_AGE = 64
"""Number of blocks for which a swap request is valid, so that a withdrawn request cannot be replayed much later."""


class Epoch(msgspec.Struct, frozen=True, array_like=True):
    """A run of blocks with the same validators, powers and engine."""

    number: int
    """Height of the last block before the epoch."""
    handoff: bytes
    """Hash of that block. Its certificate could not serve, because validators hold different ones."""
    validators: ValidatorSet
    engine: EngineChoice
    recent_voters: tuple[bytes, ...] = ()
    """The signers of the parent certificate in that block, which were running a moment ago."""


class ChainState(msgspec.Struct, frozen=True, array_like=True):
    """The state after a final block. Except for `certificate`, it is the same on every node."""

    certificate: Certificate
    """This node's certificate for the last block. At the genesis it has no votes."""
    time_ms: int
    app_hash: bytes | None
    """The app hash in the last block, or None at the genesis."""
    last_validators: ValidatorSet
    """The validators that certified the last block."""
    epoch: Epoch
    """The epoch of the next block."""
    swap_height: int = 0
    """Height of the last block that changed the engine or its options."""
    departed: dict[bytes, tuple[int, int]] = {}
    """For keys that have lost power and may still be reported, their highest power and their last height with it."""
    offenders: dict[bytes, int] = {}
    """The height up to which evidence against a key is refused: its last reported equivocation, or its entry."""
    priorities: tuple[int, ...] = ()
    """How much each validator is owed turns as the first proposer, in the order of the keys. The lowest is 0."""
    engine_version: str = ""
    """The version of the engine for the next block, or empty at the genesis."""

    @classmethod
    def at(cls, genesis: Genesis) -> "ChainState":
        """Return the state before the first block."""
        height, validators = genesis.initial_height - 1, genesis.validator_set
        epoch = Epoch(height, genesis.hash, validators, genesis.engine_choice)
        certificate, priorities = Certificate(height, genesis.hash, ()), (0,) * len(validators.keys)
        return cls(certificate, genesis.time_ms, None, validators, epoch, priorities=priorities)

    @property
    def height(self) -> int:
        """Height of the last final block."""
        return self.certificate.height

    @property
    def validators(self) -> ValidatorSet:
        """The validators of the next block."""
        return self.epoch.validators

    def hash(self) -> bytes:
        """Return the hash of everything but the votes."""
        epoch, last = self.epoch, (self.height, self.certificate.block_hash, self.time_ms, self.last_validators.hash)
        running = epoch.number, epoch.handoff, epoch.validators.hash, epoch.engine, epoch.recent_voters
        tables = (tuple(sorted(table.items())) for table in (self.departed, self.offenders))
        app_hash = () if self.app_hash is None else (self.app_hash,)
        rest = self.priorities, self.engine_version
        return hash_of("state", *last, app_hash, *running, self.swap_height, *tables, *rest)

    @property
    def first_proposer(self) -> int:
        """The index of the validator that is owed most once it has earned its power for the next block."""
        powers, start = self.validators.quorum.powers, (self.height + 1) % len(self.priorities)
        indices: list[int] = [*range(start, len(powers)), *range(start)]
        return max(indices, key=lambda index: self.priorities[index] + powers[index])

    def _next_priorities(self, validators: ValidatorSet) -> tuple[int, ...]:
        """Pay for the next block's first turn, as in Tendermint, and carry the priorities over to the set after it.

        A new key starts below any debt, so moving stake between keys gains no turns.
        """
        priorities = [
            priority + power for priority, power in zip(self.priorities, self.validators.quorum.powers, strict=True)
        ]
        priorities[self.first_proposer] -= sum(self.validators.quorum.powers)
        if validators is not self.validators:
            kept = {
                key: priority
                for key, priority in zip(self.validators.keys, priorities, strict=True)
                if key in validators
            }
            floor = max(kept.values(), default=0) - 2 * sum(validators.quorum.powers)
            priorities = [max(floor, kept.get(key, floor)) for key in validators.keys]
        lowest = min(priorities)
        return tuple(priority - lowest for priority in priorities)

    def after(self, final: FinalBlock, genesis: Genesis) -> "ChainState":
        """Return the state after the next block."""
        block, header, epoch = final.block, final.block.header, self.epoch
        expired = block.height - genesis.evidence_max_age
        departed = {key: each for key, each in self.departed.items() if each[1] > expired}
        offenders = self.offenders | {each.validator: each.height for each in block.evidence}
        if header.next_validators is not None or header.next_engine is not None:
            validators, engine = header.next_validators or epoch.validators, header.next_engine or epoch.engine
            # A key may have been forgotten with its offences, which must not be reported again when it returns.
            known = {*epoch.validators.keys, *departed}
            offenders |= {key: block.height for key in validators.keys if key not in known}
            powers = validators.powers
            for key, power in epoch.validators.stakes:
                if powers.get(key, 0) < power:
                    departed[key] = max(power, departed.get(key, (0, 0))[0]), block.height
            departed = dict(sorted(departed.items(), key=lambda each: (each[1], each[0]))[-MAX_DEPARTED:])
            epoch = Epoch(block.height, block.hash, validators, engine, block.parent_certificate.signers)
        return ChainState(
            final.certificate,
            block.time_ms,
            header.app_hash,
            self.validators,
            epoch,
            self.swap_height if header.next_engine is None else block.height,
            departed,
            {key: at for key, at in offenders.items() if at > expired and (key in epoch.validators or key in departed)},
            self._next_priorities(epoch.validators),
            header.engine_version,
        )

    def earliest_time_ms(self, genesis: Genesis) -> int:
        """Return the earliest time that the next block may have."""
        return self.time_ms + max(1, genesis.block_interval_ms)

    def changes(self, result: Finalized) -> tuple[ValidatorSet | None, EngineChoice | None]:
        """Return the validators and the engine in the last block's result, each only if it is a change."""
        validators, engine = result.validator_set, result.engine_choice
        return None if validators == self.validators else validators, None if engine == self.epoch.engine else engine

    def admits_evidence(self, evidence: Evidence, genesis: Genesis) -> bool:
        """Return whether evidence is new, recent, and against a validator. Signatures are not verified."""
        key, height = evidence.validator, self.height + 1
        return (
            height - genesis.evidence_max_age <= evidence.height <= height
            and evidence.height > self.offenders.get(key, 0)
            and (key in self.validators or evidence.height <= self.departed.get(key, (0, 0))[1])
        )

    def admits_request(self, request: SwapRequest) -> bool:
        """Return whether a swap request is recent and follows the last swap. Its signature is not verified."""
        oldest = max(self.swap_height, self.height - REQUEST_MAX_AGE)
        return oldest <= request.height <= self.height and request.validator in self.validators


def proves_equivocation(evidence: Evidence, chain_id: str, verify: VerifySignature) -> bool:
    """Return whether the accused key has signed both blocks, and the blocks differ."""
    return evidence.first[0] < evidence.second[0] and all(
        verify(evidence.validator, signed_bytes(evidence.kind, chain_id, evidence.height, block_hash), signature)
        for block_hash, signature in (evidence.first, evidence.second)
    )


def is_signed_request(request: SwapRequest, chain_id: str, verify: VerifySignature) -> bool:
    """Return whether a swap request has the signature of the validator that it names."""
    data = request_bytes(chain_id, request.height, request.engine, request.version)
    return verify(request.validator, data, request.signature)


def result_problem(header: Header, result: Finalized, *, has_requests: bool) -> str | None:
    """Return how a block contradicts the application's result for its parent, or None."""
    if header.app_hash != result.app_hash:
        hashes = f"{header.app_hash.hex() or '(empty)'}, but this application has {result.app_hash.hex() or '(empty)'}"
        return f"block {header.height} has the app hash after height {result.height} as {hashes}"
    validators = result.validator_set
    if validators is not None and validators.hash == header.validators_hash:
        validators = None
    if header.next_validators != validators:
        return f"block {header.height} names other validators than this application returned at height {result.height}"
    engine = result.engine_choice
    if has_requests and engine is None:
        return None
    if has_requests or header.next_engine != (None if engine == header.engine else engine):
        return f"block {header.height} names another engine than this application returned at height {result.height}"
    return None


def block_problem(block: Block, state: ChainState, genesis: Genesis, verify: VerifySignature) -> str | None:
    """Return why a block cannot follow a state, or None. The verdict is the same on every node and at any time."""
    header, parent = block.header, block.parent_certificate
    if (header.chain_id, header.height) != (genesis.chain_id, state.height + 1):
        return "it belongs to another chain or height"
    if header.parent_hash != state.certificate.block_hash:
        return "it has another genesis" if block.height == genesis.initial_height else "it has another parent"
    if (header.validators_hash, header.engine) != (state.validators.hash, state.epoch.engine):
        return "it names other validators or another engine"
    if header.state_hash != state.hash():
        return "it has another consensus state"
    if header.time_ms < state.earliest_time_ms(genesis):
        return "its time is too close to its parent's"
    if len(block.payload) > genesis.max_payload_bytes:
        return "its payload is too long"
    if (parent.height, parent.block_hash) != (state.height, header.parent_hash):
        return "its parent certificate is for another block"
    if block.height == genesis.initial_height:
        if parent.votes:
            return "it has votes for the genesis"
    elif problem := certificate_problem(parent, genesis.chain_id, state.last_validators, verify):
        return f"its parent certificate is invalid: {problem}"
    if not _is_ascending(block.evidence) or not all(
        state.admits_evidence(each, genesis) and proves_equivocation(each, genesis.chain_id, verify)
        for each in block.evidence
    ):
        return "its evidence is false, repeated or too old"
    return _swap_problem(block, state, verify) if block.swap_requests else None


def _swap_problem(block: Block, state: ChainState, verify: VerifySignature) -> str | None:
    requests = block.swap_requests
    wanted = block.header.next_engine, block.header.engine_version
    if not _is_ascending(requests) or any((each.engine, each.version) != wanted for each in requests):
        return "its swap requests are repeated or name another engine"
    if not state.validators.is_supermajority(each.validator for each in requests):
        return "its swap requests do not hold more than two thirds of the power"
    if not all(
        state.admits_request(each) and is_signed_request(each, block.header.chain_id, verify) for each in requests
    ):
        return "a swap request is forged or has expired"
    return None


def _is_ascending(items: tuple[Evidence, ...] | tuple[SwapRequest, ...]) -> bool:
    return all(earlier < later for earlier, later in pairwise([each.validator for each in items]))
