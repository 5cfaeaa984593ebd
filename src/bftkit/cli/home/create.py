"""`bftkit init` and `bftkit testnet new`: create the home of one node, or the homes of a local network."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from bftkit.cli.help import Command
from bftkit.cli.home.options import DIRECTORY, application_options, application_table, genesis_options, genesis_values
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import Integer, emit, json_option
lazy from bftkit.cli.applications import has_kind, kind_for
lazy from bftkit.ops import Home
lazy from bftkit.ops.founding import create_home, create_testnet, founding_risks
lazy from bftkit.ops.identity import NAME, Identity, key_of


def described(homes: Sequence[Home]) -> tuple[list[dict[str, Any]], list[str]]:
    """Return each node's name, directory and addresses, as documents and as lines."""
    nodes, lines = [], []
    for home in homes:
        addresses = {"peers": home.settings().get("listen"), "monitor": home.monitor_url()}
        if sentries := home.strings("sentries"):
            addresses = {"sentries": " and ".join(sentries)} | addresses
        addresses |= kind_for(home.application()).addresses(home)
        nodes.append({"name": home.name, "home": str(home.path), **addresses})
        lines.append(f"{home.name}: " + ", ".join(f"{name} {value}" for name, value in addresses.items() if value))
    return nodes, lines


@click.command(cls=Command)
@click.argument("directory", metavar="HOME", type=DIRECTORY)
@click.option("--name", help="The node's name among the organizations. By default, it is the directory's name.")
@click.option(
    "--address",
    default="127.0.0.1:26656",
    show_default=True,
    metavar="HOST:PORT",
    help="Where the other nodes reach this one. The node's local servers take the next three ports.",
)
@click.option("--listen", metavar="HOST:PORT", help="Where to accept peers, if not on the port of --address.")
@click.option(
    "--sentry",
    "sentries",
    multiple=True,
    metavar="HOST:PORT",
    help="Hide this node behind the full node at this public address. May be repeated. The node then accepts no "
    "connections, and --address only numbers its local ports.",
)
@click.option(
    "--sentry-for",
    "wards",
    multiple=True,
    metavar="PUBLIC.toml",
    help="Make this node a sentry for the node with this public file or key. May be repeated.",
)
@application_options
@json_option
def init(
    directory: Path,
    name: str | None,
    address: str,
    listen: str | None,
    sentries: tuple[str, ...],
    wards: tuple[str, ...],
    as_json: bool,
    **options: Any,
) -> None:
    """Create a node's home: its keys, node.toml, and public.toml for the other organizations.

    A node.key that is already in HOME, such as a reference to a key in an HSM, is used instead of a new key.
    """
    home, application = Home(directory), application_table(options)
    default = home.path.name.removeprefix(".")  # a home such as ~/.cometbft
    if name is None and not NAME.fullmatch(default):
        raise click.UsageError("Give --name, because a node's name has only lowercase letters, digits and hyphens.")
    if sentries and (listen or wards):
        raise click.UsageError("A node with --sentry accepts no connections, so it has no --listen or --sentry-for.")
    kind, keys = kind_for(application), [key_of(each) for each in wards]
    step = f"send {directory / 'public.toml'} to the other organizations"
    if wards:
        step = f"once the chain has a genesis, run `bftkit genesis join {directory} GENESIS.toml`"
    if kind.writes_genesis(home):  # the home has come with its chain, so there is none to found
        step = f"set seeds with `bftkit config set`, start the application, and run `bftkit node run {directory}`"
    identity = create_home(
        home, kind, application, name or default, address, listen, sentries=sentries, sentry_for=keys
    )
    nodes, lines = described([home])
    lines += [f"public key: {identity.key}", f"next: {step}"]
    emit(nodes[0] | {"key": identity.key, "public_file": home.public_file}, "\n".join(lines), as_json=as_json)


@click.group(cls=CommandGroup)
def testnet() -> None:
    """Create a chain whose nodes all run on this machine."""


@testnet.command()
@click.argument("directory", metavar="DIR", type=DIRECTORY)
@application_options
@click.option(
    "--validators",
    type=Integer(min=1, max=256),
    show_default="the fewest that tolerate a fault",
    help="Number of validators.",
)
@click.option("--full-nodes", type=Integer(min=0, max=256), default=0, help="Number of further nodes without power.")
@click.option("--sentries", type=Integer(min=0, max=8), default=0, help="Number of each validator's sentries.")
@click.option(
    "--base-port",
    type=Integer(min=1, max=65_535),
    default=26_656,
    show_default=True,
    help="Each node takes four ports from here on: for peers, its API, its application and its monitor.",
)
@genesis_options
@json_option
def new(
    directory: Path,
    validators: int | None,
    full_nodes: int,
    sentries: int,
    base_port: int,
    as_json: bool,
    **options: Any,
) -> None:
    """Create the homes DIR/n0, DIR/n1 and so on, with their keys and their genesis. Sentries are s0, s1 and so on.

    Each node of a class serves HTTP, and keeps a token with all rights in its file tokens.secret.
    """
    application = application_table(options)
    sizes: dict[str, Any] = {
        "validators": validators,
        "full_nodes": full_nodes,
        "sentries": sentries,
        "first_port": base_port,
    }
    homes = create_testnet(directory, kind_for(application), application, **sizes, **genesis_values(options))
    nodes, lines = described(homes)
    founders = [Identity.read(home.public_file) for home in homes]
    warnings = founding_risks(homes[0].config().genesis, founders, options["accounts"])
    lines += [f"warning: {each}" for each in warnings]
    lines += [f"next: bftkit up {directory}"] if has_kind(homes[0]) else []
    emit({"nodes": nodes, "warnings": warnings}, "\n".join(lines), as_json=as_json)
