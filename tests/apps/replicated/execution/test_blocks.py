"""What a command and a query see of their block."""

from datetime import timedelta

import pytest

from bftkit import Replicated, block, command, emit, end_of_block, now
from bftkit.apps.replicated import BlockHeader, encode_call
from bftkit.apps.replicated.execution.blocks import UNIX_EPOCH, milliseconds_of
from tests.apps.replicated.model.agenda import Agenda, Chain


def test_a_query_sees_the_header_of_the_last_block():
    chain = Chain()
    chain.header = BlockHeader(2, 5_000, b"p" * 32, "n3")
    assert chain.call(Agenda.last) == (2, UNIX_EPOCH + timedelta(seconds=5), b"p" * 32, "n3")


def test_events_name_their_command_or_their_hook():
    class Loud(Replicated):
        @command
        def shout(self) -> None:
            emit(b"command")

        @end_of_block
        def finish(self) -> None:
            emit(b"hook")

    chain = Chain(Loud())
    chain.block(b"malformed", encode_call(Loud.shout))
    assert [(each.command, each.hook, each.data) for each in chain.runner.emitted.events] == [
        (1, None, b"command"),
        (None, "finish", b"hook"),
    ]


@pytest.mark.parametrize("function", [now, block])
def test_outside_a_node_there_is_no_block(function):
    Chain().call(Agenda.last)
    with pytest.raises(RuntimeError, match="cannot access the current block"):
        function()


def test_a_time_is_rounded_up_so_that_no_timer_is_early():
    assert milliseconds_of(UNIX_EPOCH + timedelta(microseconds=1_001)) == 2
