"""The application that benchmarks run."""

from struct import pack

from bftkit.bench.application import TallyChain
from bftkit.chain import Block, BlockResult, Certificate, Genesis, Header
from bftkit.chain.protocol.block import body_hashes
from bftkit.signatures import SigningKey

KEY = SigningKey(bytes(32)).public_key
GENESIS = Genesis("tally", {KEY: 1})
CERTIFICATE = Certificate(BlockResult(GENESIS.hash, 0, GENESIS.hash, GENESIS.validator_set.hash, bytes(32), b""), ())


def block_with(stream, sequence):
    payload = pack("!II", stream, sequence)
    header = Header(
        "tally", 1, 1, KEY, GENESIS.hash, *body_hashes(payload, CERTIFICATE, (), ()),
        0, GENESIS.validator_set.hash, GENESIS.engine_choice, "1", False,
    )  # fmt: skip
    return Block(header, payload, CERTIFICATE, ())


def test_a_call_counts_from_its_proposal_but_is_answered_only_after_its_commit():
    replies, first, second = [], block_with(0, 0), block_with(0, 1)
    tally = TallyChain(8, replies.extend)
    assert [tally.validate(each, [first]) for each in (first, second)] == [False, True]
    tally.execute(first)
    assert [tally.validate(each, []) for each in (first, second)] == [False, True]
    tally.add(0, 0)
    assert not replies
    tally.commit(first, CERTIFICATE)
    assert replies == [(0, 0)]
