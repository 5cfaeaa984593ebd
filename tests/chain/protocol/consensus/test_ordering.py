"""The host of an engine that may do anything: its log, its checkpoints and its signatures."""

import pytest
from msgspec.structs import replace

from bftkit.chain.protocol.consensus.engines import checkpoint_of
from bftkit.chain.protocol.consensus.ordering import MAX_STEPS, reference
from bftkit.chain.protocol.events import Execute, Validate
from bftkit.chain.protocol.messages import CheckpointVote, EngineLog, EngineMessage, FetchLog, Vote
from bftkit.core import CheckpointCertificate, QuorumCertificate, inputs, outputs, statement_bytes
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.errors import EngineError
from tests.chain.lone import OTHER, Claim, Lone

# --- References -----------------------------------------------------------------------------------------------------


def test_the_first_of_rival_decisions_counts():
    lone = Lone()
    first, second = lone.propose(lone.block()), lone.propose(lone.block(by=2))
    lone.decide(first, second)
    assert lone.called(Execute) == [first]


def test_only_a_child_of_the_last_block_that_has_counted_counts():
    lone = Lone(depth=2)
    (first, second), (twin, nephew) = lone.branch(2), lone.branch(2, b"twin")
    lone.decide(second, first, twin, nephew, lone.block(parent=first, height=3))
    assert lone.machine.ordering.ordered == (1, first.hash)
    lone.decide(second)
    assert lone.machine.ordering.ordered == (2, second.hash)


def test_what_counts_does_not_depend_on_the_final_blocks():
    checkpoints = set()
    for is_ahead in (False, True):
        lone = Lone()
        first, second = lone.branch(2)
        if is_ahead:
            lone.serve(first)
            lone.serve(second)
        for position in range(2, 17):
            lone.perform(outputs.Commit(position, (reference(first.header),), CommitProof()))
        checkpoints.update(lone.sent(CheckpointVote))
    assert [(each.height, each.block_hash) for each in checkpoints] == [(1, first.hash)]


FALSE_REFERENCES = {"height": {"number": 1}, "parent": {"parent": Lone().genesis.hash}}


def false_reference(lone: Lone, field: str):
    """Return a reference to a block that is no child of the genesis, which says that it is."""
    block = lone.block(height=2) if field == "height" else lone.block(parent_hash=OTHER)
    return replace(reference(block.header), **FALSE_REFERENCES[field])


@pytest.mark.parametrize("field", FALSE_REFERENCES)
def test_a_false_reference_decides_nothing(field):
    lone = Lone()
    lone.perform(outputs.Commit(2, (false_reference(lone, field),), CommitProof()))
    assert lone.machine.ordering.ordered[0] == 0


@pytest.mark.parametrize("field", FALSE_REFERENCES)
def test_a_false_reference_of_a_peer_does_not_reach_the_engine(field):
    lone = Lone()
    refs = (false_reference(lone, field),)
    lone.hear(1, lone.claim(1, refs=refs))
    lone.hear(1, EngineLog(0, lone.machine.ordering._stable, (CommitEntry(2, refs, CommitProof(None, b"proof")),)))
    assert not lone.engine.inputs


def test_a_block_of_a_past_height_is_void_without_its_body():
    lone = Lone()
    old = lone.block()
    lone.grow()
    lone.name(old)
    assert lone.is_available(old)


def test_only_a_byzantine_engine_can_say_that_a_quorum_has_accepted_a_block():
    for engine, is_available in (("puppet", True), ("trusting", False)):
        lone = Lone(engine=engine)
        lone.name(block := lone.block(), proposer=None)
        assert lone.is_available(block) is is_available


def test_a_request_ends_with_its_view():
    lone = Lone()
    lone.name(block := lone.block())
    lone.change_view(leader=2)
    lone.propose(block)
    assert not lone.called(Validate)


# --- Catch-up and checkpoints ---------------------------------------------------------------------------------------


def stable_by(lone, signers, forger=None) -> CheckpointCertificate:
    point = checkpoint_of(16, 0, lone.genesis.hash)
    data = statement_bytes(lone.machine.ordering.domain, point.statement())
    signatures = {signer: lone.sign(forger or signer, data) for signer in signers}
    return CheckpointCertificate(point, QuorumCertificate.of(point.statement(), signatures, 4))


def test_a_peers_decision_needs_its_proof():
    for links, votes in ((b"", 0), (b"proof", 1)):
        lone = Lone()
        block = lone.propose(lone.block())
        entry = CommitEntry(2, (reference(block.header),), CommitProof(None, links))
        lone.hear(1, EngineLog(0, lone.machine.ordering._stable, (entry,)))
        assert len(lone.sent(Vote)) == votes


def test_the_signatures_in_a_peers_proof_are_verified():
    lone = Lone()
    proof = CommitProof(stable_by(lone, (1, 2, 3), forger=1).certificate, b"proof")
    lone.hear(1, EngineLog(0, lone.machine.ordering._stable, (CommitEntry(2, (), proof),)))
    assert lone.machine.ordering.progress == (1, 1)


def test_a_peers_checkpoint_must_be_the_one_that_was_signed():
    lone = Lone()
    lone.hear(1, EngineLog(0, replace(stable_by(lone, (1, 2, 3)), checkpoint=checkpoint_of(16, 1, bytes(32))), ()))
    assert lone.machine.ordering.progress == (1, 1)


def test_a_peers_checkpoint_needs_a_quorum_of_valid_signatures():
    for signers, forger, stable in (((1, 2), None, 1), ((1, 2, 3), 1, 1), ((1, 2, 3), None, 16)):
        lone = Lone()
        lone.hear(1, EngineLog(0, stable_by(lone, signers, forger), ()))
        assert lone.machine.ordering.progress == (stable, stable)


def test_a_checkpoint_becomes_stable_with_a_quorum_of_valid_votes():
    lone = Lone()
    for _ in range(15):
        lone.decide()
    one, two = stable_by(lone, (1, 2)).certificate.signatures
    for peer, signature, stable in ((1, one, 1), (2, one, 1), (2, two, 16)):
        lone.hear(peer, CheckpointVote(0, 16, 0, lone.genesis.hash, signature))
        assert lone.machine.ordering.progress == (16, stable)


# --- Signatures -----------------------------------------------------------------------------------------------------


def received(lone) -> list[int]:
    return [event.sender for event in lone.engine.inputs if isinstance(event, inputs.Received)]


def test_the_engine_gets_only_signed_messages_of_its_validators():
    lone = Lone()
    lone.hear(2, lone.claim(1))
    lone.hear(4, lone.claim(4))
    lone.hear(1, lone.claim(1))
    assert received(lone) == [1]


def test_an_engines_signature_is_void_in_the_next_term():
    lone = Lone()
    old = lone.claim(1)
    lone.grow(ends_term=True)
    lone.hear(1, replace(old, epoch=1))
    lone.hear(2, lone.claim(2))
    assert received(lone) == [2]


def test_an_engines_signature_is_void_on_another_chain_with_the_same_keys():
    lone = Lone()
    other = Lone(signatures=lone.signatures, restarts=1)
    lone.hear(1, other.claim(1))
    assert received(lone) == []


def test_validators_with_different_certificates_enter_the_same_epoch():
    domains = set()
    for signers in ((1, 2, 3), (0, 1, 2, 3)):
        lone = Lone()
        lone.grow(signers=signers, ends_term=True)
        domains.add((lone.machine.ordering.domain, lone.state.hash))
    assert len(domains) == 1


def test_a_faulty_engine_cannot_make_the_key_equivocate_even_after_a_crash():
    lone = Lone()
    lone.perform(outputs.Broadcast(Claim(bytes(32))))
    lone.restart()
    lone.perform(outputs.Broadcast(Claim(b"\1" * 32)))
    assert len(lone.sent(EngineMessage)) == 1


def test_before_the_first_decision_a_validator_may_change_the_version_of_its_engine():
    lone = Lone()
    for version, content in (("1", bytes(32)), ("2", OTHER), ("1", OTHER)):
        lone.version = version
        lone.restart()
        lone.perform(outputs.Broadcast(Claim(content)))
    assert len(lone.sent(EngineMessage)) == 2, "each version keeps what it has signed"


def test_after_a_decision_another_version_of_the_engine_is_refused():
    lone = Lone()
    lone.decide(lone.block())
    lone.perform(outputs.Persist(1))
    lone.version = "2"
    with pytest.raises(EngineError, match="runs version 1 of puppet, but version 2 is installed"):
        lone.restart()


# --- Bounds ---------------------------------------------------------------------------------------------------------


def test_the_log_stays_small_at_one_height():
    lone = Lone()
    for _ in range(MAX_STEPS):
        lone.perform(outputs.Persist(1))
    assert isinstance(lone.engine.inputs[-1], inputs.CheckpointStable)
    for _ in range(4 * MAX_STEPS):
        lone.perform(outputs.Persist(1, replaces_earlier=True))
    assert lone.store.log_bytes < 100_000 and len(lone.store.live.steps) == 1


def test_repeated_requests_get_few_replies():
    lone = Lone()
    for _ in range(10):
        lone.hear(1, FetchLog(0, 0))
    assert lone.receivers(lone.sent(EngineLog)[0]) == [1]


def test_catch_up_does_not_extend_the_engines_log_without_a_checkpoint():
    lone = Lone()
    ordering, proof = lone.machine.ordering, CommitProof(None, b"proof")
    for first in range(2, 2_000, 50):
        entries = tuple(CommitEntry(position, (), proof) for position in range(first, first + 50))
        lone.hear(1, EngineLog(0, ordering._stable, entries))
    assert 1_000 < ordering.progress[0] < 1_200
