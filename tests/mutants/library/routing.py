"""The rules of a sharded application, broken on purpose (decision 0081)."""

from bftkit.app.execution.shard import Shard
from tests.batteries import test_ledger
from tests.client.routing import test_members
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
        "routing: a ledger ignores its group",
        "A signed order is paid in every group.",
        "bftkit.batteries.ledger:shard",
        answering(Shard()),
        fails(test_ledger.test_an_order_is_valid_in_one_group),
    ),
)
"""All of them."""
