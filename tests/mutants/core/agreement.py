"""Quorums, certificates, checkpoints and encodings, broken on purpose."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from bftkit.core.quorum import FaultModel, Quorum
from tests.chain.protocol.epoch import test_ordering as ordering
from tests.core import (
    test_bounds as bounds,
    test_checkpoint as checkpoint,
    test_codec as codec,
    test_votes as votes,
)
from tests.mutants.lower_quorum import any_vote, one_fewer, tally_with, with_threshold
from tests.mutants.runner import DirectCheck, Mutant, Scenarios, answering, doing_nothing, fails, rewriting


def _thresholds(change: Callable[[Quorum], Quorum]) -> Any:
    """Make what replaces `Quorum.of` by one with other thresholds."""

    def make(original: Any) -> Any:
        real = original.__func__
        return classmethod(lambda cls, *group: change(real(cls, *group)))

    return make


def _look_at_intersections() -> str | None:
    """Any two quorums share a correct member."""
    for members in range(1, 14):
        group = Quorum.of(FaultModel.BYZANTINE, members)
        if 2 * group.quorum - members <= group.faults:
            return f"two quorums of {members} members may share only faulty ones"
    return None


def _look_at_the_faulty_members() -> str | None:
    """The faulty members alone are not taken for a set with a correct member."""
    return "two of seven are believed" if Quorum.of(FaultModel.BYZANTINE, 7).includes_correct((0, 1)) else None


MUTANTS = (
    Mutant(
        "quorum: one too small",
        "Two quorums share f + 1 members (PBFT §4.2).",
        "bftkit.core.quorum:Quorum.of",
        _thresholds(one_fewer),
        (Scenarios(count=50), DirectCheck(_look_at_intersections)),
    ),
    Mutant(
        "quorum: half of the members",
        "There are never two disjoint quorums.",
        "bftkit.core.quorum:Quorum.of",
        _thresholds(lambda quorum: with_threshold(quorum, sum(quorum.powers) // 2)),
        (Scenarios(count=50), DirectCheck(_look_at_intersections)),
    ),
    Mutant(
        "quorum: f members are believed",
        "A claim needs f + 1 members, because f may lie.",
        "bftkit.core.quorum:Quorum.of",
        _thresholds(lambda quorum: replace(quorum, weak=max(1, quorum.weak - 1))),
        (DirectCheck(_look_at_the_faulty_members),),
    ),
    Mutant(
        "certificate: one signer is enough",
        "A certificate is assembled only from the votes of a quorum.",
        "bftkit.core.votes:VoteTally.certificate",
        lambda original: lambda self, content: original(tally_with(self, any_vote), content),
        fails(votes.test_many_light_votes_are_not_a_quorum_and_one_heavy_vote_is),
    ),
    Mutant(
        "certificate: signers are not counted",
        "A peer's checkpoint is taken only with the certificate of a quorum (PBFT §4.3).",
        "bftkit.core.certificate:certificate_problem",
        doing_nothing,
        fails(ordering.test_a_peers_checkpoint_needs_a_quorum_of_valid_signatures),
    ),
    Mutant(
        "checkpoint: the block is not signed",
        "A checkpoint vote covers the last block of the log.",
        "bftkit.core.checkpoint:Checkpoint.statement",
        rewriting("(self.height, self.block_hash)", "self.height"),
        fails(checkpoint.test_the_certificate_covers_each_field, {"block_hash": bytes(32)}),
    ),
    Mutant(
        "checkpoint: any certificate will do",
        "A stable checkpoint has a certificate for its own statement.",
        "bftkit.core.checkpoint:checkpoint_problem",
        rewriting("certificate.statement != checkpoint.statement()", "False"),
        fails(checkpoint.test_the_certificate_covers_each_field, {"height": 13}),
    ),
    Mutant(
        "checkpoint: no quorum is needed",
        "The certificate of a stable checkpoint has the signatures of a quorum.",
        "bftkit.core.checkpoint:checkpoint_problem",
        rewriting("certificate_problem(certificate, quorum)", "None"),
        fails(checkpoint.test_a_checkpoint_without_a_quorum_is_not_stable),
    ),
    Mutant(
        "checkpoint: no certificate is needed",
        "Only the initial checkpoint is stable without a certificate.",
        "bftkit.core.checkpoint:checkpoint_problem",
        rewriting("checkpoint == INITIAL_CHECKPOINT", "True"),
        fails(checkpoint.test_a_checkpoint_without_a_quorum_is_not_stable),
    ),
    Mutant(
        "contract: an engine may have unbounded messages",
        "Every field of a message has a bounded type.",
        "bftkit.core.bounds:unbounded_fields",
        answering([]),
        fails(bounds.test_an_engine_with_an_unbounded_field_is_refused, int),
    ),
    Mutant(
        "codec: any encoding is taken",
        "A message has one encoding, so that all nodes agree on what was said.",
        "bftkit.core.codec:Codec.decode",
        rewriting("if not canonical:", "if False:"),
        fails(codec.test_other_encodings_are_refused, b"\x94\xa4vote\xcc\x01\xc4\x01a\xa0"),
    ),
)
