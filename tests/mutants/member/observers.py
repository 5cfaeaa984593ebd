"""What observers verify, and how they and their sources choose each other, broken on purpose (decision 0083)."""

from tests.mutants.runner import GroupTest, Mutant, doing_nothing, fails, rewriting
from tests.replication.member import test_relay_queue
from tests.replication.observer import test_attacks, test_chain, test_gossip, test_relay, test_server, test_starvation

_EPOCHS = "bftkit.replication.observer.evidence:KnownEpochs."
_CHAIN = "bftkit.replication.observer.chain:ObservedChain."
_SERVER = "bftkit.replication.member.gossip.server:GossipServer."
_END_OF_TRUST = fails(test_chain.test_after_the_end_of_trust_only_the_certified_log_counts)
_QUORUM = fails(test_chain.test_a_transition_and_a_checkpoint_need_a_quorum)
_ISLAND = (GroupTest(test_gossip.test_faulty_observers_in_all_places_of_the_members_cut_off_no_other),)


def _false_source(engine: str, fault: str) -> tuple[GroupTest]:
    return (GroupTest(test_gossip.test_nothing_false_is_taken_from_the_only_source, (engine, fault)),)


MUTANTS = (
    Mutant(
        "observers: a run needs no signature",
        "In a crash-tolerant epoch only what a member has signed counts.",
        _EPOCHS + "signature_problem",
        doing_nothing,
        _false_source("raft", "invents blocks"),
    ),
    Mutant(
        "observers: a position needs no proof",
        "In a Byzantine epoch each position has the engine's proof.",
        _EPOCHS + "proofs_problem",
        doing_nothing,
        _false_source("pbft", "invents blocks"),
    ),
    Mutant(
        "observers: certificates may be forged",
        "The signatures in proofs and checkpoints are verified.",
        _EPOCHS + "_claims_problem",
        doing_nothing,
        _false_source("raft", "forges states"),
    ),
    Mutant(
        "observers: any transition counts",
        "The chain of epochs is verified from the genesis.",
        _EPOCHS + "link_problem",
        doing_nothing,
        _QUORUM,
    ),
    Mutant(
        "observers: any checkpoint counts",
        "A checkpoint needs a quorum.",
        _EPOCHS + "certificate_problem",
        doing_nothing,
        _false_source("raft", "forges states"),
    ),
    Mutant(
        "observers: commits behind the seal are executed",
        "An epoch ends with its seal, although its engine has decided more.",
        _CHAIN + "_seal",
        doing_nothing,
        fails(test_chain.test_commits_behind_the_end_of_an_epoch_have_no_effect),
    ),
    Mutant(
        "observers: one member is trusted for ever",
        "No single signature counts once a Byzantine epoch has begun (decision 0099).",
        _CHAIN + "_follow_handoff",
        doing_nothing,
        _END_OF_TRUST,
    ),
    Mutant(
        "observers: a false log is continued",
        "A log that does not lead to the certified end is replaced by a snapshot.",
        _CHAIN + "_end_epoch",
        rewriting("not self.commits.ends_at(end)", "False"),
        fails(test_chain.test_a_false_log_of_an_ended_epoch_needs_a_certified_state, True),
    ),
    Mutant(
        "observers: states are not compared",
        "An observer with another state than the certified one stops.",
        _CHAIN + "_compare",
        rewriting("own != certificate.checkpoint", "False"),
        fails(test_chain.test_another_state_than_the_certified_one_stops_the_observer),
    ),
    Mutant(
        "observers: guests are served",
        "A member serves a bounded number of observers.",
        _SERVER + "end_turn",
        rewriting("has_slot and visitor.request", "visitor.request"),
        fails(test_server.test_a_member_serves_its_places_in_turn_and_keeps_a_bounded_line),
    ),
    Mutant(
        "observers: a place is kept for ever",
        "Faulty observers cannot keep the places of the members.",
        _SERVER + "_grant_slots",
        rewriting("self._context.now < self._holders[longest] + TENURE_MS", "True"),
        _ISLAND,
    ),
    Mutant(
        "observers: only free places are claimed",
        "An observer whose sources do not deliver waits in line at another one.",
        "bftkit.replication.observer.sources:Sources._judge",
        rewriting("if not is_busy", "if False"),
        _ISLAND,
    ),
    Mutant(
        "observers: a request always takes one way",
        "A repeated request avoids the neighbour that may have dropped it.",
        "bftkit.replication.observer.relay:RelayedRequests.pass_on",
        rewriting("dict.fromkeys(filter(None, map(self._routes.get, digests)))", "()"),
        (GroupTest(test_relay.test_a_repeated_request_gets_around_observers_that_drop_it),),
    ),
    Mutant(
        "observers: a new key makes a new neighbour",
        "One certificate gets one place, and stays barred after a fault.",
        "bftkit.replication.observer.sources:Sources.identity",
        rewriting("connection.holder", "connection.public_key"),
        (GroupTest(test_attacks.test_new_keys_give_one_certificate_neither_more_places_nor_a_pardon),),
    ),
    Mutant(
        "observers: paths share one queue",
        "A flood that a correct observer forwards does not displace its other requests.",
        "bftkit.replication.member.gossip.relay_queue:RelayQueue.extend",
        rewriting("_keys(path)", "_keys((path := path[:1] * len(path)))"),
        fails(test_starvation.test_a_burst_does_not_fill_the_queue_of_a_correct_observer_at_a_member),
    ),
    Mutant(
        "observers: a path keeps its turn",
        "The senders at each hop take turns.",
        "bftkit.replication.member.gossip.relay_queue:RelayQueue.popleft",
        rewriting("child.served >= self._turn_bytes", "False"),
        fails(test_relay_queue.test_a_flood_at_each_hop_at_most_halves_the_share_of_a_path),
    ),
    Mutant(
        "observers: a new source restarts the turn",
        "Faulty sources cannot keep a snapshot download between them.",
        "bftkit.replication.observer.fetching:Fetcher._begin",
        rewriting("old.turn_began_at", "now"),
        fails(test_starvation.test_sources_that_hand_a_download_to_each_other_cannot_keep_it),
    ),
)
"""All of them."""
