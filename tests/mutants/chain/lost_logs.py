"""The rules by which a key notices a lost log, and by which a signer serves one node, broken on purpose."""

from random import Random

from bftkit.chain.protocol.block import vote_bytes
from bftkit.chain.signer.guard import write_record
from bftkit.testing.faults.disk import SimulatedDisk
from tests.chain.protocol.consensus import test_lost_logs as lost
from tests.chain.signer import test_seats as seats
from tests.chain.storage import test_signers as signers, test_watermarks as watermarks
from tests.mutants.chain.rows import mutants_of

_POWER_FAILURE = watermarks.test_a_power_failure_does_not_hide_a_vote
_STANDBY = seats.test_a_standby_takes_over_from_a_node_that_is_cut_off_from_the_signer


def test_only_the_last_node_gets_signatures():
    write_record(disk := SimulatedDisk(Random(0)), seats.KEY, {})
    test = seats.test_only_the_last_node_to_take_the_seat_gets_signatures_also_after_a_restart
    test(disk, vote_bytes(seats.GENESIS, 1, seats.DIGEST))


# fmt: off
MUTANTS = mutants_of("lost logs", "bftkit.chain", {
    "storage.watermarks": [
        ("a watermark is synced before a vote", "WatermarkFile.write", "self._file.sync()", "pass", _POWER_FAILURE),
    ],
    "storage.store": [
        ("a log is compared with its watermark", "ChainStore._what_is_lost", "not own.covers(self.watermark)", "False",
         _POWER_FAILURE),
        ("a missing log is noticed", "ChainStore.__init__", "not has_log(storage, self.directory, key)", "False",
         signers.test_a_validator_without_its_log_abstains, 0),
        ("a log is compared with its blocks", "ChainStore._what_is_lost", "self._key in self._signers", "False",
         signers.test_a_validator_abstains_on_a_log_that_is_older_than_the_blocks),
    ],
    "protocol.watermark": [
        ("a watermark has the engine's steps", "Watermark.covers", "(other.epoch, other.step)", "(other.epoch, 0)",
         watermarks.test_a_killed_process_does_not_hide_a_step_of_the_engine),
    ],
    "protocol.consensus.inquiry": [
        ("a start waits for the reported blocks", "Inquiry.advance", "height <= state.height", "True",
         lost.test_the_engine_waits_for_the_blocks_that_a_quorum_reports_but_not_for_those_of_a_liar),
        ("a quorum of one waits for a peer", "Inquiry.advance", "deadline is not None", "False",
         lost.test_the_only_validator_of_the_genesis_waits_for_those_that_have_joined_it, False, 3_000),
        ("a quorum of one believes a peer that is ahead", "Inquiry._deadline_alone", "level < len(self._heights)",
         "False", lost.test_after_an_accepted_risk_a_lone_validator_first_fetches_what_its_peer_has),
    ],
    "protocol.consensus.abstention": [
        ("a peer's proof is verified", "Abstention.on_own_vote", "context.verify(context.key, data, vote.signature)",
         "True", lost.test_only_a_genuine_vote_makes_a_validator_abstain),
        ("blocks are searched for own votes", "Abstention.on_blocks", "self._context.key in certificate.signers",
         "False", lost.test_a_running_validator_stops_signing_at_a_block_with_its_twins_vote),
        ("peers cannot shorten an abstention", "Abstention.on_barrier", "self._floor", "0",
         lost.test_peers_cannot_shorten_the_abstention_below_the_vote_that_has_caused_it),
        ("an epoch needs the signer's grant", "Abstention.holds", "self._seat.granted_epoch < state.epoch", "False",
         _STANDBY, "raft", "empty"),
        ("a hopeless node leaves the seat alone", "Abstention.on_signer", "self._is_hopeless(state)", "False",
         seats.test_a_standby_that_could_never_vote_leaves_the_signer_to_the_node_with_the_log),
        ("a takeover is a lost log", "Abstention.on_signer", "seat.is_foreign(occupant)", "False",
         seats.test_twins_that_start_together_stop_no_other_validator, "raft", 0),
        ("a log is compared with its signer", "Abstention.on_signer", "not own.covers(occupant.watermark)", "False",
         seats.test_a_node_that_is_set_back_within_one_height_is_found_out_by_its_signer),
    ],
    "protocol.consensus.seat": [
        ("a message waits until the signer knows of its step", "Seat.has_noted", "return is_noted", "return True",
         seats.test_a_copy_of_a_running_node_and_its_original_do_not_both_speak_in_an_engine),
    ],
    "signer.guard": [
        ("only the seat gets signatures", "Guard._admit", "not is_served", "False",
         test_only_the_last_node_gets_signatures),
    ],
})
# fmt: on
