"""The rules by which a late call, a failing key or a stop does not cost the node, broken on purpose."""

from tests.chain import test_key_failures as keys, test_stopping as stopping
from tests.mutants.chain.rows import mutants_of

_ONCE = keys.test_the_chain_continues_whichever_signature_has_failed
_LATER = keys.test_a_checkpoint_and_a_swap_request_are_signed_when_the_key_is_back
_HUNG = stopping.test_a_call_that_only_reads_is_cancelled_after_two_timeouts

# fmt: off
MUTANTS = mutants_of("lifetime", "bftkit.chain", {
    "protocol.consensus.signing": [
        ("a key that has failed gets a pause", "Signing.due_at", "self._failure is not None", "False",
         keys.test_a_key_that_has_failed_is_not_asked_again_at_once),
        ("old messages do not fill a request", "Signing.postpone_backlog", "max(1, self._recent)", "MAX_BATCH",
         keys.test_old_votes_do_not_delay_a_slow_key_once_the_quorum_needs_it, "hotstuff"),
        ("a repeated message needs no second signature", "Signing.on_signed", "self._signatures |=",
         "self._signatures =", keys.test_only_the_newest_signatures_are_kept),
    ],
    "protocol.swap": [
        ("a swap request keeps its height while it waits for the key", "SwapRequests.advance",
         "fields = self._unsigned_height", "fields = state.height",
         keys.test_a_swap_request_is_signed_although_blocks_come_faster_than_signatures),
    ],
    "protocol.consensus.votes": [
        ("a vote waits for the key", "Votes.resume", "self.cast(*unsigned)", "pass", _ONCE, "raft", 1),
    ],
    "protocol.consensus.ordering": [
        ("an engine's message waits for the key", "Ordering._perform", "self._unsent.append(output)", "pass",
         _ONCE, "pbft", 1),
        ("a checkpoint waits for the key", "Ordering._resume_signing", "self._maintain_checkpoint()",
         "self._unsigned = None", _LATER),
    ],
    "protocol.machine": [
        ("a hung validate is cancelled", "Machine._time_call", "isinstance(call, events.Validate)", "False",
         _HUNG, "validate"),
        ("a hung admit is cancelled", "Machine._time_call", "isinstance(call, events.Admit)", "False", _HUNG, "admit"),
        ("a hung export is cancelled", "Machine._time_call", "isinstance(call, events.Export)", "False",
         _HUNG, "export"),
        ("a backup waits after a slow export", "Machine._handle", "self.context.now >= self._next_export", "True",
         stopping.test_a_backup_waits_for_the_pause_after_a_slow_export),
    ],
    "runtime.driver": [
        ("a stop lets a commit finish", "Caller._limit_stop", '"commit", ', "",
         stopping.test_a_stop_lets_the_call_finish, "leave", "commit"),
        ("a cancellation does not reach a call", "Caller.run", "shield=True", "shield=False",
         stopping.test_a_stop_lets_the_call_finish, "cancel", "execute"),
        ("the last call's exception is raised", "Caller.run", "raise self._error", "pass",
         stopping.test_an_exception_of_the_last_call_is_raised, "cancel"),
    ],
})
# fmt: on
