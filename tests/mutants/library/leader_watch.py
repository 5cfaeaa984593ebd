"""The replacement of a slow leader, broken on purpose (decision 0068)."""

from tests.mutants.runner import Mutant, doing_nothing, fails, rewriting
from tests.replication.replica.batching import test_leader_watch

MUTANTS = (
    Mutant(
        "watch: a slow leader stays",
        "A leader that is slow just within its timeout is suspected.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        doing_nothing,
        fails(test_leader_watch.test_a_slow_leader_is_suspected_within_seconds_whatever_it_does_with_probes, 900, 2),
    ),
    Mutant(
        "watch: a leader is blamed for a batch that it was not sent",
        "An origin cannot have a correct leader suspected by withholding its batches.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting(" * is_known_to_leader", ""),
        fails(test_leader_watch.test_an_origin_that_withholds_its_batches_from_the_leader_makes_no_suspect),
    ),
    Mutant(
        "watch: late tracks are not offered",
        "A leader that delays only the batches of some origins is sent them, and then judged by them.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting("self._offered_until[ref.origin] = now + HISTORY_MS", "pass"),
        fails(
            test_leader_watch.test_a_leader_that_is_slow_with_offered_batches_is_suspected_by_a_member_without_clients
        ),
    ),
    Mutant(
        "watch: an offer is assumed and not sent",
        "A leader is judged only by batches that this member has offered it.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_opened",
        rewriting("context.emit(Send(leader, OfferBodies((ref,))))", "pass"),
        fails(test_leader_watch.test_the_batches_of_a_late_track_are_offered_to_the_leader_for_a_while),
    ),
    Mutant(
        "watch: round trips do not count",
        "A correct leader behind long links is not suspected.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch._allowed_ms",
        rewriting("ROUND_TRIPS *", "0 *"),
        fails(test_leader_watch.test_long_or_unknown_round_trips_make_no_suspect, (0, 200, 200, 200)),
    ),
    Mutant(
        "watch: the slowest member sets the pace",
        "A faulty member cannot excuse a slow leader by answering probes late.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch._allowed_ms",
        rewriting("[quorum.quorum - 1]", "[-1]"),
        fails(
            test_leader_watch.test_a_slow_leader_is_suspected_within_seconds_whatever_it_does_with_probes, 200, 10**6
        ),
    ),
    Mutant(
        "watch: one pause is evidence",
        "One long pause of the whole group replaces no leader.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting(", MAX_LATENESS_MS / 4)", ")"),
        fails(test_leader_watch.test_one_long_pause_makes_no_suspect_however_many_batches_have_waited),
    ),
    Mutant(
        "watch: batches that wait together count each",
        "Time in which several batches wait counts once.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting("excess_ms, now - self._judged_at,", "excess_ms,"),
        fails(test_leader_watch.test_one_long_pause_makes_no_suspect_however_many_batches_have_waited),
    ),
    Mutant(
        "watch: lateness is never forgiven",
        "A leader that is rarely late stays permanently.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting(" - (now - self._judged_at) / DECAY_DIVISOR", ""),
        fails(test_leader_watch.test_rare_delays_are_forgiven),
    ),
    Mutant(
        "watch: a new leader inherits the lateness",
        "Each leader is judged by its own view alone.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch._enter_view",
        rewriting("now, 0", "now, self._late_ms"),
        fails(test_leader_watch.test_a_new_leader_inherits_no_lateness),
    ),
    Mutant(
        "watch: empty decisions are free",
        "A leader cannot waste the group's time with empty proposals.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch.on_decided",
        rewriting("0 if refs else", "0 if True else"),
        fails(test_leader_watch.test_a_leader_that_decides_nothing_of_use_is_suspected_but_may_fill_one_window, False),
    ),
    Mutant(
        "watch: the allowance never grows",
        "If f + 1 leaders in a row were late, the measure is wrong, and the next one gets more time.",
        "bftkit.replication.replica.batching.leader_watch:LeaderWatch._allowed_ms",
        rewriting("self._replaced // quorum.weak", "0"),
        fails(test_leader_watch.test_if_all_leaders_seem_slow_the_member_gives_them_more_time_for_a_while),
    ),
)
"""All of them."""
