"""The engine as the library sees it."""

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from bftkit.core.chained_block import GENESIS_QC
from bftkit.core.inputs import BlockOffered, BlockValidated, OffersWithdrawn, Received, TimerFired
from bftkit_hotstuff.engine import MESSAGE_HANDLERS, SPEC, TIMER_HANDLERS
from bftkit_hotstuff.messages import (
    Blocks,
    Certificates,
    FetchBlocks,
    FetchCertificates,
    HotStuffMessage,
    Timeout,
    Vote,
)
from bftkit_hotstuff.validation import check
from bftkit_hotstuff.views import view_of
from tests.plugins.hotstuff.lone import Lone
from tests.plugins.hotstuff.parts import (
    block_on,
    chain_of,
    first_round,
    group_of,
    payload,
    proposal,
    qc_for,
    signed,
    tc_for,
)

PAYLOADS = [payload(name) for name in "abc"]
CHAIN = chain_of(12)


def test_every_message_has_a_handler():
    assert set(MESSAGE_HANDLERS) == set(HotStuffMessage.__args__)


def test_reports_name_the_rules_and_the_stable_leader():
    assert SPEC.protocol(SPEC.options_type()) == "Stable-leader Jolteon"
    assert SPEC.protocol(SPEC.options_type(rules="three_chain")) == "Stable-leader HotStuff"


def test_the_plugin_offers_the_engine():
    from bftkit_hotstuff.plugin import bftkit_engine

    assert bftkit_engine() is SPEC
    assert SPEC.name == "hotstuff"
    assert set(SPEC.signing) == {"proposal", "vote", "timeout"}


# --- Total: no input that passed `check` makes `step` raise ---------------------------------------------------------

payloads = st.sampled_from(PAYLOADS)
POOL = [block_on(None, first_round(view), PAYLOADS[view % 3]) for view in range(5)]
POOL += [block_on(parent, number) for parent in POOL for number in (parent.round + 1, first_round(5))]
POOL += [block_on(parent, parent.round + 1, height=9) for parent in POOL[-4:]]
blocks = st.sampled_from(POOL)
qcs = st.one_of(st.just(GENESIS_QC), blocks.map(qc_for))
tcs = st.builds(tc_for, st.integers(0, 5), st.lists(qcs, min_size=3, max_size=4))


@st.composite
def messages(draw: st.DrawFn):
    """A member and something that it may say."""
    sender, block = draw(st.integers(0, 3)), draw(blocks)
    match draw(st.integers(0, 7)):
        case 0 | 1:
            return block.author, proposal(block, draw(st.none() | tcs))
        case 2:
            return sender, signed(sender, Vote(block.round, block.header().id))
        case 3:
            return sender, signed(sender, Timeout(draw(st.integers(0, 5)), draw(qcs), draw(st.none() | tcs)))
        case 4:
            return sender, Certificates(draw(qcs), draw(st.none() | tcs))
        case 5:
            return sender, FetchBlocks(block.header().id, draw(st.integers(0, 3)))
        case 6:
            return sender, FetchCertificates(block.round, block.justify.statement.view)
    return sender, Blocks((block,))


inputs = st.one_of(
    messages(),
    messages(),
    messages(),
    st.sampled_from(sorted(TIMER_HANDLERS)),
    st.none(),
    st.builds(BlockOffered, st.just(0), payloads),
    st.builds(BlockValidated, st.just(0), payloads),
    st.just(OffersWithdrawn(0)),
    st.sampled_from([3, 4, 8, 9]),
)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(inputs, max_size=40), st.sampled_from(["jolteon", "three_chain"]))
def test_nothing_that_is_well_formed_makes_it_raise(things, rules):
    replica = Lone(own=3, rules=rules)
    for thing in things:
        replica.now += 400
        match thing:
            case None:
                replica.suspect()
            case str():
                if thing in replica.state.armed:
                    replica.step(TimerFired(replica.now, thing))
            case int():
                replica.catch_up(CHAIN, thing)
                if thing % 4 == 0 and thing > replica.state.stable:
                    replica.stabilize(thing)
            case (int() as sender, message) if not isinstance(message, int):
                if check(replica.context, sender, message) is None:
                    replica.step(Received(replica.now, sender, message))
            case _:
                replica.step(replace(thing, now=replica.now))
        replica.engine.status()
    state = replica.state
    rebuilt = replica.again().state
    assert rebuilt.voted_round == state.voted_round
    assert rebuilt.view >= view_of(state.voted_round)


# --- Together -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("members", [4, 5, 6, 7, 10])
@pytest.mark.parametrize("rules", ["jolteon", "three_chain"])
def test_members_commit_what_they_are_given_and_then_are_quiet(members, rules):
    group = group_of(members, rules=rules)
    for number in range(20):
        group.submit(f"b{number}")
    group.run(200)
    assert all(len(one.decided) == 20 for one in group.instances)
    assert all(not one.timers for one in group.instances)
    assert all(one.engine.status().waiting_for == "" for one in group.instances)
