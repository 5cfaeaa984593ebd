"""Random schedules of a replicated class: they pass, can be repeated, and serve a user's own class."""

import os
import subprocess
import sys

import pytest
from msgspec.msgpack import decode

from bftkit import Replicated, command
from bftkit.apps.replicated import Call, genesis
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.errors import ConfigurationError
from bftkit.testing.campaign.shrink import record_case
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.linearizability import Model, Operation, check_history
from bftkit.testing.simulator.classes.schedule import ClassSchedule
from bftkit.testing.simulator.run import run_schedule
from tests.house.sources import ROOT
from tests.testing.simulator.classes.counters import APPLICATION, Counters


class Till(Replicated):
    """Has no sampler and no query."""

    cash: int = 0

    @genesis
    def fill(self, cash: int) -> None:
        self.cash = cash

    @command
    def divide(self, parts: int) -> int:
        return self.cash // parts


class Lottery(Replicated):
    winner: bytes = b""

    @command
    def draw(self) -> None:
        self.winner = os.urandom(8)


@pytest.mark.quick("1-pbft")
@pytest.mark.parametrize(("seed", "engine"), [(1, "pbft"), (2, "hotstuff"), (3, "raft")])
def test_a_schedule_passes_and_is_linearizable_by_an_independent_model(seed, engine):
    schedule = ClassSchedule(APPLICATION, None, Choices(seed), profile_of("all", seed), engine, 4)
    assert schedule.finish().violations == ()
    history, interface, operations = schedule.world.history, interface_of(Counters), dict[object, Operation]()
    # Any call may have run, so those without a result are operations with an unknown outcome.
    for who, call in sorted(history.made, key=repr):
        if amount := getattr(arguments := interface.commands.decode(call.command)[1], "amount", 0):
            operations[who, call] = Operation(0, 0, None, max(0, amount), key=arguments.name)
    for each in reversed(history.seen):
        if not isinstance(each.request[1], Call):
            name = interface.queries.decode(each.request[1])[1].name
            operations[each] = Operation(0, each.called_us, each.returned_us, 0, decode(each.result), name)
        elif (unknown := operations.pop(each.request, None)) and not isinstance(each.result, CommandFailure):
            known = Operation(0, each.called_us, each.returned_us, unknown.input, decode(each.result), unknown.key)
            operations[each.request] = known
    assert sum(each.returned is not None for each in operations.values()) > 4
    assert check_history(operations.values(), Model(0, lambda value, amount: (value + amount,) * 2)).ok


def test_a_recorded_case_repeats_a_schedule_of_a_class_with_genesis_arguments():
    workload = {"application": f"{__name__}:Till", "genesis_arguments": {"cash": 12}}
    case, outcome = record_case(4, profile="calm", validators=1, **workload)
    assert outcome.ok
    assert outcome.counters["results"] > 4
    assert case.run().trace_hash == outcome.trace_hash
    assert run_schedule(4, profile="calm", validators=1, **workload).replay.endswith(
        f"--application {__name__}:Till --genesis-argument cash=12"
    )


def test_a_class_that_is_not_deterministic_fails():
    assert not run_schedule(0, profile="calm", application=f"{__name__}:Lottery").ok


def test_a_class_that_cannot_start_is_an_error_and_not_a_violation():
    with pytest.raises(ConfigurationError, match="cash"):
        run_schedule(0, application=f"{__name__}:Till")
    with pytest.raises(ConfigurationError, match="need an application"):
        run_schedule(0, genesis_arguments={"cash": 1})


@pytest.mark.slow
def test_another_process_replays_a_seed_with_the_same_events():
    outcome = run_schedule(5, profile="byzantine", application=APPLICATION)
    words, environment = outcome.replay.split()[1:], os.environ | {"PYTHONHASHSEED": "5"}
    shown = subprocess.run(
        [sys.executable, "-m", "bftkit", *words], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
    )
    assert outcome.trace_hash in shown.stdout
