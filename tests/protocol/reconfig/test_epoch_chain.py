"""The chain from a cluster's first genesis to its present members: what leads on, and every way to forge it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.epoch import Genesis
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.epoch_chain import (
    BrokenChain,
    EpochTransition,
    epoch_at,
    thresholds,
    transition_statement,
    verify_epoch_chain,
    weakest_fault_model,
)
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.decoding import OUT_OF_BOUNDS, decoding_problem
from tests.replication.replica.epochs.changes import (
    chain_from,
    change_of,
    governed,
    link_from,
    next_config,
    request_of,
    signed,
)
from tests.replication.replica.parts import KEYS, SIGNATURE

LEARNER = Member("n4", KEYS[4].public_key)
FIRST = replace(governed(), config=replace(governed().config, learners=(LEARNER,)))
LINK = link_from(FIRST)
CHAIN = chain_from(FIRST, 3)
LARGER = next_config(FIRST, members=(*FIRST.config.members, LEARNER), learners=())
GROWTH = link_from(FIRST, change_of(FIRST, LARGER))


def test_a_chain_can_be_verified_from_any_of_its_links():
    assert verify_epoch_chain(FIRST, (), verify) == FIRST
    assert verify_epoch_chain(FIRST, CHAIN, verify) == CHAIN[-1].genesis()
    assert verify_epoch_chain(CHAIN[0].genesis(), CHAIN[1:], verify) == CHAIN[-1].genesis()
    assert verify_epoch_chain(FIRST, [GROWTH, link_from(GROWTH.genesis())], verify).config.epoch == 2


@pytest.mark.parametrize("missing", [0, 1])
def test_a_missing_link_breaks_a_chain(missing):
    links = [link for index, link in enumerate(CHAIN) if index != missing]
    with pytest.raises(BrokenChain) as broken:
        verify_epoch_chain(FIRST, links, verify)
    assert broken.value.epoch == missing + 2


def forged(certificate: QuorumCertificate) -> QuorumCertificate:
    return replace(certificate, signatures=(*certificate.signatures[:-1], SIGNATURE))


def restarted(position: int, height: int, root: bytes = b"r" * 32) -> EpochTransition:
    return link_from(FIRST, start=Checkpoint(position, height, root, root, root))


OUTSIDER = SigningKey(b"x" * 32)
OPERATED_BY_ANOTHER = governed(operators=(OUTSIDER,))
CHANGE = change_of(FIRST)
ELSEWHERE = transition_statement(bytes(32))

BROKEN = {
    "another parent": (replace(LINK, parent=bytes(32)), "does not follow"),
    "another start than was signed": (replace(LINK, start=replace(LINK.start, height=9)), "for a different"),
    "another configuration than was signed": (
        replace(LINK, request=request_of(FIRST, change_of(FIRST, next_config(FIRST, engine="third")))),
        "for a different",
    ),
    "nothing was ordered": (restarted(0, 8), "before anything was ordered"),
    "nothing was executed": (restarted(10, 0), "before anything was ordered"),
    "a short root": (restarted(10, 8, b"short"), OUT_OF_BOUNDS),
    "too few signers": (link_from(FIRST, signers=(0, 1)), "2 signatures, but needs 3"),
    "a forged signature": (replace(LINK, certificate=forged(LINK.certificate)), "not valid"),
    "a signature that is missing": (
        replace(LINK, certificate=replace(LINK.certificate, signatures=LINK.certificate.signatures[:-1])),
        "number of signers",
    ),
    "a signature for another statement": (
        replace(LINK, certificate=signed(FIRST, FIRST.config, ELSEWHERE)),
        "for a different",
    ),
    "a second certificate of the same members": (replace(LINK, successors=LINK.certificate), "unexpected successor"),
    "successors that have not signed": (replace(GROWTH, successors=None), "members have not signed"),
    "successors that signed something else": (
        replace(GROWTH, successors=signed(FIRST, LARGER, ELSEWHERE)),
        "members have not signed",
    ),
    "too few successors": (
        replace(GROWTH, successors=signed(FIRST, LARGER, transition_statement(GROWTH.genesis().digest()), (0, 1, 4))),
        "3 signatures, but needs 4",
    ),
    "a forged successor": (replace(GROWTH, successors=forged(GROWTH.successors or GROWTH.certificate)), "not valid"),
    "another cluster": (link_from(FIRST, change_of(FIRST, next_config(FIRST, cluster="b"))), "another cluster"),
    "a downgrade that the operators did not allow": (
        link_from(FIRST, change_of(FIRST, next_config(FIRST, fault_model=FaultModel.CRASH))),
        "allow_downgrade",
    ),
    "a request that no operator signed": (
        replace(LINK, request=replace(LINK.request, authorization=forged(LINK.request.authorization))),
        "not valid",
    ),
    "a request of another group's operator": (
        replace(LINK, request=request_of(OPERATED_BY_ANOTHER, CHANGE, (OUTSIDER,))),
        "not valid",
    ),
}


@pytest.mark.parametrize(("link", "reason"), BROKEN.values(), ids=BROKEN.keys())
def test_an_invalid_link_is_reported_with_its_reason(link, reason):
    if reason == OUT_OF_BOUNDS:
        assert decoding_problem(link)
        return
    with pytest.raises(BrokenChain) as broken:
        verify_epoch_chain(FIRST, [link], verify)
    assert broken.value.epoch == 1
    assert reason in broken.value.reason


def test_three_crash_tolerant_members_cannot_become_a_byzantine_group():
    genesis = governed(3, FaultModel.CRASH)
    link = link_from(genesis, change_of(genesis, next_config(genesis, fault_model=FaultModel.BYZANTINE)))
    with pytest.raises(BrokenChain, match="3 members cannot tolerate a byzantine fault"):
        verify_epoch_chain(genesis, [link], verify)


def test_a_quorum_of_the_present_members_signs_for_any_next_members():
    assert thresholds(FIRST.config, LINK.config) == (3, 3)
    assert thresholds(FIRST.config, LARGER) == (3, 4)
    trusting = governed(5, FaultModel.CRASH)
    assert thresholds(trusting.config, next_config(trusting)) == (4, 4), "as many as the stricter of the two needs"


def rotated(genesis: Genesis, predecessors: tuple[int, ...], successors: tuple[int, ...]) -> EpochTransition:
    """A link behind which the first member has another key."""
    first, *others = genesis.config.members
    members = (replace(first, public_key=KEYS[len(others) + 1].public_key), *others)
    config = next_config(genesis, members=members, fault_model=genesis.config.fault_model)
    link = link_from(genesis, change_of(genesis, config), signers=predecessors)
    return replace(link, successors=signed(genesis, config, link.certificate.statement, successors))


@pytest.mark.parametrize(
    ("model", "members"), [(FaultModel.CRASH, 3), (FaultModel.BYZANTINE, 4), (FaultModel.BYZANTINE, 6)]
)
def test_a_signature_with_the_old_key_counts_among_the_next_members(model, members):
    genesis = governed(members, model)
    last = members - 1
    link = rotated(genesis, tuple(range(last)), tuple(range(1, last)))
    assert verify_epoch_chain(genesis, [link], verify).config.epoch == 1
    without_the_state = rotated(genesis, tuple(range(1, members)), tuple(range(1, last)))
    with pytest.raises(BrokenChain, match=f"{last - 1} signatures, but needs {last}"):
        verify_epoch_chain(genesis, [without_the_state], verify)


def test_the_last_position_belongs_to_the_epoch_that_it_ends():
    ends = [link.start.position for link in CHAIN]
    assert ends == [10, 20, 30]
    assert [epoch_at(CHAIN, position) for position in (1, 10, 11, 20, 21, 30, 31)] == [0, 0, 1, 1, 2, 2, 3]


def test_a_chain_has_the_fault_model_of_its_weakest_epoch():
    assert weakest_fault_model(FIRST, CHAIN) is FaultModel.BYZANTINE
    trusting = change_of(FIRST, next_config(FIRST, fault_model=FaultModel.CRASH), allow_downgrade=True)
    links = [link_from(FIRST, trusting)]
    links.append(link_from(links[0].genesis()))
    assert links[-1].config.fault_model is FaultModel.BYZANTINE
    assert weakest_fault_model(FIRST, links) is FaultModel.CRASH


def test_the_digest_of_a_genesis_covers_its_start_and_its_parent():
    genesis = LINK.genesis()
    others = [replace(genesis, parent=bytes(32)), replace(genesis, start=replace(genesis.start, position=11))]
    assert len({each.digest() for each in (genesis, *others)}) == 3
    assert isinstance(genesis, Genesis)
    assert genesis.domain() != FIRST.domain()
