"""A set of extensions in a payload, and an application's own signatures."""

from dataclasses import replace as changed
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from bftkit.chain import (
    BlockResult,
    Certificate,
    Extension,
    Extensions,
    MemoryStorage,
    ValidatorSet,
    sign_labelled,
    verify_extensions,
    verify_labelled,
)
from bftkit.chain.formats.block import vote_bytes
from bftkit.chain.formats.extensions import cometbft_extension_bytes, extension_bytes, is_cometbft_extension
from bftkit.chain.keys.signer import guard
from bftkit.errors import InvalidExtensions
from bftkit.signatures import verify
from tests.chain.parts import signing_key

KEYS = sorted(map(signing_key, range(4)), key=lambda key: key.public_key)
VALIDATORS = ValidatorSet.of({key.public_key: power for power, key in enumerate(KEYS, 1)})
RESULT = BlockResult(b"g" * 32, 7, b"b" * 32, VALIDATORS.hash, bytes(32), b"")


def extension(index, data=b"price"):
    signature = KEYS[index].sign(extension_bytes(RESULT.genesis_hash, 7, RESULT.block_hash, data))
    return Extension(7, RESULT.block_hash, KEYS[index].public_key, index + 1, data, signature)


def verified(*items, validators=VALIDATORS, **result):
    block = SimpleNamespace(last_certificate=Certificate(replace(RESULT, **result), ()))
    return verify_extensions(Extensions(validators, items).encode(), block)


def test_a_quorums_set_keeps_its_format_and_comes_back_whole():
    items = extension(2, b""), extension(3)
    assert verified(*items) == Extensions(VALIDATORS, items)
    stakes = [[key, power] for key, power in VALIDATORS.stakes]
    listed = [[2, b"", items[0].signature], [3, b"price", items[1].signature]]
    assert Extensions(VALIDATORS, items).encode() == msgspec.msgpack.encode([[stakes, False], listed])


@pytest.mark.parametrize(
    ("items", "more", "problem"),
    [
        ((0, 1, 2), {}, "not those of a quorum"),
        ((3, 3), {}, "distinct"),
        ((3, 2), {}, "ascending"),
        ((2, 3), {"height": 8}, "has not signed"),
        ((2, 3), {"block_hash": bytes(32)}, "has not signed"),
        ((2, 3), {"genesis_hash": bytes(32)}, "has not signed"),
        ((3,), {"validators": ValidatorSet.of({KEYS[3].public_key: 1})}, "other validators"),
        ((0, 1, 2), {"validators": replace(VALIDATORS, majority=True)}, "other validators"),
    ],
)
def test_any_other_set_is_refused(items, more, problem):
    with pytest.raises(InvalidExtensions, match=problem):
        verified(*map(extension, items), **more)


def test_a_surplus_forgery_an_unknown_index_and_junk_are_refused():
    with pytest.raises(InvalidExtensions, match="has not signed"):
        verified(changed(extension(0), data=b"other"), extension(2), extension(3))
    block = SimpleNamespace(last_certificate=Certificate(RESULT, ()))
    for data in b"", b"junk", msgspec.msgpack.encode([VALIDATORS, [[4, b"", bytes(64)]]]):
        with pytest.raises(InvalidExtensions):
            verify_extensions(data, block)


def test_cometbfts_bytes_are_those_of_protobuf():
    assert cometbft_extension_bytes("c", 258, b"") == bytes.fromhex("0c 11 0201000000000000 22 01 63")
    assert cometbft_extension_bytes("c", 1, bytes(200))[:5] == bytes.fromhex("d701 0a c801")


@given(st.text(min_size=1, max_size=50), st.integers(1, 1 << 52), st.sampled_from([0, 1, 80, 120, 200, 20_000, 32_768]))
def test_a_signer_tells_those_from_all_other_kinds(chain_id, height, length):
    data = cometbft_extension_bytes(chain_id, height, bytes(length))
    assert is_cometbft_extension(data) and not is_cometbft_extension(data + b"x")
    assert not data.startswith((guard._VOTE, *guard._UNGUARDED))
    assert not is_cometbft_extension(b"\x0b\x08\x02\x11" + bytes(8))  # one of its votes


def test_a_signer_signs_any_data_under_a_label_and_the_signature_passes_for_nothing_else():
    key, storage = KEYS[0], MemoryStorage()
    guard.write_record(storage, key.public_key, {})
    signer = guard.Guard(storage, key.public_key, key.sign)
    remote = SimpleNamespace(
        public_key=key.public_key, sign=lambda data: signer.answer(bytes(32), [data]).signatures[0]
    )
    for data in vote_bytes(bytes(32), 1, bytes(32)), b"", bytes(1 << 20):
        signature = sign_labelled(remote, "my node's handshake", data)
        assert verify_labelled(key.public_key, "my node's handshake", data, signature)
        assert not verify_labelled(key.public_key, "my node's", data, signature)
        assert not verify_labelled(key.public_key, "my node's handshake", data, b"short")
        assert not verify(key.public_key, data, signature)
    assert "sign_labelled" in signer.answer(bytes(32), [b"my node's handshake"]).problem
    assert guard.read_record(storage, key.public_key) == {}
