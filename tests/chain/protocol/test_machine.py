"""One validator among scripted peers, with an engine that may do anything."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from bftkit import ApplicationError, StateDiverged, StorageError
from bftkit.chain import EngineChoice, Finalized
from bftkit.chain.protocol import events, ordering
from bftkit.chain.protocol.block import FinalBlock
from bftkit.chain.protocol.engines import checkpoint_of
from bftkit.chain.protocol.machine import MAX_EARLY_MESSAGES
from bftkit.chain.protocol.messages import (
    OVERHEAD_BYTES,
    Accusation,
    Blocks,
    CheckpointVote,
    EngineLog,
    EngineMessage,
    FetchBlocks,
    FetchLog,
    FetchProposal,
    Proposal,
    Status,
    Vote,
)
from bftkit.chain.protocol.ordering import MAX_STEPS, REQUESTS_PER_VALIDATOR, reference
from bftkit.chain.protocol.peers import MAX_OTHER_PEERS
from bftkit.chain.protocol.status import status_of
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.chain.storage.store import BLOCKS_FILE, ChainStore
from bftkit.core import CheckpointCertificate, QuorumCertificate, inputs, outputs, statement_bytes
from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.testing.faults.disk_files import SimulatedCrash
from tests.chain.lone import TIMEOUT, WALL, Claim, Lone

# --- Finality -------------------------------------------------------------------------------------------------------


def test_a_decision_alone_finalizes_nothing():
    lone = Lone()
    block = lone.block()
    assert lone.accepts(block)
    lone.hear(1, lone.vote(1, block))
    assert lone.height == 0
    lone.hear(2, lone.vote(2, block))
    assert lone.height == 1


def test_no_vote_precedes_the_decision():
    lone = Lone()
    lone.propose(lone.block())
    lone.wait(4 * TIMEOUT)
    assert not lone.sent(Vote)


def test_two_thirds_of_the_power_are_not_enough():
    lone = Lone((1, 1, 1, 6))
    block = lone.propose(lone.block(b"invalid"))
    lone.hear(3, lone.vote(3, block))
    assert lone.height == 0
    lone.hear(1, lone.vote(1, block))
    assert lone.height == 1


def test_a_forged_vote_does_not_count():
    lone = Lone()
    block = lone.propose(lone.block())
    for peer in (1, 2, 3):
        lone.hear(peer, lone.vote(1, block))
    assert lone.height == 0


def test_a_strangers_vote_is_not_in_the_certificate():
    lone = Lone()
    block = lone.propose(lone.block())
    for peer in (4, 1, 2, 3):
        lone.hear(peer, lone.vote(peer, block))
    assert lone.keys[4] not in lone.state.certificate.signers


def test_a_vote_is_not_replaced_after_a_crash():
    lone = Lone()
    first, second = lone.block(b"one"), lone.block(b"other", by=lone.proposer(1))
    assert lone.accepts(first)
    lone.store.live.decisions.clear()  # a faulty engine forgets
    lone.store._compact()
    lone.restart()
    assert not lone.accepts(second)
    assert [vote.block_hash for vote in lone.sent(Vote)] == [first.hash]


def test_a_vote_is_durable_before_it_is_sent():
    lone = Lone()
    block = lone.propose(lone.block())
    lone.wait(4 * TIMEOUT)
    lone.decide(block)
    lone.restart()
    assert lone.machine.height.vote == lone.sent(Vote)[0] == lone.store.live.vote
    assert lone.sent(Vote)[0].block_hash == block.hash


def test_a_block_is_durable_before_the_engine_may_vote_for_it():
    lone = Lone()
    block = lone.propose(lone.block())
    lone.wait(4 * TIMEOUT)
    assert lone.is_available(block)
    lone.restart()
    assert lone.is_available(block)


def test_a_slow_validator_votes_late_but_only_for_what_it_accepts():
    for payload, votes in ((b"good", 1), (b"invalid", 0)):
        lone = Lone()
        block = lone.propose(lone.block(payload))
        lone.wait(4 * TIMEOUT)
        for peer in (1, 2, 3):
            lone.hear(peer, lone.vote(peer, block))
        assert (lone.height, len(lone.sent(Vote))) == (1, votes)


def test_the_next_proposal_proves_finality_only_with_a_valid_certificate():
    for signers, height in (((1, 2), 0), ((1, 2, 3), 1)):
        lone = Lone()
        block = lone.propose(lone.block())
        lone.propose(lone.block(height=2, parent=lone.certificate(block, signers)))
        assert lone.height == height


def test_an_old_certificate_in_a_later_proposal_is_ignored():
    lone = Lone()
    lone.grow()
    lone.propose(lone.block(height=3))
    assert lone.accepts(lone.block())


def test_a_proposal_has_all_votes_that_arrived_before_it():
    lone = Lone()
    block = lone.block()
    assert lone.accepts(block)
    for peer in (1, 2, 3):
        lone.hear(peer, lone.vote(peer, block))
    assert len(lone.state.certificate.votes) == 3
    lone.wait(4 * TIMEOUT)
    assert lone.sent(Proposal)[0].block.parent_certificate.signers == tuple(lone.keys[:4])


# --- Proposals ------------------------------------------------------------------------------------------------------


def test_a_validator_proposes_once_even_across_a_crash():
    lone = Lone()
    lone.ledger.is_busy = True
    lone.wait(4 * TIMEOUT)
    lone.restart()
    lone.wait(4 * TIMEOUT)
    assert len(lone.sent(Proposal)) == 1


def test_a_payload_that_the_own_application_refuses_is_not_signed_and_is_built_again():
    lone = Lone()
    lone.ledger.pool = [b"invalid"]
    lone.wait(4 * TIMEOUT)
    assert not lone.sent(Proposal)
    assert "refused its own payload" in lone.reports[0]
    lone.ledger.pool = [b"good"]
    lone.wait(2 * TIMEOUT)
    assert lone.sent(Proposal)[0].block.payload == b"good"


def test_a_proposal_needs_its_proposers_signature():
    lone = Lone()
    for block, signer in ((lone.block(by=1), 2), (lone.block(by=4), 4)):
        lone.hear(2, lone.proposal(block, signer))
    assert not lone.machine.height.candidates


def test_a_relay_cannot_change_a_payload():
    lone = Lone()
    lone.hear(2, lone.proposal(replace(lone.block(), payload=b"changed")))
    assert not lone.machine.height.candidates


def test_a_substitutes_block_waits_for_its_turn():
    lone = Lone()
    block = lone.propose(lone.block(by=lone.proposer(2)))
    lone.name(block, leader=1)
    lone.wait(TIMEOUT)
    assert not lone.is_available(block)
    lone.wait(2 * TIMEOUT)
    assert lone.is_available(block)


def test_a_block_that_a_quorum_has_accepted_does_not_wait():
    lone = Lone()
    block = lone.propose(lone.block(by=lone.proposer(2)))
    lone.name(block, leader=None)
    assert lone.is_available(block)


def test_the_engine_is_asked_to_order_only_one_block_of_a_height():
    lone = Lone()
    lone.wait(4 * TIMEOUT)
    lone.propose(lone.block())
    rival = lone.propose(lone.block(by=lone.proposer(1)))
    lone.name(rival, leader=1)
    assert [event.decided for event in lone.engine.inputs if isinstance(event, inputs.BatchesAvailable)] == [
        False,
        True,
    ]


def test_a_leader_that_names_an_invalid_block_is_suspected():
    lone = Lone()
    block = lone.propose(lone.block(b"invalid"))
    lone.name(block, leader=2)
    lone.wait(4 * TIMEOUT)
    assert not lone.is_available(block)
    assert lone.suspected[:2] == [2, 2], "the suspicion is repeated, because it expires"


def test_a_leader_that_sits_on_a_block_until_its_own_is_due_is_suspected():
    lone = Lone()
    leader = lone.proposer(1)
    lone.propose(lone.block())
    own = lone.propose(lone.block(by=leader))
    lone.wait(4 * TIMEOUT)
    lone.name(own, leader)
    assert lone.suspected == [leader]


def test_a_leader_that_names_its_own_block_before_its_turn_is_suspected():
    lone = Lone()
    lone.grow(next(height for height in range(1, 5) if lone.genesis.validator_set.rotation.leader(height + 1) == 1))
    leader = lone.proposer(1)
    lone.name(lone.propose(lone.block(by=leader)), leader)
    lone.propose(lone.block())
    lone.wait(TIMEOUT // 2 - 50)
    assert lone.suspected == [leader]


def test_a_leader_that_sends_its_own_block_late_is_suspected():
    lone = Lone()
    lone.grow(next(height for height in range(1, 5) if lone.genesis.validator_set.rotation.leader(height + 1) == 1))
    leader = lone.proposer(1)
    lone.name(block := lone.block(by=leader), leader)
    lone.propose(lone.block())
    lone.wait(4 * TIMEOUT)
    lone.propose(block)
    assert lone.suspected == [leader]


def test_a_proposer_whose_clock_runs_ahead_takes_the_time_of_the_others():
    lone = Lone()
    lone.ledger.is_busy = True
    while not lone.sent(Proposal):
        lone.now += 50
        for peer in (1, 2):
            lone.hear(peer, Status(0, time_ms=WALL - 3_600_000 + lone.now))
    assert lone.sent(Proposal)[0].block.time_ms <= WALL - 3_600_000 + lone.now + TIMEOUT


def test_light_validators_that_announce_a_block_do_not_delay_its_fetch():
    lone = Lone((1, *[1] * 40, 100))
    block = lone.block()
    for peer in range(1, 42):
        lone.hear(peer, Status(0, block.hash))
    lone.now += TIMEOUT // 2
    lone.step(events.Tick())
    wanted = canonical(FetchProposal(block.hash))
    assert [each.peers for each in lone.outputs if getattr(each, "data", None) == wanted] == [(lone.keys[41],)]


def test_a_missing_block_is_requested_from_every_validator_in_time():
    lone = Lone()
    lone.decide(block := lone.block())
    lone.wait(5 * TIMEOUT)
    wanted = canonical(FetchProposal(block.hash))
    assert {peer for each in lone.outputs if getattr(each, "data", None) == wanted for peer in each.peers} == set(
        lone.keys[1:4]
    )


# --- The engine's log -----------------------------------------------------------------------------------------------


def test_the_first_of_rival_decisions_counts():
    lone = Lone()
    first, second = lone.propose(lone.block()), lone.propose(lone.block(by=lone.proposer(1)))
    lone.decide(first, second)
    assert [vote.block_hash for vote in lone.sent(Vote)] == [first.hash]


def test_a_block_of_a_past_height_is_void_without_its_body():
    lone = Lone()
    old = lone.block()
    lone.grow()
    lone.name(old, leader=1)
    assert lone.is_available(old)


def test_a_reference_covers_the_height():
    assert ordering.reference(1, bytes(32)).digest != ordering.reference(2, bytes(32)).digest


def test_a_misnumbered_reference_decides_nothing():
    lone = Lone()
    block = lone.propose(lone.block())
    lone.perform(outputs.Commit(2, (replace(reference(7, block.hash), number=1),), CommitProof()))
    assert not lone.sent(Vote)


def test_a_peers_decision_needs_its_proof():
    for links, votes in ((b"", 0), (b"proof", 1)):
        lone = Lone()
        block = lone.propose(lone.block())
        entry = CommitEntry(2, (reference(1, block.hash),), CommitProof(None, links))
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


def test_a_misnumbered_reference_does_not_reach_the_engine():
    lone = Lone()
    lone.hear(1, lone.claim(1, refs=(replace(reference(1, bytes(32)), number=0),)))
    assert received(lone) == []


def stable_by(lone, signers, forger=None) -> CheckpointCertificate:
    point = checkpoint_of(16, 0, lone.genesis.hash)
    data = statement_bytes(lone.machine.ordering.domain, point.statement())
    signatures = {signer: lone.sign(forger or signer, data) for signer in signers}
    return CheckpointCertificate(point, QuorumCertificate.of(point.statement(), signatures, 4))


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


def received(lone) -> list[int]:
    return [event.sender for event in lone.engine.inputs if isinstance(event, inputs.Received)]


def test_the_engine_gets_only_signed_messages_of_its_validators():
    lone = Lone()
    lone.hear(2, lone.claim(1))
    lone.hear(4, lone.claim(4))
    lone.hear(1, lone.claim(1))
    assert received(lone) == [1]


def test_an_engines_signature_is_void_in_the_next_epoch():
    lone = Lone()
    old = lone.claim(1)
    lone.changes[1] = dict.fromkeys(lone.keys[:4], 2), None
    lone.grow(2)
    lone.hear(1, replace(old, epoch=2))
    assert received(lone) == []


def test_validators_with_different_certificates_enter_the_same_epoch():
    domains = set()
    for signers in ((1, 2, 3), (0, 1, 2, 3)):
        lone = Lone()
        lone.changes[1] = dict.fromkeys(lone.keys[:4], 2), None
        lone.grow()
        lone.grow(signers=signers)
        domains.add(lone.machine.ordering.domain)
    assert len(domains) == 1


def test_a_faulty_engine_cannot_make_the_key_equivocate_even_after_a_crash():
    lone = Lone()
    lone.perform(outputs.Broadcast(Claim(bytes(32))))
    lone.restart()
    lone.perform(outputs.Broadcast(Claim(b"\1" * 32)))
    assert len(lone.sent(EngineMessage)) == 1


# --- Catch-up and recovery ------------------------------------------------------------------------------------------

FALSE_BLOCKS = {
    "too few votes": lambda lone: (block := lone.block(), lone.certificate(block, (1, 2))),
    "another block's certificate": lambda lone: (lone.block(), lone.certificate(lone.block(b"other"))),
    "another payload": lambda lone: (replace(block := lone.block(), payload=b"other"), lone.certificate(block)),
    "another parent": lambda lone: (block := lone.block(parent_hash=bytes(32)), lone.certificate(block)),
}


@pytest.mark.parametrize("name", FALSE_BLOCKS)
def test_a_fetched_block_must_be_certified(name):
    lone = Lone()
    lone.serve(*FALSE_BLOCKS[name](lone))
    assert lone.state.height == 0
    assert "block 1 is not final" in lone.reports[0]


def test_blocks_that_were_not_requested_cost_no_verification():
    lone = Lone()
    block = lone.block()
    lone.hear(4, Blocks((FinalBlock(block, lone.certificate(block)),)))
    assert lone.state.height == 0


def asked(lone) -> set[bytes]:
    """Return the peers that were asked for blocks since the last call."""
    request = canonical(FetchBlocks(lone.state.height + 1))
    sent, lone.outputs = [each for each in lone.outputs if getattr(each, "data", None) == request], []
    return {peer for each in sent for peer in each.peers}


def test_strangers_that_claim_to_be_ahead_do_not_take_a_validators_place():
    lone = Lone()
    for number in range(100):
        lone.step(events.Received(number.to_bytes(32), canonical(Status(1_000))))
    lone.now += 2 * TIMEOUT
    lone.hear(1, Status(5))
    assert lone.keys[1] in asked(lone)


@pytest.mark.full
def test_a_full_node_finds_its_only_source_in_a_table_full_of_strangers():
    lone = Lone()
    strangers = [number.to_bytes(32) for number in range(MAX_OTHER_PEERS + 10)]
    for _ in range(12):
        for key in strangers:
            lone.machine.peers.on_status(key, Status(1_000))
        lone.now += 2 * TIMEOUT
        lone.hear(4, Status(5))
    assert lone.keys[4] in asked(lone)


def test_a_peer_that_delivers_is_asked_again_at_once():
    lone = Lone()
    lone.grow()
    assert asked(lone) == {lone.keys[1]}


def test_a_peer_that_was_fast_once_cannot_hold_back_a_correct_one():
    lone = Lone()
    for peer, reply_ms in ((4, 1), (1, 20)):
        lone.now += 2 * TIMEOUT
        lone.hear(peer, Status(1_000))
        lone.now += reply_ms
        lone.hear(peer, Blocks((FinalBlock(block := lone.block(b""), lone.certificate(block)),)))
    lone.hear(4, Blocks((FinalBlock(block := lone.block(b""), lone.certificate(block)),)))
    lone.wait(50)
    assert lone.machine.peers.is_asked(lone.keys[1])


def test_a_slow_reply_is_still_taken():
    lone = Lone()
    lone.hear(4, Status(5))
    lone.wait(10 * TIMEOUT)
    lone.hear(4, Blocks((FinalBlock(block := lone.block(), lone.certificate(block)),)))
    assert lone.height == 1


def test_a_change_is_named_in_the_next_block_and_applies_from_the_one_after():
    lone = Lone()
    lone.changes[1] = {lone.keys[4]: 1}, None
    lone.grow(2)
    block = lone.block(b"", by=4)
    lone.serve(block, lone.certificate(block, (0, 1, 2, 3)))
    assert lone.height == 2
    lone.serve(block, lone.certificate(block, (4,)))
    assert (lone.height, lone.machine.ordering, status_of(lone.machine).power) == (3, None, 0)


def test_another_app_hash_stops_the_node_at_the_next_block():
    lone = Lone()
    lone.grow()
    lone.serve(lone.block(app_hash=b"\xab" * 32))
    assert isinstance(lone.error, StateDiverged)
    assert f"after height 1 as {'ab' * 32}, but this application has {'00' * 32}" in str(lone.error)
    assert lone.height == 1


def test_the_blocks_after_the_tip_are_finalized_again():
    lone = Lone()
    lone.changes[2] = dict.fromkeys(lone.keys[:4], 2), None
    lone.grow(5)
    del lone.ledger.results[2:]
    lone.restart()
    assert [result.height for result in lone.ledger.results] == [0, 1, 2, 3, 4, 5]


def test_a_change_in_the_tip_survives_a_crash():
    lone = Lone()
    lone.changes[1] = dict.fromkeys(lone.keys[:4], 2), None
    lone.grow()
    lone.restart()
    lone.wait(4 * TIMEOUT)
    assert lone.sent(Proposal)[-1].block.header.next_validators.powers == lone.changes[1][0]


def test_an_application_ahead_of_the_block_store_is_refused():
    lone = Lone()
    lone.ledger.results.append(Finalized(1))
    with pytest.raises(ApplicationError, match="is at height 1, but the validator's data ends at height 0"):
        lone.restart()


def test_a_block_store_that_has_lost_blocks_is_refused():
    lone = Lone()
    lone.grow()
    assert lone.accepts(lone.block())
    lone.store._database._content.blobs.clear()
    del lone.ledger.results[1:]
    with pytest.raises(StorageError, match="the log has reached height 2, but the block store ends at height 0"):
        lone.restart()


def test_a_directory_without_its_log_is_refused():
    storage, lone = MemoryStorage(), Lone()
    storage.make_directory(lone.store.directory)
    storage.open_database(f"{lone.store.directory}/{BLOCKS_FILE}")
    with pytest.raises(StorageError, match="no log found"):
        ChainStore(storage, lone.genesis, lone.keys[0])


def test_a_block_is_not_stored_ahead_of_the_records_that_led_to_it():
    for operations in range(1, 12):
        lone = Lone((9, 1, 1, 1))
        block = lone.propose(lone.block())
        lone.wait(4 * TIMEOUT)
        lone.disk.crash_after(operations)
        with suppress(SimulatedCrash):
            lone.decide(block)
        lone.restart()
        assert lone.state.height == 0 or lone.store.live.vote is not None


def test_a_damaged_block_does_not_reach_the_application():
    lone = Lone()
    lone.serve(lone.block(b"good"))
    blobs = lone.store._database._content.blobs
    blobs[1] = blobs[1].replace(b"good", b"gold")
    del lone.ledger.results[1:]
    with pytest.raises(StorageError, match=r"block 1 in blocks\.db is missing or damaged"):
        lone.restart()


def test_a_restored_validator_does_not_propose_at_heights_that_the_chain_has_passed():
    lone = Lone()
    lone.ledger.is_busy = True
    for _ in range(12):
        lone.now += TIMEOUT // 2
        for peer in (1, 2, 3):
            lone.hear(peer, Status(100, passed=True))
    lone.now += 4 * TIMEOUT
    lone.step(events.Tick())
    assert not lone.sent(Proposal)


def test_a_peer_is_not_asked_for_a_block_that_it_has_pruned():
    lone = Lone()
    lone.hear(1, Status(100, first_block=2))
    assert not asked(lone)
    assert status_of(lone.machine).waiting_for == "a peer that has not pruned block 1"


# --- Evidence -------------------------------------------------------------------------------------------------------


def test_two_proposals_and_two_votes_become_evidence():
    lone = Lone()
    one, other = lone.propose(lone.block(b"invalid", by=1)), lone.propose(lone.block(b"invalid too", by=1))
    lone.hear(2, lone.vote(2, one))
    lone.hear(2, lone.vote(2, other))
    lone.wait(4 * TIMEOUT)
    evidence = lone.sent(Proposal)[-1].block.evidence
    assert [(each.validator, each.kind) for each in evidence] == [(lone.keys[1], "proposal"), (lone.keys[2], "vote")]
    assert lone.sent(Accusation)


def test_a_vote_that_contradicts_a_certificate_becomes_evidence():
    lone = Lone()
    lone.hear(2, lone.vote(2, lone.block(b"other")))
    lone.grow()
    assert [each.validator for each in lone.machine.evidence.for_block()] == [lone.keys[2]]


def test_an_offender_cannot_hide_behind_evidence_that_is_about_to_expire():
    lone = Lone(evidence_max_age=2)
    lone.grow(2)
    for height in (1, 3):
        lone.hear(1, Accusation(lone.evidence(1, height)))
    lone.grow()
    assert [each.height for each in lone.machine.evidence.for_block()] == [3]


def test_many_light_offenders_cannot_hide_another():
    lone = Lone((1,) * 18 + (100,))
    for height in (1, 2):
        for offender in range(1, 18):
            lone.hear(1, Accusation(lone.evidence(offender, height)))
        if height == 1:
            reported = lone.machine.evidence.for_block()
            lone.grow(signers=(18,))
    lone.grow(signers=(18,), evidence=reported)
    assert lone.keys[17] in [each.validator for each in lone.machine.evidence.for_block()]


def test_a_false_accusation_is_not_proposed():
    lone = Lone()
    lone.hear(1, Accusation(replace(lone.evidence(1, 1), validator=lone.keys[2])))
    assert not lone.machine.evidence.for_block()


# --- Swap requests --------------------------------------------------------------------------------------------------


def asks_for(lone) -> str | None:
    request = status_of(lone.machine).swap_requests.get(lone.keys[0])
    return request and request.engine.name


def test_an_edit_asks_for_a_swap_until_it_is_withdrawn():
    lone = Lone()
    lone.step(events.Configured(EngineChoice("raft")))
    lone.wait(TIMEOUT)
    lone.grow(100)
    lone.restart(EngineChoice("raft"))
    assert asks_for(lone) == "raft"
    lone.step(events.Configured(None))
    assert asks_for(lone) is None


def test_after_the_application_has_swapped_an_unedited_configuration_asks_for_nothing():
    lone = Lone()
    lone.restart(EngineChoice("raft"))
    lone.wait(TIMEOUT)
    assert asks_for(lone) == "raft"
    lone.changes[1] = None, ("pbft", {})
    lone.grow(2)
    assert asks_for(lone) is None
    for engine, expected in (("raft", None), ("hotstuff", "hotstuff")):
        lone.restart(EngineChoice(engine))
        lone.wait(TIMEOUT)
        assert asks_for(lone) == expected


def test_an_edit_during_an_absence_is_not_ended_by_the_swaps_that_were_missed():
    lone = Lone()
    lone.wait(TIMEOUT)
    lone.step(events.Configured(EngineChoice("raft")))
    lone.changes[1] = None, ("pbft", {})
    lone.grow(2)
    lone.wait(TIMEOUT)
    assert asks_for(lone) == "raft"


def test_an_option_with_its_default_is_no_change():
    lone = Lone()
    lone.changes[1] = None, ("pbft", {"in_flight": 8})
    lone.grow(2)
    lone.wait(TIMEOUT)
    for options, expected in (({}, None), ({"window_factor": 2}, None), ({"in_flight": 4}, "pbft")):
        lone.step(events.Configured(EngineChoice.of("pbft", options)))
        lone.wait(TIMEOUT)
        assert asks_for(lone) == expected


def test_a_forged_request_is_not_counted():
    lone = Lone()
    lone.hear(1, Status(0, request=lone.request(2)))
    lone.hear(3, Status(0, request=replace(lone.request(3), signature=bytes(64))))
    assert not status_of(lone.machine).swap_requests


# --- Bounds ---------------------------------------------------------------------------------------------------------


def test_an_equivocating_proposer_and_leader_get_few_blocks_stored():
    lone = Lone()
    lone.wait(4 * TIMEOUT)
    for number in range(50):
        block = lone.block(b"version %d" % number, by=1)
        lone.hear(1, Status(0, block.hash))
        lone.name(block, leader=1)
        lone.propose(block)
    assert len(lone.machine.height.candidates) == 1
    assert 1 in lone.suspected


def test_a_faulty_engine_gets_few_blocks_stored():
    lone = Lone()
    for number in range(50):
        block = lone.block(b"version %d" % number, by=1)
        lone.name(block, leader=None)
        lone.propose(block)
    assert len(lone.store.live.proposals) == REQUESTS_PER_VALIDATOR * 4


def test_early_messages_are_bounded_in_number_and_size():
    lone = Lone()
    for peer, size, count in ((1, 1, 2 * MAX_EARLY_MESSAGES), (2, 1 << 20, 8), (4, 1, 1)):
        for _ in range(count):
            lone.hear(peer, EngineMessage(1, bytes(size)))
    assert [len(kept) for kept in lone.machine.early.values()] == [MAX_EARLY_MESSAGES, 2]


def test_strangers_are_bounded_and_forgotten():
    lone = Lone()
    for number in range(MAX_OTHER_PEERS + 50):
        lone.step(events.Received(number.to_bytes(32), canonical(Status(0))))
    assert len(lone.machine.peers) <= MAX_OTHER_PEERS + 4
    lone.wait(5 * TIMEOUT)
    assert len(lone.machine.peers) == 3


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
    assert len([each for each in lone.outputs if getattr(each, "peers", None) == (lone.keys[1],)]) == 1


def test_an_oversized_message_is_not_decoded():
    lone = Lone(max_payload_bytes=1)
    lone.propose(lone.block(bytes(OVERHEAD_BYTES)))
    assert not lone.machine.height.candidates


def test_catch_up_does_not_extend_the_engines_log_without_a_checkpoint():
    lone = Lone()
    ordering, proof = lone.machine.ordering, CommitProof(None, b"proof")
    for first in range(2, 2_000, 50):
        entries = tuple(CommitEntry(position, (), proof) for position in range(first, first + 50))
        lone.hear(1, EngineLog(0, ordering._stable, entries))
    assert 1_000 < ordering.progress[0] < 1_200


# --- Status ---------------------------------------------------------------------------------------------------------


def test_a_validator_without_enough_peers_says_so():
    lone = Lone()
    for _ in range(4):
        lone.now += TIMEOUT // 2
        lone.hear(1, Status(0))
    status = status_of(lone.machine)
    assert (status.waiting_for, status.waiting_on) == (
        "validators with more than two thirds of the power",
        tuple(lone.keys[2:4]),
    )
    assert not lone.reports  # a few late statuses are no cause for a warning; the validator logs a lasting stall


def test_a_chain_that_starts_in_the_future_waits_for_the_clock():
    assert status_of(Lone(time_ms=2 * WALL).machine).waiting_for.startswith("the clock")
