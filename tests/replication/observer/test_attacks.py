"""Neighbours that forge nothing, and still try to stop an observer."""

import pytest
from msgspec.structs import replace

from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.replication.member.gossip.messages import CommitRun, Have, Reached, SlotState, Supply
from bftkit.replication.replica.epochs.commit_gate import NO_LEASE
from bftkit.replication.replica.sync.serving import MAX_COMMITS_BYTES
from tests.replication.member.parts import Line
from tests.replication.observer.parts import expect_every_block, run, started
from tests.replication.observer.test_chain import BYZANTINE, chain_of

BOAST = Have(Reached(position=10**9), SlotState.TAKEN, 0)


class Scripted(Line):
    """A neighbour whose messages the test writes."""

    def perform(self, effect, read_body) -> None:
        self.writes.append(effect)


def announces(observer, line: Scripted, *haves: Have) -> None:
    observer.machine.sources.connect(line, line.holder.decode())
    observer.machine.sources.receive(line, map(canonical, haves))


def test_it_takes_more_than_f_boasting_members_to_make_an_observer_unready():
    overlay = started("pbft", think_ms=700)
    observer = overlay.add("n00", discovers=False)
    for member, problem in zip(
        overlay.world.settings.membership.members[1:], ("", "the observer is catching up"), strict=False
    ):
        announces(observer, Scripted(member.public_key, member.name.encode()), BOAST)
        run(overlay, 2_500)
        assert observer.machine.problem == problem


@pytest.mark.parametrize(("seed", "problem"), [("n00", ""), ("nowhere", NO_LEASE)])
def test_a_boasting_source_is_believed_only_if_no_other_is_in_step(seed, problem):
    overlay = started("raft", think_ms=700)
    observer = overlay.add(seed, discovers=False)
    haves = replace(BOAST, slot=SlotState.FREE), Have(Reached(), SlotState.YOURS, 1)
    announces(observer, Scripted(holder=b"liar"), *haves)
    run(overlay, 2_500)
    assert "liar" in observer.machine.sources.names
    assert observer.machine.problem == problem


def test_an_empty_observer_that_is_cut_off_makes_no_other_one_ready():
    overlay = started("raft", clients=0)
    first, second = (overlay.add(seed, discovers=False) for seed in ("nowhere", "o00"))
    run(overlay, 2_000)
    assert (second.machine.sources.names, second.machine.problem) == (["o00"], NO_LEASE)
    overlay.dial(first, "n00")
    run(overlay, 5_000)
    assert second.machine.problem == ""


def test_members_that_never_give_a_place_do_not_keep_an_observer_from_the_one_that_does():
    overlay = started("raft", think_ms=700)
    observer = overlay.add("nowhere", discovers=False)
    run(overlay, 2_000)
    for index in range(3):
        overlay.world.nodes[index].member.observers.slots = 0
        overlay.dial(observer, f"n{index:02}")
    run(overlay, 3_000)
    overlay.dial(observer, "n03")
    expect_every_block(overlay, [observer], 2_000)


def test_new_keys_give_one_certificate_neither_more_places_nor_a_pardon():
    overlay = started("raft", clients=0)
    sources, member = overlay.add("nowhere").machine.sources, overlay.world.settings.membership.members[0]
    lines = [Line(bytes([number]) * 32, member.name.encode()) for number in range(3)]
    for line in lines[:2]:
        sources.connect(line, "here")
    assert list(sources.neighbours) == lines[:1]
    sources.receive(lines[0], [b"nonsense"])
    namesake = Line(member.public_key, member.name.encode())
    for line in (lines[2], namesake):
        sources.connect(line, "there")
    assert list(sources.neighbours) == [namesake]


def test_a_run_that_would_be_too_long_to_pass_on_is_refused():
    entries = tuple(CommitEntry(at, (), CommitProof(None, bytes(MAX_COMMITS_BYTES // 2))) for at in (1, 2))
    assert chain_of(BYZANTINE).take(Supply(runs=(CommitRun(0, entries),))) == "commit run is too long"
