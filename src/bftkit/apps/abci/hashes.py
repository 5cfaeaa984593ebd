"""The hashes in a header that are functions of ABCI data. They have the same values as in CometBFT and Tendermint."""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import sha256

from bftkit.apps.abci.messages import ABSENT, COMMIT, BlockParams, CommitSig, Message, TxResult, ValidatorUpdate

EMPTY_HASH = sha256().digest()
"""The root of a tree without leaves."""

_NO_TIME = {"seconds": -62_135_596_800}
"""Go's zero time, which the RPC shows for a vote."""


class MerkleTree:
    """The tree of RFC 6962, in which the last node of a level moves up unchanged if it has no sibling."""

    def __init__(self, leaves: Iterable[bytes]) -> None:
        level = [sha256(b"\x00" + leaf).digest() for leaf in leaves]
        self._levels = [level]
        while len(level) > 1:
            pairs = zip(level[::2], level[1::2], strict=False)
            level = [sha256(b"\x01" + left + right).digest() for left, right in pairs] + level[len(level) & ~1 :]
            self._levels.append(level)
        self.leaf_hashes: list[bytes] = self._levels[0]
        self.root: bytes = level[0] if level else EMPTY_HASH

    def aunts(self, index: int) -> list[bytes]:
        """Return the proof of a leaf: the siblings on its path to the root."""
        siblings = ((level, (index >> depth) ^ 1) for depth, level in enumerate(self._levels))
        return [level[sibling] for level, sibling in siblings if sibling < len(level)]


def data_hash(transactions: Iterable[bytes]) -> bytes:
    """Return the root of the tree whose leaves are the hashes of a block's transactions."""
    return MerkleTree(sha256(each).digest() for each in transactions).root


@lru_cache(maxsize=4)
def validators_hash(ordered: tuple[tuple[bytes, bytes, int], ...]) -> bytes:
    """Return the hash of a validator set, given as `state.in_order` lists it."""
    validators = (ValidatorUpdate(pub_key={"ed25519": key}, power=power) for key, _, power in ordered)
    return MerkleTree(each.SerializeToString() for each in validators).root


def commit_hash(ordered: Iterable[tuple[bytes, bytes, int]], signatures: Mapping[bytes, bytes]) -> bytes:
    """Return the hash of the votes for a block, given its validators in order and the signatures by public key."""
    votes = (
        CommitSig(block_id_flag=COMMIT, validator_address=address, timestamp=_NO_TIME, signature=signatures[key])
        if key in signatures
        else CommitSig(block_id_flag=ABSENT, timestamp=_NO_TIME)
        for key, address, _ in (ordered if signatures else ())
    )
    return MerkleTree(each.SerializeToString() for each in votes).root


def consensus_hash(max_bytes: int, max_gas: int) -> bytes:
    """Return the hash of the consensus parameters, which covers only the limits of a block."""
    return sha256(BlockParams(max_bytes=max_bytes, max_gas=max_gas).SerializeToString()).digest()


def results_hash(results: Iterable[Message]) -> bytes:
    """Return the hash of a block's results. It leaves out logs and events, which need not be deterministic."""
    agreed = (
        TxResult(code=one.code, data=one.data, gas_wanted=one.gas_wanted, gas_used=one.gas_used) for one in results
    )
    return MerkleTree(each.SerializeToString() for each in agreed).root
