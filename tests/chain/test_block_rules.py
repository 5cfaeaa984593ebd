"""A validator votes only for a block that keeps the chain's rules, whatever its engine decides."""

import pytest
from msgspec.structs import replace

from bftkit.chain import Certificate, EngineChoice, ValidatorSet
from bftkit.chain.protocol.state import REQUEST_MAX_AGE
from tests.chain.lone import TIMEOUT, WALL, Lone

OTHER = b"\7" * 32
AGE = 5


def chain() -> Lone:
    """Return a validator at height 8. Validator 2 was reported for height 6."""
    lone = Lone(evidence_max_age=AGE, block_interval_ms=10, max_payload_bytes=100)
    lone.grow(7)
    lone.grow(evidence=[lone.evidence(2, 6)])
    return lone


def parent_with(lone, **fields) -> Certificate:
    return replace(lone.state.certificate, **fields)


def requests(lone, signers=(1, 2, 3), **fields):
    return [lone.request(signer, **fields) for signer in signers]


def forged(request):
    return replace(request, signature=bytes(64))


VALID = {
    "plain": lambda lone: lone.block(),
    "longest payload": lambda lone: lone.block(bytes(100)),
    "earliest time": lambda lone: lone.block(time_ms=lone.state.time_ms + 10),
    "latest time": lambda lone: lone.block(time_ms=WALL + lone.now + TIMEOUT),
    "oldest evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 9 - AGE)]),
    "a further offence": lambda lone: lone.block(evidence=[lone.evidence(1, 9), lone.evidence(2, 7)]),
    "a requested swap": lambda lone: lone.block(requests=requests(lone)),
}

INVALID = {
    "the application refuses it": lambda lone: lone.block(b"invalid"),
    "another chain": lambda lone: lone.block(chain_id="other"),
    "another parent": lambda lone: lone.block(
        parent_hash=(uncle := lone.block(height=8)).hash, parent=lone.certificate(uncle)
    ),
    "another consensus state": lambda lone: lone.block(state_hash=OTHER),
    "another set's hash": lambda lone: lone.block(validators_hash=OTHER),
    "another engine's name": lambda lone: lone.block(engine=EngineChoice("raft")),
    "another version of the engine": lambda lone: lone.block(engine_version="2"),
    "too early": lambda lone: lone.block(time_ms=lone.state.time_ms + 9),
    "from the future": lambda lone: lone.block(time_ms=WALL + lone.now + TIMEOUT + 1),
    "too long": lambda lone: lone.block(bytes(101)),
    "another app hash": lambda lone: lone.block(app_hash=OTHER),
    "validators that nobody returned": lambda lone: lone.block(next_validators=ValidatorSet.of({lone.keys[1]: 1})),
    "an engine that nobody requested": lambda lone: lone.block(next_engine=EngineChoice("raft")),
    "votes for another block": lambda lone: lone.block(parent=lone.certificate(lone.block(height=8))),
    "too few votes": lambda lone: lone.block(parent=parent_with(lone, votes=lone.state.certificate.votes[:2])),
    "a forged surplus vote": lambda lone: lone.block(
        parent=parent_with(lone, votes=((lone.keys[0], bytes(64)), *lone.state.certificate.votes))
    ),
    "old evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 8 - AGE)]),
    "future evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 10)]),
    "reported evidence": lambda lone: lone.block(evidence=[lone.evidence(2, 6, (OTHER, b"\xff" * 32))]),
    "the same evidence twice": lambda lone: lone.block(evidence=[lone.evidence(1, 8)] * 2),
    "evidence against a stranger": lambda lone: lone.block(evidence=[lone.evidence(4, 8)]),
    "evidence of one vote": lambda lone: lone.block(evidence=[lone.evidence(1, 8, (OTHER, OTHER))]),
    "forged evidence": lambda lone: lone.block(evidence=[replace(lone.evidence(1, 8), validator=lone.keys[3])]),
    "too few requests": lambda lone: lone.block(requests=requests(lone, (1, 2))),
    "a repeated request": lambda lone: lone.block(requests=requests(lone, (1, 2, 3, 3))),
    "a forged request": lambda lone: lone.block(requests=[*requests(lone, (1, 2)), forged(lone.request(3))]),
    "requests for two engines": lambda lone: lone.block(requests=[*requests(lone, (1, 2)), lone.request(3, "raft")]),
    "requests for two versions": lambda lone: lone.block(
        requests=[*requests(lone, (1, 2)), lone.request(3, version="2")]
    ),
    "another engine than requested": lambda lone: lone.block(requests=requests(lone), next_engine=EngineChoice("raft")),
    "requests from the future": lambda lone: lone.block(requests=requests(lone, height=9)),
    "an engine that cannot run": lambda lone: lone.block(requests=requests(lone, engine="solo")),
}


@pytest.mark.parametrize("name", VALID)
def test_a_valid_block_gets_a_vote(name):
    lone = chain()
    assert lone.accepts(VALID[name](lone))


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_block_gets_no_vote_although_the_engine_decides_it(name):
    lone = chain()
    assert not lone.accepts(INVALID[name](lone))
    assert lone.error is None


def test_a_block_from_the_future_gets_a_vote_when_its_time_has_come():
    lone = chain()
    block = lone.block(time_ms=WALL + 3 * TIMEOUT)
    assert not lone.accepts(block)
    lone.wait(2 * TIMEOUT)
    assert lone.machine.height.vote.block_hash == block.hash


def test_the_first_block_has_no_votes():
    lone = Lone()
    assert not lone.accepts(lone.block(parent=parent_with(lone, votes=((lone.keys[1], bytes(64)),))))


def test_a_swap_request_expires():
    for age, is_valid in ((REQUEST_MAX_AGE, True), (REQUEST_MAX_AGE + 1, False)):
        lone = Lone()
        old = requests(lone)
        lone.grow(age)
        assert lone.accepts(lone.block(requests=old)) is is_valid


def test_requests_from_before_the_last_swap_cannot_be_replayed():
    lone = Lone()
    old = requests(lone)
    lone.grow(next_engine=EngineChoice("puppet"), requests=requests(lone, engine="puppet"))
    assert not lone.accepts(lone.block(requests=old))


def test_the_application_overrules_the_requests():
    lone = Lone()
    lone.changes[1] = None, ("puppet", {})
    lone.grow()
    assert not lone.accepts(lone.block(requests=requests(lone)))


def test_a_block_must_name_the_returned_change():
    for change, omitted in (((None, ("raft", {})), "next_engine"), (({Lone().keys[0]: 1}, None), "next_validators")):
        lone = Lone()
        lone.changes[1] = change
        lone.grow()
        assert not lone.accepts(lone.block(**{omitted: None}))


def test_a_validator_that_has_left_can_be_reported_until_the_evidence_expires():
    for blocks, is_valid in ((AGE - 1, True), (AGE, False)):
        lone = Lone(evidence_max_age=AGE)
        lone.changes[1] = dict.fromkeys(lone.keys[:3], 1), None
        lone.grow(2)
        lone.grow(blocks, signers=(0, 1, 2))
        assert lone.accepts(lone.block(evidence=[lone.evidence(3, 2)])) is is_valid
