"""Groups of bare engines: they decide blocks, and each broken rule is a violation."""

from typing import Any

import msgspec
import pytest

from bftkit.core.engine import EngineContext, EngineStatus, SigningRule
from bftkit.core.inputs import (
    BlockOffered,
    BlockValidated,
    CaughtUp,
    CheckpointStable,
    OffersWithdrawn,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import BlockRef, Commit, CommitProof
from bftkit.core.outputs import (
    Broadcast,
    Persist,
    Reject,
    ReportEquivocation,
    Send,
    SetTimer,
    ValidateBlock,
)
from bftkit.core.statement import MemberSignature, Statement
from bftkit.core.votes import EquivocationProof
from bftkit.plugins import load_engine
from bftkit.testing.campaign.chart import chart_page
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.engines.supervisor import MAX_OFFERS, Work
from bftkit.testing.solo import solo_spec
from bftkit.testing.violation import Violation
from bftkit_pbft.messages import Accepted, PrePrepare

PBFT = load_engine("pbft")
SOLO = solo_spec()


def lengths(group: EngineGroup) -> list[int]:
    return [len(instance.log) for instance in group.instances]


def group_with_work(blocks: int = 6, members: int = 4, **settings: Any) -> EngineGroup:
    group = EngineGroup(PBFT, members, settings=GroupSettings(**settings)).start()
    for number in range(blocks):
        group.submit(f"b{number}")
        group.run(10)
    return group


# --- What it does ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("members", [4, 5, 7])
@pytest.mark.parametrize("thorough", [False, True])
def test_engines_decide_what_is_submitted(members, thorough):
    group = group_with_work(9, members, thorough=thorough)
    assert lengths(group) == [9] * members
    assert all(instance.stable.position == 8 for instance in group.instances)
    assert len({instance.block_hash for instance in group.instances}) == 1
    assert group.steps > group.sent > 0


def test_an_engine_without_certificates_decides_too():
    group = EngineGroup(SOLO, 1, settings=GroupSettings(thorough=True)).start()
    for number in range(20):
        group.submit(f"b{number}")
        group.run(5)
    assert lengths(group) == [20]
    assert group.instances[0].stable.position == 20
    group.crash(0)
    group.submit("while it is down")
    group.restart(0)
    group.submit("when it is back")
    group.run(10)
    assert lengths(group) == [21]


def test_the_same_seed_gives_the_same_run():
    def run(seed: int) -> list[str]:
        group = EngineGroup(PBFT, 4, seed, settings=GroupSettings(traced=True)).start()
        group.loss, group.repeat, group.delay_ms = 0.2, 0.2, (1, 40)
        for number in range(6):
            group.submit(f"b{number}")
        group.run(5_000)
        return group.trace

    assert run(1) == run(1)
    assert run(1) != run(2)


def test_engines_recover_from_message_loss():
    group = EngineGroup(PBFT, 4, 3).start()
    group.loss, group.repeat, group.delay_ms = 0.3, 0.3, (1, 60)
    for number in range(12):
        group.submit(f"b{number}", [number % 4])
    took = group.run_until(lambda: all(len(one.decided) == 12 for one in group.instances), 60_000)
    assert took > 100


def test_a_run_that_takes_too_long_reports_the_status_of_all():
    group = EngineGroup(PBFT, 4, settings=GroupSettings(traced=True)).start()
    group.deliverable = lambda sender, receiver, what: False
    group.submit("a")
    with pytest.raises(Violation, match="timed out after 500 ms:\nn0 view 0, leader n0, committed 0, waits for"):
        group.run_until(lambda: lengths(group) == [1] * 4, 500)


def test_hooks_see_each_step_and_each_decision():
    group = EngineGroup(PBFT, 4).start()
    steps: list[tuple[Instance, Any, Any]] = []
    commits: list[tuple[int, Commit]] = []
    group.on_step = lambda instance, event, outputs: steps.append((instance, event, outputs))
    group.on_commit = lambda instance, entry: commits.append((instance.number, entry))
    block = group.submit("a")
    group.run(10)
    assert len(steps) == group.steps
    assert steps[0][1] == BlockOffered(0, block)
    assert [(number, entry.block) for number, entry in commits] == [(number, block) for number in range(4)]


def test_contexts_can_be_made_by_a_subclass():
    class Uneven(EngineGroup):
        def make_context(self, number: int, identity: int) -> EngineContext:
            context = super().make_context(number, identity)
            return msgspec.structs.replace(context, options=self.spec.options_type(retransmit_ms=40 + number))

    group = Uneven(PBFT, 4).start()
    assert [one.engine.state.context.options.retransmit_ms for one in group.instances] == [40, 41, 42, 43]


def test_a_block_is_known_by_its_name():
    group = EngineGroup(PBFT, 4).start()
    assert group.block("a") == group.block("a") != group.block("b")
    assert group.names[group.block("a")] == "a"


# --- Crashes --------------------------------------------------------------------------------------------------------


def test_an_instance_comes_back_with_its_records_or_without():
    group = group_with_work(6)
    before = group.instances[3].records
    group.crash(3)
    group.submit("away")
    group.run(50)
    assert lengths(group) == [7, 7, 7, 6]
    group.restart(3)
    assert group.instances[3].records == before
    group.run(500)
    assert lengths(group) == [7] * 4
    group.crash(3)
    group.restart(3, memory=False)
    assert group.instances[3].log[-1].position == 7, "it catches up at once"
    assert group.instances[3].life == 2


@pytest.mark.parametrize("outputs", range(12))
def test_an_instance_crashes_between_any_two_outputs(outputs):
    group = EngineGroup(PBFT, 4, settings=GroupSettings(thorough=True)).start()
    group.instances[0].crash_after = outputs
    for number in range(3):
        group.submit(f"b{number}")
    group.run(50)
    assert not group.instances[0].alive
    group.restart(0)
    group.run_until(lambda: all(len(one.decided) == 3 for one in group.instances), 10_000)


def test_a_crash_loses_some_of_the_commits_after_the_last_synced_record():
    kept = set()
    for seed in range(20):
        group = EngineGroup(PBFT, 4, seed, settings=GroupSettings(interval=8)).start()
        blocks = [group.submit(name) for name in "abc"]
        group.run(10)
        member = group.instances[3]
        records = list(member.records)
        group.crash(3)
        kept.add(member.position)
        assert member.records == records
        assert {*member.decided, *member.work} == set(blocks)
    assert kept == {0, 1, 2, 3}


@pytest.mark.parametrize("seed", range(5))
def test_a_crash_keeps_the_log_up_to_a_checkpoint(seed):
    group = EngineGroup(PBFT, 4, seed).start()
    for name in "abcd":
        group.submit(name)
    group.run_until(lambda: group.instances[3].position == 4, 100)
    group.crash(3)
    assert (group.instances[3].position, group.instances[3].stable.position) == (4, 0)


@pytest.mark.parametrize(("outputs", "outcomes"), [(0, {0}), (1, {0, 1}), (2, {1})])
def test_a_record_is_certain_to_survive_only_once_a_message_has_followed_it(outputs, outcomes):
    kept = set()
    for seed in range(10):
        group = EngineGroup(PBFT, 4, seed).start()
        group.instances[0].engine = Puppet([Persist(Accepted(1, None)), Broadcast(vote(1)), SetTimer("t", 1)])
        group.instances[0].crash_after = outputs
        group.submit("a", to=[0])
        kept.add(len(group.instances[0].records))
    assert kept == outcomes


@pytest.mark.parametrize("is_compacted", [False, True])
def test_the_signing_guard_is_restored_from_the_disk(is_compacted):
    group = puppets(Broadcast(vote(1)))
    member = group.instances[0]
    group.step(member, TimerFired(0, "vote"))
    if is_compacted:
        member.compact(Accepted(1, None))
    guard = member.guard
    group.crash(0)
    assert member.guard is not guard
    assert "conflicting" in str(member.guard.admit(vote(1, b"b").statement()))


def test_a_record_that_cannot_be_read_back_is_a_violation():
    group = EngineGroup(PBFT, 4).start()
    group.instances[0].engine = Puppet([Persist("no record of PBFT")])
    group.submit("a", to=[0])
    with pytest.raises(Violation, match="n0 cannot decode its records"):
        group.crash(0)


# --- The simulator --------------------------------------------------------------------------------------------------


def test_the_network_of_the_simulator_injects_the_faults():
    group = EngineGroup(PBFT, 4).start()
    group.loss = group.repeat = group.replay = 0.2
    for name in "abc":
        group.submit(name)
    group.run_until(lambda: all(len(one.decided) == 3 for one in group.instances), 60_000)
    assert set(group.environment.hits) == {"loss", "duplication", "replay"}


def test_a_cut_stops_messages_work_and_catching_up():
    group = EngineGroup(PBFT, 4).start()
    for peer in range(3):
        group.network.cut(peer, 3)
    group.submit("a", to=[0])
    group.run(3_000)
    assert (lengths(group), group.instances[3].blocks) == ([1, 1, 1, 0], set())
    group.network.heal(1, 3)
    group.run(250)
    assert lengths(group) == [1] * 4


def test_a_traced_group_has_a_journal_for_the_chart():
    group = EngineGroup(PBFT, 4, settings=GroupSettings(traced=True)).start()
    group.crash(3)
    group.submit("a")
    group.run(10)
    events = {(entry.kind, entry.who, entry.to, entry.text) for entry in group.journal.entries}
    assert {("message", 0, 1, "PrePrepare v0 p1 [a]"), ("lost", 0, 3, "PrePrepare v0 p1 [a]")} <= events
    assert {("starts", 3, None, "0"), ("crashes", 3, None, "0"), ("executes", 2, None, "1")} <= events
    assert "PrePrepare v0 p1 [a]" in chart_page(group.journal, title="a group")


# --- Twins ----------------------------------------------------------------------------------------------------------


def test_two_instances_share_a_key_and_all_receive_from_both():
    group = EngineGroup(PBFT, 4, identity=(0, 1, 2, 3, 0)).start()
    assert [one.honest for one in group.instances] == [False, True, True, True, False]
    first, second = group.block("first"), group.block("second")
    for instance in group.instances:
        mine = (second, first) if instance.number == 4 else (first, second)
        group.add_blocks(instance, mine)
    group.run_until(lambda: all(len(one.decided) == 2 for one in group.instances[1:4]), 60_000)
    assert {accusation.evidence.signer for _, accusation in group.accused} == {0}


def test_the_filter_knows_instances_and_what_passes():
    seen: list[tuple[int, int, str]] = []

    def deliverable(sender: int, receiver: int, what: Any) -> bool:
        seen.append((sender, receiver, type(what).__name__))
        return receiver != 4

    group = EngineGroup(PBFT, 4, identity=(0, 1, 2, 3, 0)).start()
    group.deliverable = deliverable
    for number in range(5):
        group.submit(f"b{number}", [0, 2])
        group.run(20)
    group.run(2_000)
    assert lengths(group) == [5, 5, 5, 5, 0]
    assert all(sender != receiver for sender, receiver, _ in seen)
    names = {what for _, _, what in seen}
    assert {"PrePrepare", "Prepare", "Work", "Commit", "Checkpoint"} <= names


# --- What must hold: engines that break it --------------------------------------------------------------------------


class Puppet:
    """An engine whose view, leader and outputs the test sets."""

    view = 0
    leader: int | None = 0

    def __init__(self, outputs: list[Any]) -> None:
        self.outputs = outputs

    def start(self, now: int) -> list[Any]:
        return []

    def step(self, event: Any) -> list[Any]:
        return self.outputs if isinstance(event, BlockOffered | TimerFired) else []

    def status(self) -> EngineStatus:
        return EngineStatus()


def puppets(*outputs: Any, number: int = 0, **changes: Any) -> EngineGroup:
    """Members of which one gives these outputs when a block comes."""
    group = EngineGroup(msgspec.structs.replace(PBFT, **changes), 4, settings=GroupSettings(thorough=True)).start()
    group.instances[number].engine = Puppet(list(outputs))
    return group


def vote(position: int, text: bytes = b"a", view: int = 0) -> Any:
    return next(one for one in PBFT.messages.__args__ if one.__name__ == "Prepare")(view, position, text * 32)


def decision(group: EngineGroup, position: int, block: BlockRef) -> Commit:
    """A decision with the proof that a real run gives for it."""
    real = EngineGroup(PBFT, 4).start()
    for number in range(position - 1):
        real.submit(f"before {number}")
        real.run(10)
    for instance in real.instances:
        real.add_blocks(instance, [block])
    real.run(10)
    certificate = real.instances[0].log[position - 1].proof.certificate
    assert certificate is not None
    for signer in certificate.signers:
        group.signing.signature(signer, msgspec.msgpack.Encoder(order="deterministic").encode(certificate.statement))
    return Commit(position, block, CommitProof(certificate))


def groundless(signer: int) -> ReportEquivocation:
    first, second = (Statement("prepare", 0, 1, content * 32) for content in (b"a", b"b"))
    return ReportEquivocation(EquivocationProof(signer, first, bytes(64), second, bytes(64)))


def about_nothing(commit: Commit) -> Commit:
    return msgspec.structs.replace(commit, block=None)


BREAKS: list[tuple[str, str, Any]] = [
    ("contradiction", "conflicting statement", lambda group: [Broadcast(vote(1)), Broadcast(vote(1, b"b"))]),
    ("old view", "after joining view 3", lambda group: [Broadcast(vote(1, view=3)), Broadcast(vote(2, view=2))]),
    ("gap", "position 2 after 0", lambda group: [decision(group, 2, group.block("a"))]),
    ("no proof", "no votes", lambda group: [Commit(1, group.block("a"), CommitProof())]),
    ("wrong proof", "bad proof", lambda group: [about_nothing(decision(group, 1, group.block("a")))]),
    ("accusation", "without proof", lambda group: [groundless(1)]),
    ("rejection", "from honest member", lambda group: [Reject(1, "just so")]),
    ("out of bounds", "does not round-trip", lambda group: [Broadcast(vote(0))]),
    ("malformed", "sent a message that n. rejects", lambda group: [Broadcast(PrePrepare(1, 1, group.block("a")))]),
    ("record", "does not round-trip", lambda group: [Persist(group.block("a"))]),
    ("message", "does not round-trip", lambda group: [Broadcast(group.block("a"))]),
]


@pytest.mark.parametrize(("reason", "outputs"), [one[1:] for one in BREAKS], ids=[one[0] for one in BREAKS])
def test_a_broken_rule_of_an_honest_engine_is_a_violation(reason, outputs):
    group = puppets()
    group.instances[0].engine.outputs = outputs(group)
    with pytest.raises(Violation, match=reason):
        group.submit("a")
        group.run(10)


def test_a_message_that_peers_would_not_decode_is_a_violation(monkeypatch):
    monkeypatch.setattr("bftkit.testing.engines.group.MAX_PAYLOAD_BYTES", 100)
    group = puppets()
    group.instances[0].engine.outputs = [Broadcast(vote(1))]
    with pytest.raises(Violation, match="bytes, which is too long"):
        group.submit("a")


def test_two_decisions_for_one_position_are_a_violation():
    group = EngineGroup(PBFT, 4).start()
    first, second = decision(group, 1, group.block("a")), decision(group, 1, group.block("b"))
    group.instances[0].engine = Puppet([first])
    group.instances[1].engine = Puppet([second])
    group.instances[1].engine.leader = 1
    for instance in group.instances:
        instance.validated.update((first.block, second.block))
    with pytest.raises(Violation, match="another instance"):
        group.submit("c", to=[0, 1])


def test_a_decision_whose_block_too_few_members_have_validated_is_a_violation():
    group = EngineGroup(PBFT, 4).start()
    group.instances[0].engine = Puppet([decision(group, 1, group.block("a"))])
    with pytest.raises(Violation, match="only n0 validated its block"):
        group.submit("a")


def test_a_statement_without_a_rule_is_a_violation():
    rules = {kind: SigningRule() for kind in PBFT.signing if kind != "prepare"}
    group = EngineGroup(msgspec.structs.replace(PBFT, signing=rules), 4).start()
    with pytest.raises(Violation, match="no signing rule"):
        group.submit("a")
        group.run(10)


def test_a_forged_signature_is_found():
    forged = MemberSignature(2, Statement("prepare", 0, 1, bytes(32)), bytes(64))
    group = EngineGroup(msgspec.structs.replace(PBFT, claims=lambda sender, message: [forged]), 4).start()
    with pytest.raises(Violation, match="n2 has not signed"):
        group.submit("a")


def test_messages_of_byzantine_members_are_delivered_and_checked():
    group = EngineGroup(PBFT, 4).start()
    group.corrupt(3, lambda receiver, message: msgspec.structs.replace(message, signature=bytes(64)))
    for number in range(3):
        group.submit(f"b{number}")
        group.run(10)
    assert group.refused > 0
    assert lengths(group)[:3] == [3, 3, 3]


# --- What a host does -----------------------------------------------------------------------------------------------


def told(group: EngineGroup, number: int, kind: type) -> list[Any]:
    """Note the inputs of a type that an instance gets."""
    seen: list[Any] = []
    group.on_step = lambda instance, event, outputs: (
        seen.append(event) if instance.number == number and isinstance(event, kind) else None
    )
    return seen


def asking(*requests: tuple[int, str]) -> tuple[EngineGroup, Instance, list[Any]]:
    """A group in which member 1 has asked for blocks that no member stores, and the answers that it gets."""
    group = idle_puppets()
    group.deliverable = lambda sender, receiver, what: not isinstance(what, Work)
    member = group.instances[1]
    member.engine.outputs = [ValidateBlock(position, group.block(name)) for position, name in requests]
    group.step(member, TimerFired(0, "ask"))
    member.engine.outputs = []
    return group, member, told(group, 1, BlockValidated)


def test_a_request_stays_open_until_the_block_is_found_and_is_answered_once():
    group, _, seen = asking((1, "a"))
    group.run(1_000)
    assert not seen
    block = group.submit("a", to=[2])
    group.run(1_000)
    assert [event.block for event in seen] == [block]


def test_a_request_ends_with_its_view():
    group, member, seen = asking((1, "a"))
    member.engine.step = lambda event: setattr(member.engine, "view", 1) or []
    group.step(member, TimerFired(0, "next view"))
    group.submit("a")
    group.run(500)
    assert not seen


def test_a_request_ends_when_another_names_its_position():
    group, _, seen = asking((1, "a"), (2, "b"), (1, "c"))
    blocks = [group.submit(name) for name in "abc"]
    group.run(500)
    assert [event.block for event in seen] == blocks[1:]


def test_a_request_ends_when_its_position_is_decided():
    group, member, seen = asking((1, "a"))
    decide(group, member, "b")
    group.submit("a")
    group.run(500)
    assert not seen


def decide(group: EngineGroup, member: Instance, name: str) -> None:
    """Let a puppet commit its next position."""
    commit = decision(group, member.position + 1, group.block(name))
    for instance in group.instances:
        instance.validated.add(commit.block)
    member.engine.step = lambda event: [commit] if isinstance(event, TimerFired) else []
    group.step(member, TimerFired(group.now, "decide"))


def idle_puppets() -> EngineGroup:
    """Members that take member 0 for their leader, and never decide."""
    group = EngineGroup(PBFT, 4).start()
    for instance in group.instances:
        instance.engine = Puppet([])
    return group


def move_on(group: EngineGroup, view: int, leader: int | None) -> None:
    for instance in group.instances:
        instance.engine.view, instance.engine.leader = view, leader
        group.step(instance, TimerFired(group.now, "next view"))


def test_work_reaches_the_leader_and_follows_the_leadership():
    group, seen = idle_puppets(), []
    group.on_step = lambda instance, event, outputs: (
        None if isinstance(event, TimerFired) else seen.append((instance.number, type(event)))
    )
    group.submit("a", to=[2])
    group.run(10)
    move_on(group, 1, 0)
    move_on(group, 2, None)
    move_on(group, 2, 3)
    assert seen == [(0, BlockOffered), (0, OffersWithdrawn)] * 2 + [(3, BlockOffered)]


@pytest.mark.parametrize(("decided", "offered_again"), [("a", None), ("b", "a"), ("rival", "ab")])
def test_the_offers_are_withdrawn_and_made_again_when_a_rival_is_decided(decided, offered_again):
    group = idle_puppets()
    group.submit("a")
    group.submit("b")
    seen = told(group, 0, BlockOffered | OffersWithdrawn)
    decide(group, group.instances[0], decided)
    offers = [BlockOffered(0, group.block(name)) for name in offered_again or ""]
    assert seen == ([OffersWithdrawn(0), *offers] if offers else [])


def test_an_offer_that_was_decided_is_withdrawn_with_its_view_because_the_engine_may_still_hold_it():
    group = idle_puppets()
    group.submit("a")
    decide(group, group.instances[0], "a")
    seen = told(group, 0, OffersWithdrawn)
    group.instances[0].engine = Puppet([])
    move_on(group, 1, 1)
    move_on(group, 2, 2)
    assert len(seen) == 1


def test_the_open_offers_are_limited():
    group = idle_puppets()
    seen = told(group, 0, BlockOffered)
    blocks = [group.submit(f"b{number}") for number in range(MAX_OFFERS + 5)]
    assert [event.block for event in seen] == blocks[:MAX_OFFERS]


def reported(events: list[Any]) -> list[str]:
    """Describe the inputs about the log."""
    return [f"log {one.position}" if type(one) is CaughtUp else f"stable {one.checkpoint.position}" for one in events]


def test_a_restart_reports_the_checkpoint_and_then_the_log():
    group = group_with_work(6)
    group.crash(3)
    seen = told(group, 3, CaughtUp | CheckpointStable)
    group.restart(3)
    assert reported(seen) == ["log 4", "log 6"]


def test_a_member_that_is_behind_the_checkpoint_of_its_peers_jumps_to_it():
    group = EngineGroup(PBFT, 4).start()
    group.deliverable = lambda sender, receiver, what: 3 not in (sender, receiver)
    for number in range(10):
        group.submit(f"b{number}", to=[0])
        group.run(10)
    seen = told(group, 3, CaughtUp | CheckpointStable)
    group.deliverable = lambda sender, receiver, what: receiver != 3 or isinstance(what, Commit)
    group.run(250)
    assert reported(seen) == ["log 8", "stable 8", "log 10"]


def test_one_record_remains_after_a_stable_checkpoint():
    assert [len(one.records) for one in group_with_work(3).instances] != [1] * 4
    assert [len(one.records) for one in group_with_work(4).instances] == [1] * 4


def test_the_watchdog_runs_only_with_work_and_a_leader_and_waits_longer_after_each_expiry():
    group = idle_puppets()
    seen = told(group, 2, SuspectLeader)
    group.run(10_000)
    group.submit("a")
    group.run(1_600)
    move_on(group, 1, None)
    group.run(8_400)
    move_on(group, 1, 1)
    group.run(2_000)
    assert [event.now for event in seen] == [11_000, 11_250, 11_500, 22_000]


def test_prompt_decisions_shorten_the_timeout_again():
    group = EngineGroup(PBFT, 7).start()
    waits = []
    for leader in (0, 1):
        group.crash(leader)
        for number in range(3):
            block = group.submit(f"b{leader}{number}")
            waits.append(group.run_until(lambda: block in group.instances[6].decided, 10_000) // 1_000)  # noqa: B023
    assert waits == [1, 0, 0, 1, 0, 0]


def test_timers_run_once_and_can_be_set_again_or_stopped():
    group = puppets(SetTimer("t", 50, 5))
    fired: list[int] = []
    group.instances[0].engine.step = lambda event: (
        [SetTimer("t", 50)] if isinstance(event, BlockOffered) else fired.append(event.now) or []
    )
    group.submit("a", to=[0])
    group.run(30)
    group.submit("b", to=[0])
    group.run(40)
    assert fired == []
    group.run(100)
    assert fired == [80]


def test_messages_to_oneself_do_not_survive_a_crash():
    group = puppets(Send(0, vote(1)), Send(1, vote(1)))
    heard = told(group, 0, Received)
    group.submit("a", to=[0])
    group.crash(0)
    group.instances[0].work.clear()
    group.restart(0)
    group.run(10)
    assert not heard
