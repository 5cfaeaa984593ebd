"""Generate the command-line reference from the click command definitions."""

import inspect
from collections.abc import Iterator

import click

from bftkit.cli.main import cli
from docs.generators.markdown import definition, escaped


def verbs() -> str:
    """Describe every command with its usage and its options, in the order of `bftkit --help`."""
    contexts = list(_below(click.Context(cli, info_name="bftkit")))
    overview = [
        f"| [`{context.info_name}`](#bftkit-{context.info_name}) | {escaped(context.command.get_short_help_str(200))} |"
        for context in contexts
        if context.command_path.count(" ") == 1
    ]
    return "\n".join(["| command | description |", "|---|---|", *overview, "", *map(_verb, contexts)])


def _below(parent: click.Context) -> Iterator[click.Context]:
    group = parent.command
    if isinstance(group, click.Group):
        for name in group.list_commands(parent):
            command = group.get_command(parent, name)
            if command is not None and not command.hidden:
                context = click.Context(command, parent, info_name=name)
                yield context
                yield from _below(context)


def _verb(context: click.Context) -> str:
    command, words = context.command, context.command_path.split()
    name = " ".join(word for word in words if word == word.lower())  # without the arguments of groups
    parts = [f"{'#' * len(name.split())} {name}\n"]
    if not isinstance(command, click.Group):
        parts.append(f"```text\n{' '.join([*words, *command.collect_usage_pieces(context)])}\n```\n")
    text = inspect.cleandoc(command.help or "") + "\n\n" + inspect.cleandoc(command.epilog or "")
    parts += [_paragraph(paragraph) for paragraph in text.split("\n\n")]
    for option in command.params:
        if isinstance(option, click.Option) and (record := option.get_help_record(context)):
            parts.append(definition(f"`{record[0]}`", escaped(record[1])))
    return "\n".join(parts)


def _paragraph(text: str) -> str:
    if text.startswith("\b\n"):  # click's marker for preformatted lines
        return f"```text\n{text[2:]}\n```\n"
    return escaped(text) + "\n"
