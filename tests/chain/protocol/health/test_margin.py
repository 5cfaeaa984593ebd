"""The margin promises no crash that would halt the chain."""

from itertools import combinations

import pytest
from hypothesis import given, strategies as st

from bftkit.chain import TroubleCode as Code, ValidatorSet
from bftkit.chain.formats.messages import KEY_PREFIX_BYTES, Vitals
from bftkit.chain.formats.validator_set import short
from bftkit.chain.protocol.health import margin
from tests.chain.network.peers import PUBLIC
from tests.chain.protocol.health.test_health import SETTLED_MS, lie, link, settled, status, troubles
from tests.chain.worlds import engines

SENTRIES = [bytes([number]) * KEY_PREFIX_BYTES for number in range(8)]


@engines
def test_two_validators_without_a_link_leave_no_margin_and_are_named(engine):
    world = settled(engine=engine, is_busy=True, block_interval_ms=300)
    link(world, 2, 3)
    world.run(3 * SETTLED_MS)
    assert troubles(world, 1) >= {(Code.MISSING_LINK, 2), (Code.MISSING_LINK, 3), (Code.NO_MARGIN, None)}
    assert [(status(world, node).crash_margin, status(world, node).power_margin) for node in range(4)] == [(0, 0)] * 4
    texts = [each.text for each in status(world, 1).troubles]
    assert f"{short(world.keys[2])} does not hear {short(world.keys[3])}, although this node hears both" in texts
    link(world, 2, 3, is_up=True)
    world.run(2 * SETTLED_MS)
    assert (troubles(world, 1), status(world, 1).crash_margin) == (set(), 1)


def test_a_chain_that_a_missing_link_has_halted_has_no_quorum():
    world = settled(is_busy=True)
    link(world, 2, 3)
    world.nodes[1].crash()
    world.run(3 * SETTLED_MS)
    assert (Code.NO_QUORUM, None) in troubles(world)
    assert status(world).crash_margin == -1


def test_an_idle_chain_without_a_linked_quorum_promises_nothing():
    world = settled()
    link(world, 0, 2)
    link(world, 1, 3)
    world.run(3 * SETTLED_MS)
    assert status(world).crash_margin == -1


def test_in_a_large_set_all_learn_of_a_link_that_fails_and_returns():
    world = settled((1,) * 10, collect_above=3)
    link(world, 8, 9)
    world.run(2 * SETTLED_MS)
    assert {status(world, node).crash_margin for node in range(10)} == {2}
    link(world, 8, 9, is_up=True)
    world.run(SETTLED_MS)
    assert {status(world, node).crash_margin for node in range(10)} == {3}


@pytest.mark.parametrize("claim", ["unheard", "sentries"])
def test_a_lie_about_links_costs_no_more_than_the_liars_crash(claim):
    world = settled((1,) * 7)
    others = tuple(key[:KEY_PREFIX_BYTES] for key in world.keys[:6])
    lie(world, 6, vitals=Vitals(**{claim: others if claim == "unheard" else others[:1]}))
    world.run(SETTLED_MS)
    assert status(world).crash_margin == 1


@pytest.mark.parametrize(
    ("sentries", "expected"),
    [([[0, 1], [2, 3]], 1), ([[0], [1]], 1), ([[0, 1], [0, 1]], 1), ([[0], [0]], 0), ([[0], [0, 1]], 1)],
)
def test_sentries_cost_margin_only_if_one_crash_cuts_off_two_validators(sentries, expected):
    world = settled()
    for node, own in enumerate(sentries, start=2):
        lie(world, node, vitals=Vitals(sentries=tuple(SENTRIES[each] for each in own)))
    world.run(SETTLED_MS)
    assert status(world).crash_margin == expected
    assert troubles(world) == (set() if expected else {(Code.SHARED_SENTRY, None), (Code.NO_MARGIN, None)})
    assert all(short(SENTRIES[0]) in each.text for each in status(world).troubles if each.code is Code.SHARED_SENTRY)


@given(st.data())
def test_no_crashes_within_the_margin_leave_the_chain_without_a_linked_quorum(data):
    powers = dict(zip(PUBLIC, data.draw(st.lists(st.integers(1, 4), min_size=4, max_size=8)), strict=False))
    validators, keys = ValidatorSet.of(powers), list(powers)
    nodes = SENTRIES[:3] + [key[:KEY_PREFIX_BYTES] for key in keys]
    missing = data.draw(st.dictionaries(st.sampled_from(keys), st.sets(st.sampled_from(keys), max_size=1), max_size=2))
    missing = {key: others - {key} for key, others in missing.items()}
    sentries = data.draw(st.dictionaries(st.sampled_from(keys), st.sets(st.sampled_from(nodes[:4]), min_size=1)))
    running = margin.linked(validators, keys, missing)
    assert not any(missing.get(key, set()) & set(running) for key in running)
    crashes = margin.tolerated_crashes(validators, validators.quorum.faults, running, sentries)
    assert (crashes >= 0) == validators.is_quorum(running)
    for down in map(set, combinations(nodes, crashes)) if crashes > 0 else ():
        alive = [key for key in running if key[:KEY_PREFIX_BYTES] not in down]
        assert validators.is_quorum(key for key in alive if key not in sentries or sentries[key] - down)
