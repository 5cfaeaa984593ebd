"""What a member says about itself."""

from __future__ import annotations

from bftkit_raft.messages import AppendEntries
from tests.plugins.raft.lone import Lone, batch, entry

A, B = batch("a"), batch("b")


def said(lone: Lone) -> tuple[str, str, tuple[int, ...]]:
    status = lone.engine.status()
    return status.mode, status.waiting_for, status.waiting_on


def test_with_nothing_to_do_nothing_is_waited_for():
    assert said(Lone()) == ("follower", "", ())


def test_without_a_leader():
    lone = Lone(first=0).again()
    assert said(lone) == ("follower", "a leader", (1, 2))
    assert lone.engine.status().leader is None
    lone.fire("election", 2_000)
    assert said(lone) == ("pre-candidate", "votes for term 2", (1, 2))


def test_a_leader_names_who_has_not_acknowledged():
    lone = Lone()
    lone.win()
    assert said(lone) == ("leader", "acknowledgements of position 1", (1, 2))
    lone.accept(1)
    assert said(lone) == ("leader", "", ())
    assert lone.engine.status().leader == 0


def test_a_follower_names_what_it_lacks():
    lone = Lone()
    lone.hear(1, AppendEntries(1, 0, 0, (entry(1), entry(1, A)), 0, 1))
    assert said(lone) == ("follower", "bodies of 1 batches after position 1", (1,))
    lone.have(A)
    assert said(lone) == ("follower", "the commit of position 1", (1,))
    lone.append(2, 1, commit=2)
    lone.append(2, 1, entry(1, B), commit=3)
    status = lone.engine.status()
    assert (status.view, status.leader, status.position) == (1, 1, 3)
