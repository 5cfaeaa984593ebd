"""Real processes with disks, TLS and HTTP lose and repeat no call and no event."""

from copy import deepcopy

import pytest
from msgspec.structs import replace

from bftkit.testing.linearizability import Operation
from tests.apps.replicated.processes.journal import Journal, Written
from tests.apps.replicated.processes.kills import LINK_FAULTS, History, kills
from tests.apps.replicated.processes.nodes import PATIENCE_S, Layout, started
from tests.apps.replicated.processes.soak import stalls


@pytest.mark.processes
@pytest.mark.network
def test_the_history_is_linearizable_through_kills_swaps_new_validators_and_an_upgrade():
    kills(2).check()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_the_history_is_linearizable_through_faults_of_the_network_and_a_rolling_restart():
    kills(len(LINK_FAULTS), network=True, rolling=True).check()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_three_raft_nodes_serve_calls_and_queries_while_any_one_is_down():
    with started(Layout(3, 0, "raft", majority_engines=("raft",))) as nodes:
        for down in nodes.all:
            await nodes.wait_until_current()
            nodes.kill(down)
            async with nodes.client((down + 1) % 3) as writer, nodes.client((down + 2) % 3) as reader:
                assert await writer.within(PATIENCE_S).call(Journal.swap, down, "new") == (down, "")
                assert await reader.within(PATIENCE_S).call(Journal.read, down) == "new"
            nodes.start(down)


CORRECT = History(
    operations=[Operation(0, 0, 1, "a", ""), Operation(0, 2, 3, "b", "a"), Operation(1, 4, 5, None, "b")],
    places={"a": 0, "b": 1},
    events=[[Written(0, "a"), Written(1, "b")]],
    lengths=[0, 2],
    journals=[["a", "b"], ["a", "b"]],
)
FAULTS = {
    "should return": lambda history: history.operations.append(replace(history.operations[-1], output="c")),
    "returned too early": lambda history: history.operations.append(replace(history.operations[-1], output="a")),
    "has run twice": lambda history: history.journals[0].append("a"),
    "different journals": lambda history: history.journals[1].reverse(),
    "is lost": lambda history: history.journals[1].pop(),
    "refused call": lambda history: history.refused.add("b"),
    "each event once": lambda history: history.events[0].pop(),
    "not got each event": lambda history: history.events[0].append(Written(1, "b")),
    "back in time": lambda history: history.lengths.append(1),
}


@pytest.mark.parametrize("words", FAULTS)
def test_the_check_finds_each_kind_of_fault(words):
    history = deepcopy(CORRECT)
    history.check()
    FAULTS[words](history)
    with pytest.raises(AssertionError, match=words):
        history.check()


def test_a_stall_counts_only_the_time_in_which_a_quorum_is_up():
    assert stalls([0, 1, 20, 21], [(3, 14)]) == [(14, 20), (1, 3), (0, 1), (20, 21)]
