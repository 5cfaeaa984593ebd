"""Every verb uses an argument as it was written, or refuses it."""

import click
import pytest

from bftkit.cli.main import USAGE, run
from tests.cli.test_hostile_arguments import VERBS


@pytest.fixture
def refusal(capsys, tmp_path, monkeypatch):
    def message(verb, *arguments):
        assert run([*verb.split(), *arguments]) == USAGE
        printed = capsys.readouterr()
        assert not printed.out
        return printed.err

    monkeypatch.chdir(tmp_path)
    # Drawing the usage line would take most of the time.
    monkeypatch.setattr(click.UsageError, "show", lambda error: click.echo(error.format_message(), err=True))
    return message


@pytest.mark.parametrize("verb", [verb for verb, command in VERBS.items() if command.no_args_is_help])
def test_a_group_needs_a_verb(verb, refusal):
    assert "Usage" in refusal(verb)


@pytest.mark.parametrize("verb", VERBS)
def test_an_option_takes_exactly_one_value(verb, refusal):
    for option in VERBS[verb].params:
        if isinstance(option, click.Option) and not option.is_flag:
            name = option.opts[0]
            assert "needs a value" in refusal(verb, name, "")
            assert "needs a value" in refusal(verb, name, "--help")
            assert option.multiple or "only once" in refusal(verb, name, "1", f"{name}=2")


@pytest.mark.parametrize("verb", VERBS)
def test_a_hyphen_is_not_a_file(verb, refusal):
    for parameter in VERBS[verb].params:
        if isinstance(parameter.type, click.Path) and not parameter.type.allow_dash:
            first = parameter.opts[0] if isinstance(parameter, click.Option) else "-"
            assert "standard input and output" in refusal(verb, first, "-")


def test_an_empty_path_is_not_the_current_directory(refusal):
    assert "the path is empty" in refusal("bench report", "")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("engine list -- --json", "extra argument"),
        ("sim run --option a=1 --option a=2", "only once"),
        ("sim run --option a", "NAME=VALUE"),
        ("sim twins --trace", "needs --scenario"),
        ("sim twins --scenario /dev/null --restarts", "--restarts does not apply"),
    ],
)
def test_arguments_without_an_effect_are_refused(line, reason, refusal):
    assert reason in refusal(line)
