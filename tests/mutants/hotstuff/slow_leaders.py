"""How long replicas wait for a skipped leader, broken on purpose (decision 0044)."""

from typing import Any
from unittest.mock import patch

from bftkit.core.inputs import SuspectLeader
from bftkit.core.outputs import ForwardBatches
from bftkit.testing.engines.group import EngineGroup
from bftkit_hotstuff.messages import Proposal, Timeout, Vote
from bftkit_hotstuff.slow_leaders import SlowLeaderTracker
from tests.mutants.hotstuff.schedules import UnderLoad, committed_under_load
from tests.mutants.runner import Mutant, doing_nothing


def beside_a_silent_leader(group: EngineGroup) -> str | None:
    """Let one member vote and never propose. That may cost its own rounds, a quarter, and little more."""
    usual = committed_under_load(group, 300)
    group.deliverable = lambda sender, receiver, what: sender != 2 or not isinstance(what, Proposal)
    committed_under_load(group, 2_000, pause_ms=25)
    beside = committed_under_load(group, 300)
    return None if beside >= 0.7 * usual else f"{beside} blocks are committed in the time of {usual}"


def beside_a_leader_that_blames_its_successor(group: EngineGroup) -> str | None:
    """Let one member delay the QC of its own block: its proposal reaches one voter late, and it votes late itself."""
    group.delay_ms = (3, 3)
    usual = committed_under_load(group, 500)
    own_rounds: set[int] = set()

    def delay(sender: int, receiver: int, what: object) -> bool:
        if sender == 2 and isinstance(what, Proposal):
            own_rounds.add(what.round)
        is_late = (isinstance(what, Proposal) and receiver == 1) or (
            isinstance(what, Vote) and what.round in own_rounds
        )
        if sender == 2 and is_late:
            group.after_any_life(105, group._receive, group.instances[receiver], (group.instances[sender], what))
        return sender != 2 or not (is_late or isinstance(what, Timeout))

    group.deliverable = delay
    committed_under_load(group, 1_500, pause_ms=10)
    beside = committed_under_load(group, 2_000) // 4
    return None if beside >= 0.7 * usual else f"{beside} blocks are committed in the time of {usual}"


def beside_a_late_collector(group: EngineGroup) -> str | None:
    """Let one member count the votes for its predecessor's block late, so that this correct leader's rounds fail."""
    group.delay_ms = (3, 3)
    usual = committed_under_load(group, 500)

    def delay(sender: int, receiver: int, what: object) -> bool:
        is_late = receiver == 2 and sender != 2 and isinstance(what, Vote)
        if is_late:
            group.after_any_life(105, group._receive, group.instances[receiver], (group.instances[sender], what))
        return not is_late

    group.deliverable = delay
    committed_under_load(group, 1_500, pause_ms=10)
    beside = committed_under_load(group, 2_000) // 4
    return None if beside >= 0.7 * usual else f"{beside} blocks are committed in the time of {usual}"


def with_offers_to_a_silent_leader(group: EngineGroup) -> str | None:
    """Let one member vote and never propose. Once it is skipped, it must not be offered the batches in each turn."""
    offers = []

    def note(sender: int, receiver: int, what: object) -> bool:
        if receiver == 2 and isinstance(what, ForwardBatches):
            offers.append(what)
        return sender != 2 or not isinstance(what, Proposal)

    group.deliverable = note
    committed_under_load(group, 2_000, pause_ms=25)
    offers.clear()
    committed = committed_under_load(group, 300)
    return f"{len(offers)} offers for {committed} blocks" if len(offers) > committed // 10 else None


def with_late_messages(group: EngineGroup) -> str | None:
    """Crash one member, and now and then delay messages by far less than a timeout. No round may time out for that."""
    committed_under_load(group, 100)
    group.crash(2)
    committed_under_load(group, 2_000, pause_ms=25)
    timed_out: set[int] = set()

    def note(sender: int, receiver: int, what: object) -> bool:
        if isinstance(what, Timeout):
            timed_out.add(what.round)
        return True

    group.deliverable = note
    for _ in range(5):
        group.delay_ms = (20, 40)
        committed_under_load(group, 20)
        group.delay_ms = (1, 1)
        committed_under_load(group, 150)
    return f"{len(timed_out)} rounds of correct leaders have timed out" if timed_out else None


def beside_a_costly_leader(group: EngineGroup) -> str | None:
    """Let the hosts suspect one member. The engines must not wait for its proposals."""
    committed_under_load(group, 100)
    for instance in group.instances:
        group.step(instance, SuspectLeader(group.now, 2))
    group.deliverable = lambda sender, receiver, what: sender != 2 or not isinstance(what, Proposal)
    committed = committed_under_load(group, 300)
    return None if committed > 20 else f"only {committed} blocks are committed"


def _only_around_failed_leaders(original: Any) -> Any:
    """Let the author of a block judge its successor as the other voters do."""

    def send_vote(*arguments: Any) -> None:
        with patch.object(SlowLeaderTracker, "is_skipped", SlowLeaderTracker.has_failed):
            original(*arguments)

    return send_vote


MUTANTS = (
    Mutant(
        "hotstuff: a leader that never proposes is always waited for",
        "A skipped leader gets the time of a prompt one, however many of its rounds have failed.",
        "bftkit_hotstuff.slow_leaders:FAILURES_IN_A_ROW",
        lambda original: 1 << 60,
        (UnderLoad(beside_a_silent_leader),),
    ),
    Mutant(
        "hotstuff: every skipped leader gets little time",
        "A leader that was late once gets no more time than a prompt one needs.",
        "bftkit_hotstuff.slow_leaders:GRACE_DIVISOR",
        lambda original: 1 << 60,
        (UnderLoad(with_late_messages),),
    ),
    Mutant(
        "hotstuff: delays have no budget",
        "A skipped leader gets an eighth of the timeout, however much time it has cost.",
        "bftkit_hotstuff.slow_leaders:SlowLeaderTracker._charge",
        doing_nothing,
        (UnderLoad(beside_a_leader_that_blames_its_successor),),
    ),
    Mutant(
        "hotstuff: votes are not broadcast around a failed leader",
        "Around a leader whose round has timed out, votes go to the next leader alone.",
        "bftkit_hotstuff.slow_leaders:SlowLeaderTracker.has_failed",
        doing_nothing,
        (UnderLoad(beside_a_leader_that_blames_its_successor),),
    ),
    Mutant(
        "hotstuff: an author's vote goes to a late successor alone",
        "The other voters blame the author and broadcast their votes, which make no quorum without its own.",
        "bftkit_hotstuff.voting:send_vote",
        _only_around_failed_leaders,
        (UnderLoad(beside_a_late_collector),),
    ),
    Mutant(
        "hotstuff: a skipped leader is offered all batches",
        "It can fetch them in each of its turns, and correct members have to send them.",
        "bftkit_hotstuff.pacemaker:forward_to_all",
        lambda original: lambda state, out, but=None: original(state, out),
        (UnderLoad(with_offers_to_a_silent_leader),),
    ),
    Mutant(
        "hotstuff: a costly leader is waited for",
        "A leader that the replica finds faulty is skipped.",
        "bftkit_hotstuff.engine:on_suspect_leader",
        lambda original: lambda state, event: [],
        (UnderLoad(beside_a_costly_leader),),
    ),
)
"""All of them."""
