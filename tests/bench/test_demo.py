"""The demo's audit, on blocks that a test signs. tests/cli/test_demo.py runs the demo with processes."""

from struct import pack

import pytest
from msgspec.structs import replace

from bftkit.bench.application import TallyChain
from bftkit.bench.demo import TRANSACTION_BYTES, Audit
from bftkit.bench.real.messages import Final
from bftkit.chain import Block, BlockResult, Certificate, Evidence, Genesis, Header
from bftkit.chain.protocol.block import body_hashes, vote_bytes
from bftkit.signatures import SigningKey

KEY, OTHER = SigningKey(bytes(32)), SigningKey(b"1" * 32)
GENESIS = Genesis("demo", {KEY.public_key: 1})
NOW_MS = 10**14


def result_of(height, block_hash):
    return BlockResult(GENESIS.hash, height, block_hash, GENESIS.validator_set.hash, bytes(32), b"")


def final(*calls, parent=None, evidence=(), signer=KEY):
    """Return a certified block with some calls."""
    payload = b"".join(pack("!II", *call).ljust(TRANSACTION_BYTES, b"\0") for call in calls)
    last = parent.certificate if parent else Certificate(result_of(0, GENESIS.hash), ())
    height = last.height + 1
    header = Header(
        "demo", height, NOW_MS + height, KEY.public_key, last.block_hash, *body_hashes(payload, last, evidence, ()),
        0, GENESIS.validator_set.hash, GENESIS.engine_choice, "1", False,
    )  # fmt: skip
    result = result_of(height, header.hash)
    vote = KEY.public_key, signer.sign(result.signed_bytes())
    return Final(Block(header, payload, last, evidence), Certificate(result, (vote,)))


def evidence_against(key, signer):
    first, second = ((each, signer.sign(vote_bytes(GENESIS.hash, 1, each))) for each in (bytes(32), b"1" * 32))
    return (Evidence(key.public_key, 1, first, second),)


def test_lost_and_repeated_transactions_are_counted_and_each_block_only_once():
    audit, first = Audit(GENESIS), final((0, 0), (1, 0))
    for member in (0, 1):
        for each in (first, final((0, 1), (1, 0), parent=first)):
            audit.on_final(member, each)
    assert (audit.violations, audit.height_of(1), audit.height_of(2)) == ({}, 2, 0)
    assert [audit.lost_and_repeated(streams) for streams in ([2, 1], [3, 1, 1])] == [(0, 1), (2, 1)]


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (final((0, 1)), "differs from that of another validator"),
        (final((0, 0), signer=OTHER), "not proven final"),
        (final(parent=final((0, 0))), "out of order"),
        (Final(replace(final((0, 0)).block, payload=b""), final((0, 0)).certificate), "does not match its header"),
    ],
)
def test_a_wrong_block_is_a_violation(wrong, words):
    audit = Audit(GENESIS)
    audit.on_final(0, final((0, 0)))
    audit.on_final(1, wrong)
    assert ([*audit.violations], audit.height_of(1), len(audit.blocks)) == ([1], 0, 1)
    assert words in audit.violations[1]


@pytest.mark.parametrize("is_forged", [False, True])
def test_only_evidence_with_the_offenders_signatures_convicts(is_forged):
    audit = Audit(GENESIS)
    audit.on_final(0, final(evidence=evidence_against(OTHER, KEY if is_forged else OTHER)))
    assert (OTHER.public_key in audit.convictions, bool(audit.violations)) == (not is_forged, is_forged)


@pytest.mark.parametrize("stakes", [None, {KEY.public_key: 1, OTHER.public_key: 1}])
def test_only_the_demos_application_takes_away_an_offenders_power(stakes):
    tally, convicting = TallyChain(TRANSACTION_BYTES, print, stakes), final(evidence=evidence_against(OTHER, OTHER))
    assert tally.execute(convicting.block).validators == (stakes and {KEY.public_key: 1})


def test_a_call_counts_from_its_proposal_but_is_answered_only_after_its_commit():
    replies, first, second = [], final((0, 0)), final((0, 1))
    tally = TallyChain(TRANSACTION_BYTES, replies.extend)
    assert [tally.validate(each.block, [first.block]) for each in (first, second)] == [False, True]
    tally.execute(first.block)
    assert [tally.validate(each.block, []) for each in (first, second)] == [False, True]
    tally.add(0, 0)
    assert not replies
    tally.commit(first.block, first.certificate)
    assert replies == [(0, 0)]
