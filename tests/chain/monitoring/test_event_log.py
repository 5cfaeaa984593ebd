"""The bounded log of events."""

import anyio
import pytest

from bftkit.chain import ValidatorEvent
from bftkit.chain.monitoring.event_log import MAX_EVENTS, EventLog
from tests.chain.test_validator import Notary, alone


def test_a_flood_of_one_kind_or_peer_hides_no_other_event():
    log = EventLog()
    rare = [("epoch", None), ("invalid-message", "a"), ("equivocation", "b")]
    flood = [("invalid-message", "b")] * MAX_EVENTS + [("unlisted-key", str(each)) for each in range(MAX_EVENTS)]
    for kind, peer in rare + flood:
        log.add(ValidatorEvent(0, 0, "warning", kind, "", 0, peer))
    kept = log.after(0)
    assert len(kept) == MAX_EVENTS and [(each.kind, each.peer) for each in kept[:3]] == rare
    assert kept[3].number > 4 and kept[-1].number == log.last and log.after(1, 2) == kept[1:3]


@pytest.mark.anyio
async def test_a_follower_gets_every_event_from_the_start_to_the_stop():
    validator, seen = alone(Notary()), []

    async def follow():
        seen.extend([event async for event in validator.events()])

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(follow)
        async with validator:
            await anyio.to_thread.run_sync(
                lambda: validator.record("upgrade", "a\udc80\n\x9b", level="warning", to=(1, 2))
            )
            with pytest.raises(ValueError, match="at most 4,096 bytes"):
                validator.record("upgrade", "", to="a" * 5_000)
    assert [each.number for each in seen] == list(range(1, len(seen) + 1))
    assert [each async for each in validator.events(2)] == seen[2:]
    kinds = {each.kind: each for each in seen}
    assert (seen[0].kind, seen[-1].kind, kinds["epoch"].details["first_height"]) == ("start", "stop", 1)
    assert kinds["upgrade"].text == r"a\udc80\n\x9b"
    assert (kinds["upgrade"].level, kinds["upgrade"].details) == ("warning", {"to": [1, 2]})
