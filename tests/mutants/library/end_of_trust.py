"""The rules by which trust ends with its epoch (decisions 0099 and 0100), broken on purpose."""

import time

import msgspec

from bftkit.client.admin_messages import GetBlocks
from tests.client import test_epoch_gate as clients
from tests.mutants.runner import GroupTest, Mutant, answering, doing_nothing, fails, rewriting
from tests.node.history import test_store as history
from tests.protocol.reconfig import test_lease as leases, test_tolerance as tolerance, test_trust as anchors
from tests.replication.member import test_missed_end as members
from tests.replication.observer import test_lease as observers
from tests.replication.replica.batching import test_proposers as proposers
from tests.replication.replica.epochs import test_unproven_log as logs
from tests.replication.replica.sync import test_certified_log as pages, test_state_sources as sources
from tests.trust.schedule import run_seed


class Forgery(msgspec.Struct, frozen=True):
    """A hunt in the schedules of `tests.trust`, from the first seed on, for a violation that contains some words."""

    words: str

    def describe(self) -> str:
        """Say where the mutant is looked for."""
        return "Schedules in which members turn Byzantine after a reconfiguration"

    def run(self, until: float) -> str | None:
        """Return the first such violation, or None."""
        for seed in range(50):
            problem, _ = run_seed(seed)
            if problem is not None and self.words in problem:
                return f"seed {seed}: {problem}"
            if time.process_time() > until:
                break
        return None


MUTANTS = (
    Mutant(
        "trust: a client needs no lease",
        "A client counts replies only under a lease.",
        "bftkit.client.epochs.gate:EpochGate.admits",
        answering(True),
        (Forgery("forged"),),
    ),
    Mutant(
        "trust: a client forgets its epochs",
        "A client stores the newest epoch that it has verified.",
        "bftkit.client.epochs.store:advance_chain",
        doing_nothing,
        (GroupTest(clients.test_a_verified_epoch_is_stored), Forgery("forged")),
    ),
    Mutant(
        "trust: false blocks stay",
        "A repaired member discards the blocks that no certificate covers.",
        "bftkit.node.history.store:BlockStore.discard_after",
        doing_nothing,
        (Forgery("forged block"),),
    ),
    Mutant(
        "trust: old keys prove a row",
        "A verifier accepts only the signers of the newest known epoch.",
        "bftkit.protocol.reconfig.trust:TrustAnchor.proof_problem",
        answering(None),
        (Forgery("forged row proof"),),
    ),
    Mutant(
        "trust: a member needs no lease",
        "A member executes the commits of Raft only under a lease.",
        "bftkit.replication.replica.epochs.confirmations:Confirmations.has_lease",
        answering(True),
        (Forgery("n3 decides"),),
    ),
    Mutant(
        "trust: a proof may be old",
        "A row proof covers all commands that were acknowledged before the call.",
        "bftkit.client.proofs:ClientProofs.fetch_row",
        rewriting(".height < height", ".height < 0"),
        (Forgery("stale row proof"),),
    ),
    Mutant(
        "trust: a proof may bypass the anchor",
        "The chain in a proof must contain the anchor.",
        "bftkit.protocol.reconfig.trust:TrustAnchor.proof_problem",
        rewriting("!= self:", "is None:"),
        fails(anchors.test_a_longer_chain_that_bypasses_the_anchor_is_refused),
    ),
    Mutant(
        "trust: `prove` takes an earlier epoch",
        "A client accepts only proofs of its newest epoch.",
        "bftkit.client.proofs:ClientProofs._require_newest_epoch",
        doing_nothing,
        (GroupTest(clients.test_a_proof_of_an_earlier_epoch_is_refused_even_with_the_same_keys),),
    ),
    Mutant(
        "trust: a minority grants a lease",
        "A lease counts from the oldest nonce of a quorum.",
        "bftkit.protocol.reconfig.lease:EpochLease.add",
        rewriting("[-self._quorum]", "[-1]"),
        fails(leases.test_a_lease_counts_from_the_oldest_nonce_that_the_quorum_needs),
    ),
    Mutant(
        "trust: any nonce counts",
        "Only nonces of this run and epoch count.",
        "bftkit.protocol.reconfig.lease:EpochLease.is_own",
        answering(True),
        fails(leases.test_nonces_of_another_run_or_epoch_or_with_an_altered_time_do_not_count),
    ),
    Mutant(
        "trust: a lease survives a suspension",
        "A lease also expires by the wall clock.",
        "bftkit.protocol.reconfig.lease:EpochLease.is_valid",
        rewriting("self._read_clock()", "0"),
        fails(leases.test_a_suspension_that_only_the_wall_clock_shows_ends_the_lease),
    ),
    Mutant(
        "trust: a lease never expires",
        "A lease expires by the monotonic clock.",
        "bftkit.protocol.reconfig.lease:EpochLease.is_valid",
        rewriting("now - start", "0"),
        fails(leases.test_a_lease_counts_from_the_oldest_nonce_that_the_quorum_needs),
    ),
    Mutant(
        "trust: a relay may forge confirmations",
        "Each relayed confirmation is verified.",
        "bftkit.replication.replica.messages:EpochConfirmation.is_signed",
        answering(True),
        fails(members.test_a_forged_confirmation_does_not_count),
    ),
    Mutant(
        "trust: an observer's neighbour may forge confirmations",
        "An observer verifies each confirmation.",
        "bftkit.replication.observer.evidence:KnownEpochs.is_signed",
        answering(True),
        (GroupTest(observers.test_a_member_of_an_ended_epoch_cannot_feed_an_observer, ((0, 1, 2),)),),
    ),
    Mutant(
        "trust: an observer needs no lease",
        "An observer accepts positions only under a lease.",
        "bftkit.replication.observer.fetching:Fetcher._on_supply",
        rewriting("not self._lease.is_valid or ", ""),
        (GroupTest(observers.test_a_member_of_an_ended_epoch_cannot_feed_an_observer, ((0,),)),),
    ),
    Mutant(
        "trust: an observer takes any snapshot",
        "An observer downloads only a proven snapshot.",
        "bftkit.replication.observer.fetching:Fetcher._is_proven",
        answering(True),
        (GroupTest(observers.test_an_unproven_snapshot_needs_the_signatures_of_f_plus_one_members),),
    ),
    Mutant(
        "trust: a read index needs no lease",
        "A read index passes the gate like a commit.",
        "bftkit.replication.replica.epochs.commit_gate:CommitGate.on_read_index",
        rewriting("has_lease():", "has_lease() and False:"),
        fails(members.test_a_read_index_waits_too),
    ),
    Mutant(
        "trust: a lease outlasts the handoff",
        "Once the handoff is known, only the certified log counts.",
        "bftkit.replication.replica.epochs.commit_gate:CommitGate.on_transitions",
        doing_nothing,
        fails(members.test_a_lease_releases_nothing_once_the_handoff_is_known),
    ),
    Mutant(
        "trust: any page of positions counts",
        "A page must lead to a certified hash.",
        "bftkit.replication.replica.sync.certified_log:CertifiedLog.add",
        rewriting("hashes[-1] != self._certified[-1].commit_hash", "False"),
        fails(pages.test_a_page_with_other_batches_or_another_division_into_positions_is_refused),
    ),
    Mutant(
        "trust: a false checkpoint certifies blocks",
        "Only a checkpoint with a correct signer keeps the blocks of a false log.",
        "bftkit.replication.replica.epochs.transition:last_true_height",
        answering(4),
        (GroupTest(logs.test_the_blocks_of_a_false_log_are_discarded_also_after_a_restart, (30,)),),
    ),
    Mutant(
        "trust: blocks are served during a repair",
        "A member without a state serves no block.",
        "bftkit.node.history.block_server:BlockServer._require_state",
        rewriting("if self._commits.lacks_state:", "if False:"),
        fails(history.test_no_block_is_served_while_a_certified_state_is_missing),
    ),
    Mutant(
        "trust: a lagging member counts",
        "A member counts only once it has confirmed the client's epoch.",
        "bftkit.client.epochs.gate:EpochGate.admits",
        rewriting("member in self.lease.confirmed", "True"),
        (GroupTest(clients.test_a_member_in_an_earlier_epoch_does_not_count),),
    ),
    Mutant(
        "trust: blocks need no lease",
        "Blocks, reads and proofs pass the client's gate.",
        "bftkit.client.admin_queries:AdminQueries.needs_lease",
        answering(False),
        (GroupTest(clients.test_only_the_status_and_stale_reads_pass_without_a_lease, (GetBlocks(0), True)),),
    ),
    Mutant(
        "trust: removed keys are harmless",
        "A removed key counts as hostile forever.",
        "bftkit.protocol.reconfig.tolerance:hostile_keys",
        rewriting("len(old.members) - retained + ", ""),
        fails(tolerance.test_removed_keys_count_as_hostile_forever),
    ),
    Mutant(
        "trust: one offer proves a snapshot",
        "An uncertified snapshot needs f + 1 equal offers.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._is_confirmed",
        answering(True),
        fails(sources.test_an_unproven_snapshot_needs_f_plus_one_equal_offers),
    ),
    Mutant(
        "trust: a restart renews a proposer's budget",
        "The use of a proposer's budget is logged.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_body",
        rewriting("proposer is not None and", "False and"),
        fails(proposers.test_the_budget_of_a_proposer_survives_restarts_and_trimming),
    ),
    Mutant(
        "trust: void batches are stored",
        "A further version is stored only for the next position.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.needs",
        rewriting("request.position <=", "0 <="),
        fails(proposers.test_further_versions_of_certified_batches_are_stored_only_for_the_next_position),
    ),
    Mutant(
        "trust: a fork replaces the anchor",
        "A member rejects transitions that contradict the known ones.",
        "bftkit.replication.replica.epochs.transition:first_fork",
        answering(None),
        (GroupTest(logs.test_a_fork_does_not_replace_the_chain_of_the_operator),),
    ),
    Mutant(
        "trust: an offer needs no lease",
        "A part of the chain does not make one offer count.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._includes_honest",
        rewriting("self._confirmations.has_lease()", "newest.epoch > settings.epoch"),
        fails(members.test_a_part_of_the_chain_does_not_make_one_offer_count),
    ),
    Mutant(
        "trust: a member without a lease logs without end",
        "The records of an unconfirmed epoch are bounded.",
        "bftkit.replication.replica.epochs.commit_gate:CommitGate.extend_record_limit",
        answering(True),
        fails(members.test_a_member_without_a_lease_logs_a_bounded_number_of_records),
    ),
    Mutant(
        "trust: a contradicted epoch certifies blocks",
        "No checkpoint of an epoch with a proven lie certifies a block.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.distrust_after",
        doing_nothing,
        (GroupTest(logs.test_a_hidden_transition_does_not_make_a_false_checkpoint_count),),
    ),
    Mutant(
        "trust: an old key speaks for its successor",
        "Only the present key of a member shows that it has entered an epoch.",
        "bftkit.replication.replica.sync.peers:Peers.enter_epoch",
        rewriting("not in self._keys", "is None"),
        (GroupTest(logs.test_a_stolen_key_cannot_claim_that_its_successor_has_entered_an_epoch),),
    ),
    Mutant(
        "trust: a quorum of the newest epoch needs an old lease",
        "Offers count without a lease if they come from a quorum of the newest known epoch.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._includes_honest",
        rewriting("len(successors) >=", "-1 >="),
        fails(members.test_offers_from_a_quorum_of_the_newest_epoch_count_without_a_lease),
    ),
    Mutant(
        "trust: a client stores an earlier epoch",
        "A client stores the whole chain that it has verified.",
        "bftkit.client.epochs.store:advance_chain",
        rewriting("write_json(path, chain)", "write_json(path, replace(chain, links=()))"),
        (Forgery("forged"),),
    ),
)
"""All of them."""
