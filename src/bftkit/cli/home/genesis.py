"""`bftkit genesis`: found a chain from the organizations' public files, join one, or show a genesis."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, ClassVar

import click

from bftkit.cli.help import Command
from bftkit.cli.home.config import problems_of
from bftkit.cli.home.options import DIRECTORY, genesis_options, genesis_values, one_home
from bftkit.cli.main import CHECK_FAILED, FINE, LazyGroup
from bftkit.cli.options import Decorator, Integer, emit, json_option, printable
from bftkit.errors import BftkitError
lazy from bftkit.chain import Genesis, read_genesis
lazy from bftkit.cli.applications import kind_for
lazy from bftkit.ops import Home, homes_at
lazy from bftkit.ops.checking import check_engines, risks_of
lazy from bftkit.ops.founding import adopt_genesis, founding_risks, make_genesis
lazy from bftkit.ops.identity import Identity, dialable_address
lazy from bftkit.ops.peers import keep_peers


class GenesisCommands(LazyGroup):
    """Subcommands of `bftkit genesis`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "new": "home.genesis:new",
        "join": "home.genesis:join",
        "show": "home.genesis:show",
        "restart": "home.restart:restart",
    }


@click.group(cls=GenesisCommands)
def genesis() -> None:
    """Found a chain, join one, or restart a halted one."""


def _hash(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    if text is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", text):
        raise click.BadParameter("a hash has 64 hexadecimal digits")
    return text and text.lower()


expect_option: Decorator = click.option(
    "--expect", metavar="HASH", callback=_hash, help="Write nothing unless the genesis has this hash."
)
"""The option with which an operator compares a genesis with that of the others."""


_replace_option: Decorator = click.option(
    "--replace",
    is_flag=True,
    help="Replace another genesis, with its seeds and allowed peers, if the node has no blocks.",
)


def _require_hash(made: Genesis, expected: str | None) -> None:
    if expected not in (None, made.hash.hex()):
        raise BftkitError(f"the genesis has the hash {made.hash.hex()}, not {expected}; nothing was written")


def _describe(made: Genesis, founders: Sequence[Identity], warnings: list[str]) -> tuple[dict[str, Any], list[str]]:
    """Return a genesis as a document and as lines. The hash comes last, because the operators compare it."""
    names = {each.public_key: each.name for each in sorted(founders, key=lambda each: each.name)}
    powers = dict.fromkeys(names, 0) | made.validator_set.powers
    nodes = [{"name": names.get(key), "key": key.hex(), "power": power} for key, power in powers.items()]
    rules = {each.name: getattr(made, each.name) for each in fields(made) if each.name != "validators"}
    lines = [f"{name}: {value.hex() if isinstance(value, bytes) else value}" for name, value in rules.items() if value]
    lines = [line if len(line) <= 200 else f"{line[:200]}..." for line in lines]
    lines += [f"{node['name'] or 'validator'}: power {node['power']}, key {node['key']}" for node in nodes]
    lines += [*(f"warning: {each}" for each in warnings), f"genesis hash: {made.hash.hex()}"]
    return rules | {"hash": made.hash.hex(), "nodes": nodes, "warnings": warnings}, lines


def _report(home: Home, founders: Sequence[Identity], warnings: list[str], *, as_json: bool) -> int:
    """Show the genesis of a home with the errors that would keep its node from starting, and return the exit code."""
    document, lines = _describe(read_genesis(home.genesis_file), founders, warnings)
    errors = [each.text for each in problems_of([home]) if each.level == "error"]
    lines += [f"error: the genesis is written, but the node cannot start: {each}" for each in errors]
    emit(document | {"errors": errors}, "\n".join(map(printable, lines)), as_json=as_json)
    return CHECK_FAILED if errors else FINE


@click.command(cls=Command)
@click.argument("path", metavar="HOME", type=DIRECTORY)
@click.argument("files", metavar="PUBLIC.toml...", nargs=-1, required=True, type=click.Path(path_type=Path))
@genesis_options
@expect_option
@_replace_option
@json_option
def new(path: Path, files: tuple[Path, ...], expect: str | None, replace: bool, as_json: bool, **options: Any) -> int:
    """Write the genesis of a new chain into HOME, from the public.toml of all founders, including this one.

    The founders become the node's seeds. The same files and options give the same genesis, in any order. Before you
    start the node, compare the printed hash with every other organization, over a channel that you trust.
    """
    home, founders, values = one_home(path), [Identity.verified(file) for file in files], genesis_values(options)
    made = make_genesis(home, kind_for(home.application()), founders, **values)
    _require_hash(made, expect)
    adopt_genesis(home, made, founders, replace=replace)
    return _report(home, founders, founding_risks(made, founders, values.get("accounts")), as_json=as_json)


@click.command(cls=Command)
@click.argument("path", metavar="HOME", type=DIRECTORY)
@click.argument("file", metavar="GENESIS.toml", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="HOST:PORT",
    help="A node that admits this one. May be repeated. A sentry needs none.",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="PUBLIC.toml",
    help="A member's public file, so that the tools can show its name. May be repeated.",
)
@expect_option
@click.option(
    "--trusted-height", type=Integer(min=1), help="Start from a snapshot, and trust the block at this height."
)
@click.option("--trusted-hash", metavar="HASH", callback=_hash, help="That block's hash, from a source that you trust.")
@_replace_option
@json_option
def join(
    path: Path,
    file: Path,
    seeds: tuple[str, ...],
    peers: tuple[Path, ...],
    expect: str | None,
    replace: bool,
    as_json: bool,
    **trusted: Any,
) -> int:
    """Copy the genesis of an existing chain into HOME, for a full node or a future validator.

    The validators admit the node with `bftkit config allow`. It executes all blocks, unless a trusted block lets it
    start from a snapshot, which it needs if its peers have pruned.
    """
    if (trusted["trusted_height"] is None) != (trusted["trusted_hash"] is None):
        raise click.UsageError("Give --trusted-height and --trusted-hash together.")
    home, given, addresses = one_home(path), read_genesis(file), [str(dialable_address(seed)) for seed in seeds]
    if not (seeds or home.strings("sentry_for") or home.strings("sentries")):
        raise click.UsageError("Missing option '--seed'.")
    _require_hash(given, expect)
    check_engines(given)
    members = [*map(Identity.verified, peers)]
    adopt_genesis(home, given, [], seeds=addresses, replace=replace)
    keep_peers(home, members)
    if trusted["trusted_height"]:
        table = present if isinstance(present := home.settings().get("state_sync"), dict) else {}
        home.edit(state_sync=table | trusted)
    return _report(home, [], risks_of(given), as_json=as_json)


@click.command(cls=Command)
@click.argument("path", type=click.Path(path_type=Path), default=".", envvar="BFTKIT_HOME")
@json_option
def show(path: Path, as_json: bool) -> None:
    """Show the rules, the validators, the risks and the hash of a genesis. PATH is the file, a home or a testnet."""
    shown = read_genesis(homes_at(path)[0].genesis_file if path.is_dir() else path)
    document, lines = _describe(shown, [], risks_of(shown))
    emit(document, "\n".join(map(printable, lines)), as_json=as_json)
