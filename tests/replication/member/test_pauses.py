"""What counts for the pause of a reconfiguration."""

from types import SimpleNamespace as Some

from bftkit.replication.member.effects import Applied, BatchAnswers
from bftkit.replication.member.pauses import Pauses


def test_an_outage_after_an_idle_change_does_not_count_but_the_first_execution_does():
    context, commits = Some(now=0, settings=Some(epoch=0)), Some(position=4, executed=4, height=4)
    settings, mempool = Some(epoch=0, genesis=Some(start=Some(height=4))), Some(known_requests=0)
    replica = Some(
        commits=commits, settings=settings, mempool=mempool, tracks=Some(pending=0), epoch_end=Some(position=5)
    )
    pauses = Pauses(context, replica, Some(is_led=True))

    def turn_at(now: int) -> None:
        context.now = now
        pauses.end_turn()

    turn_at(0)
    replica.epoch_end.position, context.settings.epoch = None, 1
    turn_at(20)
    mempool.known_requests = 1
    turn_at(1_000)
    commits.position = commits.height = 5
    turn_at(9_000)
    assert pauses.pauses_ms == {1: 20}
    context.now = 9_300
    pauses.on_applied(Applied([BatchAnswers([], epoch=1)], []))
    assert (pauses.pauses_ms, pauses.is_measuring) == ({1: 300}, False)
