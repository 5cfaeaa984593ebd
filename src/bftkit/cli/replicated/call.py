"""`bftkit call` and `bftkit watch`: use the commands, queries and events of a class."""

import json
from collections.abc import Iterator
from contextlib import closing
from difflib import get_close_matches
from itertools import islice
from typing import Any

import click

from bftkit.cli.help import Command
from bftkit.cli.options import Integer, emit, named_values, print_progress, printable
from bftkit.cli.replicated.options import Target, target_options
from bftkit.cli.signals import ends_on_signals, until_signal
from bftkit.errors import CallExpired, ConfigurationError, OutcomeUnknown
lazy from bftkit.apps.replicated.client.described import DescribedClient, Method
lazy from bftkit.apps.replicated.http.documents import events_json

_words = click.argument("words", metavar="[METHOD [ARGUMENT]...]", nargs=-1)
_named = click.option(
    "--arg", "named", multiple=True, metavar="NAME=VALUE", callback=named_values, help="An argument by name."
)
_stale = click.option("--stale", is_flag=True, help="For a query: ask no quorum, so the answer may be out of date.")


@click.command(cls=Command)
@_words
@_named
@_stale
@click.option(
    "--id",
    "key",
    metavar="KEY",
    help="For a command: run it at most once under this key. A repeat within 59 minutes gets the first result.",
)
@target_options
def call(
    words: tuple[str, ...],
    named: tuple[tuple[str, str], ...],
    stale: bool,
    key: str | None,
    as_json: bool,
    **where: Any,
) -> None:
    """Call a command or a query of a class, for example: deposit eve 5. Without METHOD, list the methods.

    The node describes the arguments, so the class need not be installed. Write bytes in hexadecimal, lists and objects
    as JSON, and None as null. If a command's outcome is unknown, the exit code is 3, and the message has the --id with
    which a repeat is safe.
    """
    target = Target(**where)
    with ends_on_signals(), target.client() as client:
        methods = client.methods(target.timeout, words)
        if not words:
            listed = [{"name": each.name, "kind": each.schema.kind, "usage": each.usage} for each in methods.values()]
            lines = [printable(f"{each['kind']:<8} {each['usage']}") for each in listed]
            return emit({"methods": listed}, "\n".join(lines), as_json=as_json)
        method, data = _parsed(methods, words, named)
        is_query = method.schema.kind == "query"
        if key is not None if is_query else stale:
            raise click.UsageError(f"{'--id' if is_query else '--stale'} does not apply to a {method.schema.kind}.")
        if is_query:
            result = client.query(data, timeout=target.timeout, stale=stale)
        else:
            result = _submit(client, data, key, target.timeout)
    value = method.json_of(result)
    return emit({"result": value}, "ok" if method.schema.result.kind == "NoneType" else _text(value), as_json=as_json)


def _parsed(
    methods: dict[str, Method], words: tuple[str, ...], named: tuple[tuple[str, str], ...]
) -> tuple[Method, bytes]:
    if (method := methods.get(words[0])) is None:
        near = "".join(f"did you mean {each}? " for each in get_close_matches(words[0], methods, n=1))
        raise ConfigurationError(f"the class has no method {words[0]!r}; {near}`bftkit call` lists the methods")
    return method, method.encode(words[1:], dict(named))


def _submit(client: DescribedClient, command: bytes, given: str | None, timeout: float) -> bytes:
    key = client.new_key() if given is None else given
    advice = f"to get the result without running the command twice, repeat it at this account with --id {key}"
    try:
        return client.submit_once(command, key, is_repeat=given is not None, timeout=timeout)
    except KeyboardInterrupt:
        print_progress(f"the command may still run; {advice}")
        raise
    except OutcomeUnknown as error:
        error.add_note("check with a query whether it has run" if isinstance(error, CallExpired) else advice)
        raise


def _text(value: Any) -> str:
    """Return JSON without control characters, because other callers choose the strings."""
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else json.dumps(value)


@click.command(cls=Command)
@_words
@_named
@_stale
@click.option("--event", "kinds", multiple=True, metavar="NAME", help="Show only these events. May be repeated.")
@click.option("--after", type=Integer(min=0), metavar="HEIGHT", help="Start with the events after this block.")
@click.option("--count", type=Integer(min=1), metavar="N", help="Stop after N lines.")
@target_options
def watch(
    words: tuple[str, ...],
    named: tuple[tuple[str, str], ...],
    stale: bool,
    kinds: tuple[str, ...],
    after: int | None,
    count: int | None,
    as_json: bool,
    **where: Any,
) -> None:
    """Print the result of a query whenever it changes, until Ctrl-C. Without METHOD, print the class's events.

    The command reconnects when a node fails, and neither loses nor repeats an event. With --json, each line is a
    document.
    """
    if kinds or after is not None if words else named or stale:
        raise click.UsageError("--event and --after are for events, and --arg and --stale are for a query.")
    target = Target(**where)
    with until_signal(), target.client() as client:
        if words:
            method, request = _parsed(client.methods(target.timeout, words), words, named)
            if method.schema.kind != "query":
                raise click.UsageError(f"Cannot watch {method.name}: it is a command.")
            lines = _answers(client, method, request, stale=stale)
        else:
            if unknown := set(kinds) - (declared := client.schema(target.timeout).events).keys():
                raise ConfigurationError(f"the class has no event {min(unknown)!r}; it has {[*declared]}")
            lines = _events(client, kinds, after)
        for document, text in islice(lines, count):
            emit(document, text, as_json=as_json)


def _answers(client: DescribedClient, method: Method, request: bytes, *, stale: bool) -> Iterator[tuple[Any, str]]:
    last = None
    with closing(client.answers(request, stale=stale)) as answers:
        for answer in answers:
            if answer != last:  # a node repeats the answer after a reconnection
                last, value = answer, method.json_of(answer)
                yield {"result": value}, _text(value)


def _events(client: DescribedClient, kinds: tuple[str, ...], after: int | None) -> Iterator[tuple[Any, str]]:
    with closing(client.event_blocks(after)) as blocks:
        for block in blocks:
            for event in json.loads(events_json(block))["events"]:
                if not kinds or event["kind"] in kinds:
                    text = f"{block.height} {printable(event['kind']) or 'bytes'} {_text(event['data'])}"
                    yield {"height": block.height, "time_ms": block.time_ms} | event, text
