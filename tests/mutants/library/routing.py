"""The rules of a sharded application, broken on purpose (decision 0081)."""

from bftkit.app.execution.shard import Shard
from tests.batteries import test_ledger
from tests.client.routing import test_members, test_transfer
from tests.host.config import test_groups
from tests.mutants.runner import Mutant, answering, doing_nothing, fails, rewriting

_REJECTS = fails(test_members.test_a_group_rejects_the_keys_of_another)

MUTANTS = (
    Mutant(
        "routing: a proof chooses its fault model in a command",
        "A majority of the first keys forges rows of another group.",
        "bftkit.app.execution.shard:_signing_rules",
        rewriting("config.fault_model", "None"),
        fails(test_groups.test_no_claim_in_a_first_genesis_lowers_what_a_forger_needs),
    ),
    Mutant(
        "routing: a proof chooses its fault model against a file",
        "A majority of the first keys forges proofs, while the status asks for no anchor.",
        "bftkit.host.config.chain_file:first_genesis_problem",
        rewriting("file.cluster.first_fault_model", "genesis.config.fault_model"),
        fails(test_groups.test_no_claim_in_a_first_genesis_lowers_what_a_forger_needs),
    ),
    Mutant(
        "routing: any group executes a call",
        "A write lands where no reader looks.",
        "bftkit.app.typed.procedures:Procedure.require_own",
        doing_nothing,
        _REJECTS,
    ),
    Mutant(
        "routing: a call for another group is scheduled",
        "A scheduled command never takes effect.",
        "bftkit.app.typed.timers:Timers.add",
        rewriting("known.require_own(arguments)", "pass"),
        _REJECTS,
    ),
    Mutant(
        "routing: members do not compare shard_by",
        "Members reject different commands.",
        "bftkit.app.typed.active_schema:ActiveSchema._require",
        rewriting("shard().groups > 1", "False"),
        fails(test_members.test_only_members_of_a_sharded_cluster_compare_shard_by),
    ),
    Mutant(
        "routing: any group proves a row",
        "A row that exists is proved absent.",
        "bftkit.app.typed.row_proof:RowProof.verify",
        rewriting("self.group != expected", "False"),
        fails(test_members.test_no_other_group_proves_that_a_row_is_absent),
    ),
    Mutant(
        "routing: a genesis that lists the groups is one of them",
        "A client forges money with a group of its own.",
        "bftkit.app.execution.shard:Shard.has_group",
        rewriting("first.cluster_digest() in self.digests", "True"),
        fails(test_transfer.test_forged_proofs_move_no_money),
    ),
    Mutant(
        "routing: the key in a proof nests without bound",
        "Members disagree on the result of a command that verifies a proof.",
        "bftkit.app.typed.keys:_decode",
        rewriting("depth >= MAX_DEPTH", "False"),
        fails(test_transfer.test_the_verdict_on_a_nested_proof_does_not_depend_on_the_stack),
    ),
    Mutant(
        "routing: trust anchors outlive a restore",
        "A restored group refuses all proofs of another group.",
        "bftkit.app.typed.row_proof:_anchor_key",
        rewriting("first.cluster_digest()", "bytes([first.config.group])"),
        fails(test_transfer.test_a_restored_cluster_accepts_its_own_proofs_and_no_earlier_ones),
    ),
    Mutant(
        "routing: a ledger ignores its group",
        "A signed order is paid in every group.",
        "bftkit.batteries.ledger:shard",
        answering(Shard()),
        fails(test_ledger.test_an_order_is_valid_in_one_group),
    ),
)
"""All of them."""
