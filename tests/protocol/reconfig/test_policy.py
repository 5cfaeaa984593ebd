"""What a policy is told: only what the quorums' signatures in the log show."""

from __future__ import annotations

from msgspec.structs import replace

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import Statement
from bftkit.protocol.reconfig.policy import EngineProposal, log_figures
from tests.replication.replica.epochs.changes import chain_from, governed
from tests.replication.replica.parts import scripted_spec

GENESIS = governed()
STEADY = scripted_spec()
"""An engine that stays in a view as long as its leader does."""
CHAINED = replace(STEADY, view_for_each_position=True)


def entries(*views: int | None, first: int = 1) -> list[CommitEntry]:
    """Successive positions, each with the view in which a quorum signed it."""
    return [
        CommitEntry(position, (), CommitProof(None if view is None else proof_in(view)))
        for position, view in enumerate(views, first)
    ]


def proof_in(view: int) -> QuorumCertificate:
    return QuorumCertificate.of(Statement("commit", view, 0, bytes(32)), {}, 4)


def lost(spec, *views: int | None) -> int | None:
    return log_figures(spec, GENESIS, 9, entries(*views)).lost_views


def test_lost_views_are_counted():
    assert lost(STEADY, 3, 3, 3) == 0
    assert lost(STEADY, 3, 4, 4, 7) == 4
    assert lost(CHAINED, 5, 6, 7) == 0
    assert lost(CHAINED, 5, 6, 9, 10) == 2


def test_without_certificates_lost_views_are_unknown():
    assert lost(STEADY, None, None) is None
    assert lost(STEADY) is None
    assert lost(CHAINED, 5, None, 9) == 2


def test_a_view_that_goes_back_counts_as_none_lost():
    """A member may hold the proof of a view in which a position was decided once more."""
    assert lost(STEADY, 5, 3) == 0


def test_positions_of_earlier_epochs_do_not_count():
    (link,) = chain_from(GENESIS, 1)
    figures = log_figures(STEADY, link.genesis(), 12, entries(0, 90, 1, 2, first=9))
    assert (figures.engine, figures.epoch, figures.height) == ("other", 1, 12)
    assert (figures.positions, figures.lost_views) == (2, 1)


def test_a_proposal_prints_as_a_command_line():
    proposal = EngineProposal(engine="raft", options={"heartbeat_ms": 30}, at=7, allow_downgrade=True, why="")
    assert str(proposal) == "bftkit engine swap raft --option heartbeat_ms=30 --at 7 --allow-downgrade"
    assert str(EngineProposal(engine="pbft", allow_missing=True, why="")) == "bftkit engine swap pbft --allow-missing"
