"""`check-app`: its commands and its output."""

import inspect
import json
from decimal import Decimal

import pytest

from bftkit import Rejected, Replicated, command, emit, genesis
from bftkit.apps.replicated import migration
from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run

WRONG = "tests.testing.determinism.wrong_applications"


@pytest.mark.full
def test_deterministic_and_other_applications(tmp_path, capsys):
    commands = tmp_path / "commands.txt"
    commands.write_text('put colour "dark blue"\n\nput boats 1\n')
    arguments = ["--commands", str(commands), "--count", "2"]
    assert run(["check-app", "bftkit.apps.replicated.batteries.dictionary:Dict", *arguments, "--json"]) == FINE
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["ok"], verdict["commands"], verdict["finding"]) == (True, 2, None)

    commands.write_text("say red\nsay blue\n")
    assert run(["check-app", f"{WRONG}:BuiltinHash", *arguments]) == CHECK_FAILED
    shown = capsys.readouterr().out
    assert "command 1 leads to different states" in shown
    assert "keys:    counts['red']" in shown
    assert "hint:    hash seed: it depends on the order of a set, or on hash()" in shown
    commands.write_text("say huge\nsay 1\n")
    assert run(["check-app", f"{WRONG}:Raising", *arguments, "--json"]) == CHECK_FAILED
    finding = json.loads(capsys.readouterr().out)["finding"]
    assert (finding["effect"], finding["command"], finding["cause"]) == ("raises", "say(word='huge')", None)


@pytest.mark.slow
def test_commands_that_fail_or_change_nothing_are_shown(tmp_path, capsys):
    commands = tmp_path / "commands.txt"
    commands.write_text("say 1\nsay red\n")
    arguments = ["check-app", f"{WRONG}:Raising", "--commands", str(commands), "--count"]
    assert run([*arguments, "2"]) == FINE
    assert "1 of 2 commands raised ValueError" in capsys.readouterr().out
    commands.write_text("say red\n")
    assert run([*arguments, "1"]) == CHECK_FAILED
    assert "no command changed the state" in capsys.readouterr().out


class Misspelled(Replicated):
    count: int = 0

    @command
    def add(self) -> None:
        self.count = self.cuont + 1  # type: ignore[attr-defined]  # the mistake that is tested


@pytest.mark.full
def test_a_failed_check_opens_with_the_failure_and_shows_an_exception(capsys):
    assert run(["check-app", f"{__name__}:Misspelled", "--count", "30"]) == CHECK_FAILED
    first, counted, example, _ = capsys.readouterr().out.splitlines()
    line = inspect.getsourcelines(Misspelled.add)[1] + 2
    assert "no command changed the state" in first
    assert counted.endswith("of 30 commands raised AttributeError")
    assert "cuont" in example
    assert example.endswith(f"{__file__}:{line}, in add")


def test_missing_applications_and_files_are_wrong_usage(tmp_path, capsys):
    assert run(["check-app", f"{WRONG}:Missing"]) == USAGE
    assert run(["check-app", "bftkit.apps.replicated.batteries.dictionary:Dict", "--commands", str(tmp_path)]) == USAGE
    assert "is a directory" in capsys.readouterr().err


def test_a_line_that_cannot_be_read_is_named(tmp_path, capsys):
    commands = tmp_path / "commands.txt"
    commands.write_text("put a 1\n\nput note it's\n")
    assert run(["check-app", "bftkit.apps.replicated.batteries.dictionary:Dict", "--commands", str(commands)]) == USAGE
    assert "commands.txt, line 3: No closing quotation" in capsys.readouterr().err


class Stock(Replicated):
    count: int = 0

    @genesis
    def start(self, first: int) -> None:
        self.count = first

    @command
    def add(self) -> None:
        self.count += 1
        emit(b"added")  # a restart between two commands must not lose it


@pytest.mark.slow
def test_the_genesis_gets_its_arguments_and_malformed_calls_are_not_counted(capsys):
    assert run(["check-app", f"{__name__}:Stock", "--genesis-argument", "first=5", "--count", "60"]) == FINE
    assert "raised" not in capsys.readouterr().out


class Recounted(Stock, name="Stock", version=2, previous=Stock):
    @migration
    def recount(self) -> None:
        self.count = hash("tea")


@pytest.mark.full
def test_a_nondeterministic_migration_is_found(capsys):
    assert run(["check-app", f"{__name__}:Recounted", "--genesis-argument", "first=1", "--count", "2"]) == CHECK_FAILED
    assert "the @migration" in capsys.readouterr().out


DIGITS = "1000000.123456789012345678"


class Treasury(Stock):
    supply: Decimal = Decimal(0)

    @genesis
    def mint(self, supply: Decimal) -> None:
        if supply != Decimal(DIGITS):
            raise Rejected(str(supply))
        self.supply = supply


@pytest.mark.slow
def test_a_decimal_genesis_argument_keeps_its_digits():
    words = ["check-app", f"{__name__}:Treasury", "--count", "2", "--genesis-argument", "first=1", "--genesis-argument"]
    assert run([*words, f"supply={DIGITS}"]) == FINE
    assert run([*words, f"supply={float(DIGITS)}"]) == USAGE


class Crashing(Stock, name="Stock", version=2, previous=Stock):
    @migration
    def recount(self) -> None:
        self.count //= 0


@pytest.mark.full
def test_a_migration_that_raises_fails_the_check(capsys):
    assert run(["check-app", f"{__name__}:Crashing", "--genesis-argument", "first=1", "--count", "20"]) == CHECK_FAILED
    shown = capsys.readouterr().out
    assert "the @migration raised ZeroDivisionError" in shown and "in recount" in shown
