"""`bftkit config`: check and change the settings of nodes."""

import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

import click

from bftkit.cli.help import Command
from bftkit.cli.home.options import DIRECTORY, path_argument, toml_values
from bftkit.cli.main import CHECK_FAILED, FINE, LazyGroup
from bftkit.cli.options import emit, json_option, printable
from bftkit.errors import ConfigurationError
from bftkit.temporary import temporary_file
lazy from bftkit.chain.config.settings import LIVE_SETTINGS
lazy from bftkit.cli.applications.abci import setting_names
lazy from bftkit.cli.diagnosis.examining import examine_homes
lazy from bftkit.ops import Home, homes_at
lazy from bftkit.ops.founding import follow_sentries
lazy from bftkit.ops.identity import Identity, is_key
lazy from bftkit.ops.peers import keep_peers


class Config(LazyGroup):
    """Subcommands of `bftkit config`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "check": "home.config:check",
        "set": "home.config:set_values",
        "allow": "home.config:allow",
        "peer": "home.config:peer",
        "deploy": "home.deploy:deploy",
        "monitoring": "home.monitoring:monitoring",
    }


@click.group(cls=Config)
def config() -> None:
    """Check and change the settings of nodes."""


class ConfigProblem(NamedTuple):
    """An error, which keeps a node from working, or a warning."""

    level: Literal["error", "warning"]
    node: str
    """The name of the node's directory, or "" for a problem of the whole chain."""
    text: str
    check: str
    advice: str


def problems_of(homes: Sequence[Home]) -> list[ConfigProblem]:
    """Return what the doctor's checks find in the files of some homes."""
    results = examine_homes(homes, only_files=True)
    order = [None, *(home.path.name for home in homes)]
    return [
        ConfigProblem(
            "error" if each.severity == "FAIL" else "warning", each.node or "", each.text, each.check, each.advice
        )
        for each in sorted(results, key=lambda each: order.index(each.node))
        if each.severity in ("WARN", "FAIL")
    ]


@click.command(cls=Command)
@path_argument
@json_option
def check(path: Path, as_json: bool) -> int:
    """Report all errors in the files of the node in PATH, or of all nodes in its subdirectories.

    These are the checks of `bftkit doctor` that need only the files: the settings, the genesis, the keys, the
    permissions, the application, and the comparison of several nodes. The command imports the application, but starts
    nothing and changes nothing. The exit code is 1 after an error.
    """
    problems = problems_of(homes := homes_at(path))
    errors = sum(each.level == "error" for each in problems)
    lines = [
        printable(line) for each in problems for line in (f"{each.node}: {each.level}: {each.text}", f"  {each.advice}")
    ]
    lines.append(f"nodes: {len(homes)}, errors: {errors}, warnings: {len(problems) - errors}")
    document = {"ok": not errors, "problems": [each._asdict() for each in problems]}
    emit(document, "\n".join(lines), as_json=as_json)
    return CHECK_FAILED if errors else FINE


def edit_all(homes: Sequence[Home], changes: Callable[[Home], Mapping[str, Any]]) -> None:
    """Edit the node.toml of each home, or of none if an edit would add an error. A running node sees no trial."""
    edits = [changes(home) for home in homes]
    for home, edit in zip(homes, edits, strict=True):
        with temporary_file(home.path) as file:
            trial = Home(home.path)
            trial.config_file = Path(shutil.copyfile(home.config_file, file))
            before = problems_of([trial])
            trial.edit(**edit)
            if added := [each.text for each in problems_of([trial]) if each.level == "error" and each not in before]:
                raise ConfigurationError(f"nothing was changed: {added[0].replace(str(file), str(home.config_file))}")
    for home in homes:
        home.edit(changes)  # the trials take long, and another edit may have come meanwhile


def _merged(old: Any, new: Any) -> Any:
    """Return a table with the keys of both, without those whose new value is None."""
    if not isinstance(new, dict):
        return new
    table = old if isinstance(old, dict) else {}
    merged = table | {name: _merged(table.get(name), value) for name, value in new.items()}
    return {name: value for name, value in merged.items() if value is not None}


@click.command("set", cls=Command)
@click.argument("path", type=DIRECTORY)
@click.argument("values", metavar="KEY=VALUE...", nargs=-1, callback=toml_values)
@click.option("--unset", multiple=True, metavar="KEY", help="Remove a key, so its default applies. May be repeated.")
@json_option
def set_values(path: Path, values: dict[str, Any], unset: tuple[str, ...], as_json: bool) -> None:
    """Change node.toml of the node in PATH, or of all nodes in its subdirectories, unless that adds an error.

    A KEY in a table has dots, as in application.http.listen. VALUE is TOML or a plain string. A running node follows
    the keys for its engine, its peers and its halt height. The command says if it needs a restart.
    """
    if not values and not unset:
        raise click.UsageError("Give KEY=VALUE or --unset.")

    def changes(home: Home) -> dict[str, Any]:
        if isinstance(own := home.settings().get("application"), dict) and "abci" in own:
            misplaced = [name for name in values if name in setting_names(home) and name != "halt_height"]
            if misplaced:
                raise ConfigurationError(f"nothing was changed: did you mean application.{misplaced[0]}?")
        settings = _merged(home.settings(), values)
        for name in unset:
            *tables, last = name.split(".")
            table = settings
            for each in tables:
                table = table.get(each) if isinstance(table, dict) else None
            if isinstance(table, dict):
                table.pop(last, None)
        return dict.fromkeys(home.settings()) | dict(settings)

    homes = homes_at(path)
    before = {home: home.settings().get("sentries") or [] for home in homes}
    edit_all(homes, changes)
    files, names = [str(home.config_file) for home in homes], {*values, *(each.partition(".")[0] for each in unset)}
    unfollowed = sorted(names.difference(*LIVE_SETTINGS))
    lines = [f"edited {file}" for file in files]
    for home in homes if "sentries" in names else ():
        if bool(before[home]) != bool(home.strings("sentries")) and "sentries" not in unfollowed:
            unfollowed.append("sentries")
        if follow_sentries(home, before[home]):
            lines.append(f"signed {home.public_file} again; tell the other operators to update their seeds")
    if running := [home.name for home in homes if unfollowed and home.is_running()]:
        lines.append(f"restart {', '.join(running)} to apply {', '.join(unfollowed)}")
    emit({"edited": files, "needs_restart": running}, "\n".join(lines), as_json=as_json)


@click.command(cls=Command)
@click.argument("path", type=DIRECTORY)
@click.argument("peers", metavar="PEER...", nargs=-1, required=True)
@click.option("--remove", is_flag=True, help="Take the peers off the list instead, which disconnects them.")
@click.option(
    "--as-sentry", is_flag=True, help="Change `sentry_for` instead, so that this node forwards for the peers."
)
@json_option
def allow(path: Path, peers: tuple[str, ...], remove: bool, as_sentry: bool, as_json: bool) -> None:
    """Admit full nodes or future validators at the node in PATH, or at all nodes in its subdirectories.

    PEER is a node's public.toml, or its public key in hexadecimal. It is added to `allowed_peers`, which needs no
    restart. An admitted node can read all blocks.
    """
    files = {each: Identity.verified(each) for each in peers if not is_key(each)}
    keys = [files[each].key if each in files else each.lower() for each in peers]
    setting = "sentry_for" if as_sentry else "allowed_peers"

    def changes(home: Home) -> dict[str, Any]:
        listed = [key.lower() for key in home.strings(setting)]
        return {setting: [key for key in dict.fromkeys(listed + keys) if not (remove and key in keys)]}

    edit_all(homes := homes_at(path), changes)
    for home in () if remove else homes:
        keep_peers(home, files.values())
    names = [home.name for home in homes]
    text = "\n".join(f"{'removed' if remove else 'allowed'} {key} at {', '.join(names)}" for key in keys)
    emit({"keys": keys, "nodes": names, "allowed": not remove}, text, as_json=as_json)


@click.command(cls=Command)
@click.argument("path", type=DIRECTORY)
@click.argument("files", metavar="PUBLIC.toml...", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option("--remove", is_flag=True, help="Forget the peers instead.")
@json_option
def peer(path: Path, files: tuple[Path, ...], remove: bool, as_json: bool) -> None:
    """Add or refresh the public files of other nodes in PATH, so that the tools show their names.

    This admits no node. Anyone can make a file with any name, so compare the printed key with its organization.
    """
    peers = [*map(Identity.verified, files)]
    for home in homes_at(path):
        keep_peers(home, peers, remove=remove)
    text = "\n".join(f"{each.key} is {'no longer ' * remove}named {each.name}" for each in peers)
    emit({"names": {each.key: each.name for each in peers}, "kept": not remove}, text, as_json=as_json)
