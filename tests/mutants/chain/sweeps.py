"""Broken rules that show what the sweeps over partitions, mutations and disk damage can find."""

from tests.chain.sweeps import (
    test_disk_damage as damage,
    test_mutated_messages as messages,
    test_twins_in_a_swap as twins,
)
from tests.mutants.chain.rows import mutants_of
from tests.mutants.lower_quorum import LOWER

_READS = damage.test_a_node_stops_when_it_reads_a_damaged_block

# fmt: off
MUTANTS = mutants_of("sweeps", "bftkit.chain", {
    "protocol.consensus.engines": [
        ("the engine after a swap has the whole quorum", "set_up", "validators.quorum,",
         f"{LOWER}.one_fewer(validators.quorum) if handoff.epoch else validators.quorum,",
         twins.test_every_pair_of_partitions, "hotstuff", "pbft", 0),
    ],
    "protocol.catch_up": [
        ("no field of a fetched block escapes its header", "CatchUp._on_blocks", "not is_consistent(block)", "False",
         messages.test_no_single_field_of_fetched_blocks_deceives_a_new_node),
    ],
    "protocol.consensus.proposals": [
        ("no field of a proposal escapes its header", "Proposals.add", "not is_consistent(block)", "False",
         messages.test_no_single_field_breaks_an_invariant_or_stalls_the_chain, "pbft"),
    ],
    "storage.store": [
        ("a row has the block of its height", "_decoded_block", "!= height", "< 0",
         _READS, "block", "misdirected", "application"),
        ("a damaged piece is not served", "ChainStore._piece", "!= request.digest", "is None",
         _READS, "payload", "zeros", "peer"),
    ],
})
# fmt: on
