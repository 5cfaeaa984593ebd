"""`@end_of_block` runs in every block, and cannot stop the group."""

import pytest

from bftkit import ConfigurationError, Replicated, command, end_of_block
from bftkit.apps.replicated.model.machine import interface_of
from tests.apps.replicated.model.agenda import Agenda, Chain


def test_the_hook_runs_in_every_block_and_asks_for_none():
    chain = Chain()
    chain.block()
    chain.block(b"malformed")
    chain.call(Agenda.count)
    assert (chain.application.blocks, chain.runner.next_due_ms()) == (4, None)


def test_a_hook_that_raises_has_changed_nothing_and_the_commands_of_its_block_stay():
    chain = Chain()
    chain.call(Agenda.break_hook, True)
    assert (chain.application.blocks, chain.application.is_broken) == (1, True)
    assert [(failed.index, str(failed.error)[-20:]) for failed in chain.failed] == [(-1, "a hook has no caller")]
    chain.call(Agenda.break_hook, False)
    assert chain.application.blocks == 2


def test_a_hook_with_parameters_is_refused():
    class Wrong(Replicated):
        @command
        def touch(self) -> None: ...

        @end_of_block
        def share(self, fees: int = 0) -> None: ...

    with pytest.raises(ConfigurationError, match=r"Wrong\.share must be an ordinary method that takes only"):
        interface_of(Wrong)
