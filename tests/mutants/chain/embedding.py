"""The promises of `Validator` and `DeferredExecution` to an application, broken on purpose."""

from tests.chain.embedding import test_barrier as barrier, test_deferred as deferred
from tests.mutants.chain.rows import mutants_of

_PENDING = deferred.test_overlapping_blocks_are_pending_until_they_are_finalized
_WAITS = deferred.test_a_result_waits_for_a_block_with_work_but_for_no_timeout

# fmt: off
MUTANTS = mutants_of("embedding", "bftkit.chain", {
    "validator": [
        ("a barrier waits for the application's commit", "Validator.barrier",
         "await self.wait_for_height(height := self._fresh.height)", "height = self._fresh.height",
         barrier.test_a_barrier_waits_for_the_commit_of_a_slow_application, 4),
    ],
    "protocol.consensus.proposer": [
        ("a deferred result waits for work", "Proposer.on_committed", "if is_deferred", "if False", _WAITS),
        ("a deferred result waits for no timeout", "Proposer.next_call", "self.wake()", "pass", _WAITS),
    ],
    "deferred": [
        ("a waiting result gets a block", "DeferredExecution._propose", "context.needs_block(self._last)", "False",
         _WAITS),
        ("an executed block is pending for validate", "DeferredExecution._validate", "*self._open, *pending",
         "*pending,", _PENDING, "pbft"),
        ("an executed block is pending for propose", "DeferredExecution._propose", "self._open + ", "",
         _PENDING, "pbft"),
    ],
})
# fmt: on
