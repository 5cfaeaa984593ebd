"""The expected values were printed by a Go program that calls CometBFT 0.38.17."""

from hashlib import sha256

import pytest

from bftkit.apps.abci import hashes
from bftkit.apps.abci.messages import TxResult
from bftkit.apps.abci.state import address_of


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        (0, "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"),
        (1, "5e0bee3b0a2e783a0e43a5b93c5d769ad07969cb6213d009763153f07134fca3"),
        (2, "cd8e9a192f1c2b8e3a7e36dbef6ef90cac12fed7f2d18e4daf169a304f6b2438"),
        (3, "4c13e5e804cf591f35c2beaba7bfa3a284e107f9dae70a729ff99a1c5e8b4e61"),
        (5, "2a93a1df25ab1da8500ec53ae9a3e90a41d55a410a4f2cb50a0ba2d8d5b626bb"),
        (11, "dab493b77f7ef7d9ddb439e2271c3c7f088338cbd476cd137c54a8f7e90077e4"),
    ],
)
def test_the_data_hash_is_that_of_cometbft(count: int, expected: str) -> None:
    assert hashes.data_hash(b"tx%d" % number for number in range(count)).hex() == expected


def test_a_proof_lists_the_siblings_from_the_leaf_upwards() -> None:
    tree = hashes.MerkleTree(sha256(b"tx%d" % number).digest() for number in range(5))
    assert tree.leaf_hashes[2].hex()[:8] == "fe8334ff"
    assert [each.hex()[:8] for each in tree.aunts(2)] == ["91911e79", "cd8e9a19", "42daaa1f"]
    assert [each.hex()[:8] for each in tree.aunts(4)] == ["15756b16"]
    assert hashes.MerkleTree([b"alone"]).aunts(0) == []


def test_the_hash_of_validators_is_that_of_cometbft() -> None:
    keys = [bytes([number]) * 32 for number in (1, 2, 3, 4)]
    listed = [(key, address_of(key), power) for key, power in zip(keys, (10, 1 << 40, 10, 10), strict=True)]
    found = hashes.validators_hash(tuple(sorted(listed, key=lambda each: (-each[2], each[1]))))
    assert found.hex() == "36d05306fa1faab3f2e587722461a600d750492451085c33f96e630be251d32f"


def test_the_hash_of_a_commit_is_that_of_cometbft() -> None:
    listed = [(b"voter", b"\x01" * 20, 1), (b"absent", b"\x03" * 20, 1)]
    found = hashes.commit_hash(listed, {b"voter": b"\x02" * 64})
    assert found.hex() == "3fc79dba239d1fc4950fa0caa109607ebf17c240a705a4a2cb27b346b897ec12"
    assert hashes.commit_hash(listed, {}) == hashes.EMPTY_HASH


def test_the_hash_of_parameters_is_that_of_cometbft() -> None:
    found = hashes.consensus_hash(22_020_096, -1)
    assert found.hex() == "048091bc7ddc283f77bfbf91d73c44da58c3df8a9cbc867405d8b7f3daada22f"


def test_the_hash_of_results_is_that_of_cometbft() -> None:
    results = [TxResult(), TxResult(code=3, data=b"d", log=b"l", gas_wanted=-1, gas_used=300, codespace=b"c")]
    assert hashes.results_hash(results).hex() == "07154257c2204795ffdafee9517f32b63c8b8015b265ab464c93f4a35f30bda5"
    assert hashes.results_hash([]) == hashes.EMPTY_HASH
