"""A block's header in CometBFT's form, for `BeginBlock` and for the RPC."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.apps.abci.genesis import GenesisDocument
from bftkit.apps.abci.hashes import EMPTY_HASH, commit_hash, consensus_hash, data_hash, validators_hash
from bftkit.apps.abci.messages import BLOCK_VERSION, time_of
from bftkit.apps.abci.state import State, address_of, in_order
from bftkit.chain import Block, Header, ProposalContext


def time_ns(block: Block | Header | ProposalContext, genesis: GenesisDocument) -> int:
    """Return the time that an application sees for a block. As in CometBFT, the first block has the genesis's."""
    return genesis.time_ns if block.height == genesis.initial_height else block.time_ms * 10**6


def header_fields(
    block: Block, transactions: Sequence[bytes], before: State, genesis: GenesisDocument
) -> dict[str, Any]:
    """Return the fields of a `Header` message, given the block's transactions and the state after its parent.

    Applications store the header, so it must be the same on a node that has started from a snapshot.
    """
    votes, parameters = block.last_certificate.votes, before.parameters
    parent = block.header.parent_hash if votes else b""
    return {
        "version": {"block": BLOCK_VERSION, "app": before.app_version},
        "chain_id": block.header.chain_id,
        "height": block.height,
        "time": time_of(time_ns(block, genesis)),
        "last_block_id": {"hash": parent, "part_set_header": {"total": int(bool(parent)), "hash": parent}},
        "last_commit_hash": commit_hash(in_order(before.last_validators), dict(votes)),
        "data_hash": data_hash(transactions),
        "validators_hash": validators_hash(in_order(before.validators)),
        "next_validators_hash": validators_hash(in_order(before.next_validators)),
        "consensus_hash": consensus_hash(parameters.max_bytes, parameters.max_gas),
        "app_hash": before.app_hash,
        "last_results_hash": before.results_hash if before.results_height == before.height else EMPTY_HASH,
        "evidence_hash": _hash_of(block.evidence),
        "proposer_address": address_of(block.proposer),
    }


def _hash_of(items: Sequence[object]) -> bytes:
    """Hash evidence. It has our own format, so only the hash of none is CometBFT's."""
    return sha256(msgspec.msgpack.encode(items)).digest() if items else EMPTY_HASH
