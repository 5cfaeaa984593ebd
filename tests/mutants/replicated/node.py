"""The rules by which a class runs each command at most once and answers from a fresh state, broken on purpose."""

from tests.apps.replicated.node import test_application as application, test_node as node, test_sender as sender
from tests.mutants.runner import Mutant, fails, rewriting

NODE = "bftkit.apps.replicated.node"


_INVALID_BLOCKS = fails(application.test_a_block_has_at_most_one_signed_transaction_of_each_validator)

MUTANTS = [
    Mutant(
        "a transaction needs no valid signature",
        "Only a node can submit a command in its name.",
        f"{NODE}.transaction:check",
        rewriting("if not verify(", "if False and not verify("),
        _INVALID_BLOCKS,
    ),
    Mutant(
        "a transaction is valid on any chain",
        "A signature covers the hash of the genesis.",
        f"{NODE}.transaction:_signed_bytes",
        rewriting("genesis_hash + ", ""),
        _INVALID_BLOCKS,
    ),
    Mutant(
        "a block may have a transaction twice",
        "A block has at most one transaction of each key.",
        f"{NODE}.application:ClassApplication.validate",
        rewriting("== len(transactions)", "<= len(transactions)"),
        _INVALID_BLOCKS,
    ),
    Mutant(
        "the last transaction may be repeated",
        "A transaction's number is higher than that of its key's last one.",
        f"{NODE}.application:_is_new",
        rewriting("number > numbers", "number >= numbers"),
        fails(application.test_a_final_transaction_is_neither_valid_nor_admitted_again),
    ),
    Mutant(
        "a block may repeat a transaction of a pending block",
        "A transaction's number is higher than those in all of its block's ancestors.",
        f"{NODE}.application:ClassApplication._numbers_after",
        rewriting(", **newer", ""),
        fails(application.test_a_number_in_a_pending_or_an_executed_block_counts_as_used),
    ),
    Mutant(
        "a block may repeat a transaction of the executed block",
        "A block builds on the executed state, which may be ahead of the committed one.",
        f"{NODE}.application:ClassApplication._numbers_after",
        rewriting("_state.executed", "_state.committed"),
        fails(application.test_a_number_in_a_pending_or_an_executed_block_counts_as_used),
    ),
    Mutant(
        "a restart forgets the numbers of transactions",
        "The numbers are part of the state.",
        f"{NODE}.state:State._load",
        rewriting("get(_NUMBER + key) or ", ""),
        fails(application.test_a_final_transaction_is_neither_valid_nor_admitted_again),
    ),
    Mutant(
        "transactions have no nonce",
        "A restarted node does not report the result of an old transaction for a new call.",
        f"{NODE}.sender:Sender._next_flight",
        rewriting("os.urandom(NONCE_BYTES)", "bytes(NONCE_BYTES)"),
        fails(sender.test_a_transaction_of_an_earlier_run_is_not_taken_for_the_one_in_flight),
    ),
    Mutant(
        "calls are signed again after any old transaction",
        "Calls are signed again only once their transaction can never run.",
        f"{NODE}.sender:Sender.on_final",
        rewriting(" or transaction.number < flight.transaction.number", ""),
        fails(sender.test_calls_are_signed_again_only_once_their_transaction_can_never_run),
    ),
    Mutant(
        "a command that has timed out is sent later",
        "A command that raised NotReady is never executed.",
        f"{NODE}.sender:Sender.order",
        rewriting("self._waiting.pop(call, None)", "pass"),
        fails(sender.test_a_timeout_says_whether_the_command_may_still_run),
    ),
    Mutant(
        "a query does not wait at the barrier",
        "A query sees every command that has returned at any node.",
        f"{NODE}.node:Node._catch_up",
        rewriting("await self.validator.barrier()", "pass"),
        fails(node.test_a_node_that_is_cut_off_answers_no_query_and_executes_its_command_once),
    ),
    Mutant(
        "a query does not wait for the first block",
        "No query is answered from a first state that the other nodes have not confirmed.",
        f"{NODE}.node:Node._catch_up",
        rewriting("genesis.initial_height)", "genesis.initial_height - 1)"),
        fails(node.test_a_query_waits_for_the_first_block),
    ),
    Mutant(
        "readers see an executed block",
        "Nothing is visible before its block is committed.",
        f"{NODE}.state:State.execute",
        rewriting("self._rows.show(parent.trees)", "pass"),
        fails(node.test_an_executed_block_is_invisible_until_its_commit_and_a_stop_forgets_it),
    ),
    Mutant(
        "a result is delivered at the execution",
        "A result is reported only after its commit.",
        f"{NODE}.application:ClassApplication.execute",
        rewriting("return Executed(", "return self._on_block(*self._own) or Executed("),
        fails(node.test_an_executed_block_is_invisible_until_its_commit_and_a_stop_forgets_it),
    ),
]
