"""A validator votes only for a block that keeps the chain's rules, whatever its engine decides."""

import pytest
from msgspec.structs import replace

from bftkit.chain import Certificate, EngineChoice
from bftkit.chain.formats import state
from bftkit.chain.formats.state import REQUEST_MAX_AGE
from tests.chain.lone import MAJORITY, OTHER, TICK, TIMEOUT, WALL, Lone

AGE = 5


def chain() -> Lone:
    """Return a validator at height 8. Validator 2 was reported for height 6."""
    lone = Lone(evidence_max_age=AGE, block_interval_ms=10, max_payload_bytes=100)
    lone.grow(7)
    lone.grow(evidence=[lone.evidence(2, 6)])
    return lone


def last_with(lone, **fields) -> Certificate:
    return replace(lone.state.certificate, **fields)


def last_of(lone, **fields) -> Certificate:
    """Return genuine votes for a changed result of the last block."""
    return lone.certificate(replace(lone.state.certificate.result, **fields))


def forged(request):
    return replace(request, signature=bytes(64))


VALID = {
    "plain": lambda lone: lone.block(),
    "longest payload": lambda lone: lone.block(bytes(100)),
    "earliest time": lambda lone: lone.block(time_ms=lone.state.time_ms + 10),
    "latest time": lambda lone: lone.block(time_ms=WALL + lone.now + TIMEOUT),
    "oldest evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 9 - AGE)]),
    "a further offence": lambda lone: lone.block(evidence=[lone.evidence(1, 9), lone.evidence(2, 7)]),
    "a requested swap": lambda lone: lone.block(requests=lone.requests()),
}

INVALID = {
    "the application refuses it": lambda lone: lone.block(b"invalid"),
    "another chain": lambda lone: lone.block(chain_id="other"),
    "another parent": lambda lone: lone.block(parent_hash=OTHER),
    "another height": lambda lone: lone.block(height=10, last=last_of(lone, height=9)),
    "another epoch": lambda lone: lone.block(epoch=7),
    "another set's hash": lambda lone: lone.block(validators_hash=OTHER),
    "another engine's name": lambda lone: lone.block(engine=EngineChoice("raft")),
    "another version of the engine": lambda lone: lone.block(engine_version="2"),
    "too early": lambda lone: lone.block(time_ms=lone.state.time_ms + 9),
    "from the future": lambda lone: lone.block(time_ms=WALL + lone.now + TIMEOUT + 1),
    "too long": lambda lone: lone.block(bytes(101)),
    "an older certificate": lambda lone: lone.block(last=lone.store.read(7)[0].certificate),
    "a certificate for its own height": lambda lone: lone.block(last=last_of(lone, height=9)),
    "a certificate of another chain": lambda lone: lone.block(last=last_of(lone, genesis_hash=OTHER)),
    "a certificate of other validators": lambda lone: lone.block(last=last_of(lone, validators_hash=OTHER)),
    "too few votes": lambda lone: lone.block(last=last_with(lone, votes=lone.state.certificate.votes[:2])),
    "a forged surplus vote": lambda lone: lone.block(
        last=last_with(lone, votes=((lone.keys[0], bytes(64)), *lone.state.certificate.votes))
    ),
    "old evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 8 - AGE)]),
    "future evidence": lambda lone: lone.block(evidence=[lone.evidence(1, 10)]),
    "reported evidence": lambda lone: lone.block(evidence=[lone.evidence(2, 6, (OTHER, b"\xff" * 32))]),
    "the same evidence twice": lambda lone: lone.block(evidence=[lone.evidence(1, 8)] * 2),
    "evidence against a stranger": lambda lone: lone.block(evidence=[lone.evidence(4, 8)]),
    "evidence of one vote": lambda lone: lone.block(evidence=[lone.evidence(1, 8, (OTHER, OTHER))]),
    "forged evidence": lambda lone: lone.block(evidence=[replace(lone.evidence(1, 8), validator=lone.keys[3])]),
    "evidence from another chain": lambda lone: lone.block(evidence=[lone.evidence(1, 8, genesis_hash=OTHER)]),
    "too few requests": lambda lone: lone.block(requests=lone.requests((1, 2))),
    "a repeated request": lambda lone: lone.block(requests=lone.requests((1, 2, 3, 3))),
    "a forged request": lambda lone: lone.block(requests=[*lone.requests((1, 2)), forged(lone.request(3))]),
    "requests for two engines": lambda lone: lone.block(requests=[*lone.requests((1, 2)), lone.request(3, "puppet")]),
    "requests for two versions": lambda lone: lone.block(
        requests=[*lone.requests((1, 2)), lone.request(3, version="2")]
    ),
    "requests for another chain": lambda lone: lone.block(requests=lone.requests(genesis_hash=OTHER)),
    "requests that do not end the term": lambda lone: lone.block(requests=lone.requests(), ends_term=False),
    "requests for a version that is not installed": lambda lone: lone.block(requests=lone.requests(version="2")),
    "requests from the future": lambda lone: lone.block(requests=lone.requests(height=9)),
    "an engine that cannot run": lambda lone: lone.block(requests=lone.requests(engine="solo")),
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


@pytest.mark.parametrize(
    "name", ["another parent", "another height", "another epoch", "a certificate for its own height"]
)
def test_the_rules_alone_refuse_a_block_that_is_in_the_wrong_place(name):
    lone = chain()
    assert state.block_problem(INVALID[name](lone), (), lone.state, lone.genesis, lone.signatures.verify)


def test_the_rules_alone_refuse_too_few_requests():
    """Only they apply to a block for which others vouch, and an engine for crashes would run with fewer validators."""
    lone = chain()
    block = INVALID["too few requests"](lone)
    assert state.block_problem(block, (), lone.state, lone.genesis, lone.signatures.verify)


def test_a_block_from_the_future_gets_a_vote_when_its_time_has_come():
    lone = chain()
    block = lone.block(time_ms=WALL + 3 * TIMEOUT)
    assert not lone.accepts(block)
    lone.wait(2 * TIMEOUT)
    assert lone.has_voted_for(block)


def test_the_first_block_has_no_votes():
    lone = Lone()
    assert not lone.accepts(lone.block(last=last_with(lone, votes=((lone.keys[1], bytes(64)),))))


def test_a_swap_request_expires():
    for age, is_valid in ((REQUEST_MAX_AGE, True), (REQUEST_MAX_AGE + 1, False)):
        lone = Lone()
        old = lone.requests()
        lone.grow(age)
        assert lone.accepts(lone.block(requests=old)) is is_valid


def test_a_swap_needs_two_thirds_also_where_a_majority_certifies():
    lone = Lone((1,) * 5, **MAJORITY)
    assert not lone.allows(lone.block(requests=lone.requests(engine="puppet")))


def test_requests_from_before_the_last_swap_cannot_be_replayed():
    lone = Lone()
    old = lone.requests()
    lone.grow(requests=lone.requests(engine="puppet"))
    assert not lone.accepts(lone.block(requests=old))


def test_a_validator_that_has_left_can_be_reported_until_the_evidence_expires():
    for blocks, is_valid in ((AGE - 1, True), (AGE, False)):
        lone = Lone(evidence_max_age=AGE)
        lone.changes[1] = dict.fromkeys(lone.keys[:3], 1), None
        lone.grow()
        for _ in range(blocks):
            block = lone.block(b"")
            assert lone.accepts(block)
            lone.cast(block, 1, 2)
        assert lone.accepts(lone.block(evidence=[lone.evidence(3, 1)])) is is_valid


def test_the_certificate_before_an_epoch_is_that_of_the_former_validators():
    lone = Lone()
    lone.changes[1] = dict.fromkeys([*lone.keys[:2], lone.keys[4]], 1), None
    lone.grow()
    successors = lone.certificate(
        replace(lone.state.certificate.result, validators_hash=lone.state.validators.hash), (0, 1, 4)
    )
    assert not lone.allows(lone.block(last=successors)) and lone.allows(lone.block())


# --- Terms ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("term_ms", "waited_ms", "may_continue"), [(0, 0, False), (TICK, TIMEOUT, True), (TICK, TICK + TIMEOUT, False)]
)
def test_a_block_must_end_a_term_that_has_been_over_for_a_timeout(term_ms, waited_ms, may_continue):
    lone = Lone(term_ms=term_ms)
    lone.wait(waited_ms)
    assert lone.allows(lone.block()) is may_continue
    lone.change_view(leader=2)
    assert lone.allows(lone.block(by=2, ends_term=True))


# --- Pending ancestors ----------------------------------------------------------------------------------------------


def overlapping(**fields):
    """Return a validator of depth 3 at height 4, and a block that it has accepted."""
    lone = Lone(depth=3, evidence_max_age=AGE, block_interval_ms=10)
    lone.grow(4)
    parent = lone.block(evidence=[lone.evidence(2, 3)], **fields)
    assert lone.allows(parent)
    return lone, parent


CHILDREN = {
    "the oldest certificate": (True, lambda lone, parent: {"last": lone.store.read(3)[0].certificate}),
    "an older certificate": (False, lambda lone, parent: {"last": lone.store.read(2)[0].certificate}),
    "the earliest time": (True, lambda lone, parent: {"time_ms": parent.time_ms + 10}),
    "an earlier time": (False, lambda lone, parent: {"time_ms": parent.time_ms + 9}),
    "a further offence": (True, lambda lone, parent: {"evidence": [lone.evidence(2, 6)]}),
    "the parent's evidence": (False, lambda lone, parent: {"evidence": parent.evidence}),
    "evidence from the future": (False, lambda lone, parent: {"evidence": [lone.evidence(1, 7)]}),
    "requests at the parent's height": (True, lambda lone, parent: {"requests": lone.requests(height=5)}),
    "requests from the future": (False, lambda lone, parent: {"requests": lone.requests(height=6)}),
}


@pytest.mark.parametrize("name", CHILDREN)
def test_the_rules_count_from_a_pending_parent(name):
    (lone, parent), (is_valid, fields) = overlapping(), CHILDREN[name]
    assert lone.allows(lone.block(parent=parent, **fields(lone, parent))) is is_valid


def test_no_block_follows_the_last_one_of_a_term():
    lone, parent = overlapping(ends_term=True)
    assert not lone.allows(lone.block(parent=parent))


def test_a_certificate_from_before_the_epochs_parent_is_refused():
    lone = Lone(depth=3)
    lone.grow(2, ends_term=True)
    assert not lone.allows(lone.block(last=lone.store.read(1)[0].certificate))
