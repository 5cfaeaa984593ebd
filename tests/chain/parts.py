"""Signed chains for tests. A validator is named by a small number, from which its key is derived."""

from collections.abc import Iterable, Mapping
from functools import cache

from msgspec.structs import replace

from bftkit.chain.protocol.block import (
    Block,
    Certificate,
    EngineChoice,
    Evidence,
    FinalBlock,
    Header,
    Kind,
    SwapRequest,
    body_hashes,
    request_bytes,
    signed_bytes,
)
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.protocol.state import ChainState
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.signatures import SigningKey

START_MS = 1_893_456_000_000
"""Time of the genesis. Each block is one second later than its parent."""


def seed_of(number: int) -> bytes:
    return bytes([number]) * 32


@cache
def signing_key(number: int) -> SigningKey:
    return SigningKey(seed_of(number))


def public_key(number: int) -> bytes:
    return signing_key(number).public_key


def validator_set(powers: Mapping[int, int]) -> ValidatorSet:
    return ValidatorSet.of({public_key(number): power for number, power in powers.items()})


def certify(header: Header, signers: Iterable[int], chain_id: str | None = None) -> Certificate:
    """Return the votes of any keys, sorted. By default, they sign for the chain that the header names."""
    data = signed_bytes("vote", chain_id or header.chain_id, header.height, header.hash)
    votes = sorted((public_key(number), signing_key(number).sign(data)) for number in signers)
    return Certificate(header.height, header.hash, tuple(votes))


class SignedChain:
    """A genesis and its final blocks. The powers default to validators 1 to 4, and keywords go to `Genesis`."""

    def __init__(self, powers: Mapping[int, int] | None = None, chain_id: str = "test", **rules) -> None:
        self.powers = dict(powers or dict.fromkeys((1, 2, 3, 4), 1))
        """The validators of the next block."""
        self.genesis = Genesis(chain_id, validator_set(self.powers).powers, **{"time_ms": START_MS, **rules})
        self.state = ChainState.at(self.genesis)
        self.finals: dict[int, FinalBlock] = {}
        """The blocks by height."""

    def draft(
        self,
        payload: bytes = b"",
        *,
        evidence: tuple[Evidence, ...] = (),
        swap_requests: tuple[SwapRequest, ...] = (),
        **fields,
    ) -> Block:
        """Return a next block without appending it. Further keywords replace fields of its header."""
        state = self.state
        header = Header(
            self.genesis.chain_id,
            state.height + 1,
            state.time_ms + 1_000,
            public_key(min(self.powers)),
            state.certificate.block_hash,
            *body_hashes(payload, state.certificate, evidence, swap_requests),
            b"",
            state.validators.hash,
            state.hash(),
            state.epoch.engine,
            "1",
        )
        return Block(replace(header, **fields), payload, state.certificate, evidence, swap_requests)

    def append(
        self,
        payload: bytes = b"",
        *,
        signers: Iterable[int] | None = None,
        next_powers: Mapping[int, int] | None = None,
        **fields,
    ) -> FinalBlock:
        """Append a block, for which by default all validators vote. Further keywords go to `draft`."""
        block = self.draft(payload, next_validators=validator_set(next_powers) if next_powers else None, **fields)
        final = FinalBlock(block, certify(block.header, self.powers if signers is None else signers))
        self.finals[block.height] = final
        self.state = self.state.after(final, self.genesis)
        self.powers = dict(next_powers or self.powers)
        return final

    def headers(self, *heights: int) -> list[tuple[Header, Certificate]]:
        """Return the input of `verify_headers` for some heights or, by default, for all."""
        return [(self.finals[each].block.header, self.finals[each].certificate) for each in heights or self.finals]

    def evidence(self, number: int, height: int, kind: Kind = "vote") -> Evidence:
        """Return proof that a validator has signed two block hashes at a height."""
        first, second = (
            (digest, signing_key(number).sign(signed_bytes(kind, self.genesis.chain_id, height, digest)))
            for digest in (b"\xaa" * 32, b"\xbb" * 32)
        )
        return Evidence(public_key(number), height, kind, first, second)

    def swap_requests(self, engine: EngineChoice, signers: Iterable[int], version="1") -> tuple[SwapRequest, ...]:
        """Return requests for an engine, signed at the current height and sorted by key."""
        height = self.state.height
        data = request_bytes(self.genesis.chain_id, height, engine, version)
        return tuple(
            SwapRequest(public_key(number), height, engine, version, signing_key(number).sign(data))
            for number in sorted(signers, key=public_key)
        )
