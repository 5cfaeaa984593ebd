"""`bftkit cluster`: show and change the validators, accounts, limits, engine and version of a class's chain."""

import json
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click
lazy import msgspec

from bftkit.cli.home.options import setting_values
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import ENGINE, Integer, Number, add_options, emit, named_values, print_progress
from bftkit.cli.replicated.options import Target, target_options
from bftkit.errors import ConfigurationError, NotReady, Rejected
lazy from bftkit.apps.replicated import Change
lazy from bftkit.apps.replicated.model.json_values import json_form
lazy from bftkit.cli.applications import kind_of
lazy from bftkit.cli.replicated import changes
lazy from bftkit.cli.replicated.approvals import Accounts
lazy from bftkit.cli.replicated.changes import (
    ID_DIGITS,
    described,
    id_of,
    membership,
    names_in,
    proposals_in,
    replacement,
    silent_in,
    surprises,
)
lazy from bftkit.ops import Home, LocalNetwork, homes_at
lazy from bftkit.ops.addresses import Address, Ports
lazy from bftkit.ops.founding import adopt_genesis, create_home
lazy from bftkit.ops.identity import Identity
lazy from bftkit.ops.peers import keep_peers

_ALREADY_DONE = "nothing to do: the chain already is as this change would make it"
_NODE = click.Path(path_type=Path, exists=True)
_without = click.option(
    "--without",
    multiple=True,
    metavar="VALIDATOR",
    help="Do not wait for the confirmation of this validator, which is down. May be repeated.",
)


def _approval_options[F: Callable[..., Any]](function: F) -> F:
    options = [
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option(
            "--wait",
            type=Number(min=0),
            default=120,
            show_default=True,
            help="How long to wait for an adopted change to take effect, in seconds. With 0, do not wait.",
        ),
        target_options,
    ]
    return add_options(function, options)


@click.group(cls=CommandGroup)
def cluster() -> None:
    """Govern the chain of a replicated class.

    Each organization runs a command at its own node, and a change is adopted once enough accounts have approved it. On
    a local network, one command acts for all accounts. Each command is safe to interrupt and to repeat.
    """


@contextmanager
def _accounts(target: Target, known: Sequence[Identity] = ()) -> Iterator[Accounts]:
    with target.clients() as clients:
        accounts = Accounts(clients, {}, target.timeout)
        accounts.names = names_in(accounts.status, _homes(target), known)
        yield accounts


def _homes(target: Target) -> list[Home]:
    return homes_at(target.path) if target.path else []


def _follow_up(target: Target, leaving: Sequence[Identity], joining: Sequence[Identity]) -> None:
    """Keep the public files of a change that the operator has approved, and name the seeds that it makes obsolete."""
    coming = [seed for each in joining for seed in each.seeds]
    gone = {seed for each in leaving for seed in each.seeds}.difference(coming)
    for home in _homes(target):
        try:
            keep_peers(home, joining)
            if gone.intersection(seeds := home.strings("seeds")):
                seeds = [each for each in dict.fromkeys([*seeds, *coming]) if each not in gone]
                words = "bftkit", "config", "set", str(home.path), f"seeds={json.dumps(seeds)}"
                print_progress(f"once the change is in effect, drop the old seed: {shlex.join(words)}")
        except (ConfigurationError, OSError) as error:  # the approval stands
            print_progress(f"warning: {error}")


@cluster.command()
@target_options
def status(as_json: bool, **where: Any) -> None:
    """Show the validators and the accounts, and for whom each change waits."""
    with _accounts(Target(**where)) as accounts:
        found, node, names = accounts.status, accounts.node, accounts.names
    silent = changes.silent_in(node)
    rule = "the class governs" if found.application_governs else f"a change needs {found.threshold} approvals"
    lines = [f"version {found.version} on {node['engine']}; {rule}", f"accounts: {', '.join(found.accounts)}"]
    lines += ["the migration to this version has failed"] * found.has_failed_migration
    lines += [str(found.failed_upgrade)] if found.failed_upgrade else []
    for key, power in sorted(found.validators.items(), key=lambda item: (names.get(item[0], ""), item[0])):
        lines.append(f"validator {changes.label(key, names)}: power {power}{', not heard' * (key in silent)}")
    listed = []
    for change in [each for each, _ in changes.proposals_in(found).values()] + [*filter(None, [found.pending])]:
        document, progress = accounts.progress(change)
        listed.append(document)
        lines += [*_shown(accounts, change), *progress]
    document = json_form(found) | {"engine": node["engine"], "not_heard": silent, "changes": listed}
    emit(document, "\n".join(lines), as_json=as_json)


def _shown(accounts: Accounts, change: Change) -> list[str]:
    return [f"change {id_of(change)}:", *(f"  {each}" for each in described(change, accounts.status, accounts.names))]


def _carry_out(accounts: Accounts, change: Change, *, ask: bool, yes: bool, wait: float, as_json: bool) -> None:
    """Show a change, approve it unless it is adopted, and print how far it has come."""
    name, pending, missing = changes.id_of(change), accounts.status.pending, 0
    if not (was_done := accounts.is_done(change)):
        lines = _shown(accounts, change)
        if not accounts.is_pending(change):
            changes.require_quorum(change, accounts.status, accounts.node)
            _, backers = changes.proposals_in(accounts.status).get(name, (change, []))
            lines += [f"proposed or approved so far by: {', '.join(backers)}"] if backers else []
            ended = _shown(accounts, pending) if pending is not None and change.needs_validators else []
            lines += [f"it replaces the pending {ended[0]}", *ended[1:]] if ended else []
            print_progress("\n".join(lines))
            if (ask or ended) and not yes:
                click.confirm("Approve?", abort=True, err=True)
            missing = accounts.approve(change)
        if not missing and (wait or not accounts.is_pending(change)):
            accounts.wait(change, wait)
    if missing or accounts.is_pending(change):
        document, lines = accounts.progress(change)
        lines += [f"the others run the same command, or: bftkit cluster approve {name}"] * bool(missing)
        return emit(document, "\n".join(lines), as_json=as_json)
    if change.version and accounts.status.has_failed_migration:
        raise Rejected(f"version {accounts.status.version} runs, but its migration has failed; see the nodes' logs")
    text = _ALREADY_DONE if was_done else "the change is in effect"
    return emit({"id": name, "state": "done"}, text, as_json=as_json)


def _validator(accounts: Accounts, text: str) -> bytes:
    """Return the key in a public.toml or a home, a whole key, or that of the validator whose key begins with `text`."""
    if len(found := [key for key in accounts.status.validators if key.hex().startswith(text)]) == 1 and len(text) >= 8:
        return found[0]
    with suppress(ValueError):
        if len(key := bytes.fromhex(text)) == 32:
            return key
    try:
        return Identity.verified(text).public_key
    except (ConfigurationError, OSError) as error:
        raise ConfigurationError(f"expected a key, 8 digits of a validator's key, or a public.toml: {error}") from None


@cluster.command()
@click.argument("name", metavar="[ID]", required=False)
@click.option("--add", multiple=True, type=_NODE, metavar="PUBLIC.toml", help="Add a validator and its account.")
@click.option("--remove", multiple=True, type=_NODE, metavar="PUBLIC.toml", help="Remove a validator and its call key.")
@click.option("--power", multiple=True, metavar="VALIDATOR=N", callback=named_values, help="Set a power. 0 removes.")
@click.option(
    "--account",
    multiple=True,
    metavar="NAME=KEY,...",
    callback=named_values,
    help="Set all call keys of an account. NAME=none removes it.",
)
@click.option("--threshold", type=Integer(min=0), metavar="N", help="Set the approvals needed. 0 restores the default.")
@click.option("--limit", multiple=True, metavar="NAME=N", callback=setting_values, help="Set a limit of the class.")
@click.option("--engine", type=ENGINE, help="Swap the engine.")
@click.option(
    "--engine-option", multiple=True, metavar="NAME=VALUE", callback=setting_values, help="An option of --engine."
)
@_without
@click.option("--cancel", is_flag=True, help="Approve the cancellation of the pending change.")
@click.option("--withdraw", is_flag=True, help="Withdraw this account's approval.")
@_approval_options
def approve(
    name: str | None, cancel: bool, withdraw: bool, yes: bool, wait: float, as_json: bool, **given: Any
) -> None:
    """Approve the change ID that another account has proposed, or propose one with options.

    Without either, show the only proposal and ask. An account approves one change at a time, so this replaces its
    earlier approval. A change that you state with options is approved without asking, unless it has a warning or would
    replace a pending change. VALIDATOR is a key, 8 digits of it, or a public.toml.
    """
    target = Target(**{each: given.pop(each) for each in Target.__dataclass_fields__})
    is_built = any(value not in (None, (), {}) for value in given.values())
    if sum([name is not None, cancel, withdraw, is_built]) > 1:
        raise click.UsageError("Give only one of ID, --cancel, --withdraw and the options of a change.")
    if yes and not (name or cancel or withdraw or is_built):
        raise click.UsageError("--yes needs the ID, or it would approve whatever another account has proposed.")
    given |= {each: [*map(Identity.verified, given[each])] for each in ("add", "remove")}
    with _accounts(target, given["add"] + given["remove"]) as accounts:
        if withdraw:
            accounts.approve(None)
            return emit({"state": "withdrawn"}, "the approval is withdrawn", as_json=as_json)
        change = Change() if cancel else _built(accounts, given) if is_built else _proposed(accounts, name)
        ask = _warn(surprises(accounts.status, given["remove"], given["add"])) or not (cancel or is_built)
        if is_built and change == Change():  # which would cancel the pending change
            return emit({"state": "done"}, _ALREADY_DONE, as_json=as_json)
        _carry_out(accounts, change, ask=ask, yes=yes, wait=wait, as_json=as_json)
        return _follow_up(target, given["remove"], given["add"])


def _warn(warnings: Sequence[str]) -> bool:
    """Print warnings, and return whether there are any, so that the operator must confirm."""
    for each in warnings:
        print_progress(f"warning: {each}")
    return bool(warnings)


def _proposed(accounts: Accounts, name: str | None) -> Change:
    known = {each: change for each, (change, _) in proposals_in(accounts.status).items()}
    if name is None:
        if len(known) != 1:
            raise Rejected(f"there are {len(known)} proposals; `bftkit cluster status` shows each with its ID")
        return next(iter(known.values()))
    known |= {id_of(each): each for each in [accounts.status.pending] if each is not None}
    if len(name) < ID_DIGITS:
        raise Rejected(f"the ID is too short: give all {ID_DIGITS} digits, because another change may begin like it")
    if name not in known:
        raise Rejected("no proposal has this ID: it may be in effect or withdrawn; see `bftkit cluster status`")
    return known[name]


def _built(accounts: Accounts, given: Mapping[str, Any]) -> Change:
    parts = membership(accounts.status, given["remove"], given["add"])
    try:
        parts["validators"] |= {_validator(accounts, who): int(power) for who, power in given["power"]}
        for name, keys in given["account"]:
            parts["accounts"][name] = [] if keys == "none" else sorted(map(bytes.fromhex, keys.split(",")))
        parts |= {"threshold": given["threshold"], "limits": given["limit"], "engine": given["engine"]}
        parts |= {"engine_options": given["engine_option"], "without": _keys(accounts, given["without"])}
        change = msgspec.convert(parts, Change)
    except (ValueError, msgspec.ValidationError) as error:
        raise ConfigurationError(f"invalid change: {error}") from None
    if change.engine_options and not change.engine:
        raise click.UsageError("--engine-option needs --engine.")
    if change.without and not (change.needs_validators or given["add"] or given["remove"]):
        raise click.UsageError("--without needs a change of the validators or the engine.")
    return change


def _keys(accounts: Accounts, texts: Sequence[str]) -> list[bytes]:
    return sorted({_validator(accounts, each) for each in texts})


@cluster.command()
@click.argument("version", type=Integer(min=2))
@_without
@_approval_options
def upgrade(version: int, without: tuple[str, ...], yes: bool, wait: float, as_json: bool, **where: Any) -> None:
    """Approve the upgrade of the class to VERSION.

    The upgrade takes effect once each validator runs a program with that version, and all have the same schema. Check
    the program first with `bftkit check-app --cluster`. A chain cannot be downgraded.
    """
    with _accounts(Target(**where)) as accounts:
        if version < accounts.status.version:
            raise Rejected(f"the chain runs version {accounts.status.version}, and cannot be downgraded")
        change = Change(version=version, without=_keys(accounts, without))
        _carry_out(accounts, change, ask=False, yes=yes, wait=wait, as_json=as_json)


@cluster.command()
@click.argument("old", type=_NODE)
@click.argument("new", type=click.Path(path_type=Path))
@click.option("--address", metavar="HOST:PORT", help="The address of a new home. The default has the next free ports.")
@_approval_options
def replace(old: Path, new: Path, address: str | None, yes: bool, wait: float, as_json: bool, **where: Any) -> None:
    """Move the power and the account of the member OLD to NEW, in one change. Each is a public.toml or a home.

    NEW first follows the chain as a full node. The power moves only when it has caught up, and a quorum of the next
    validators has confirmed. If NEW lies in the directory of a local network, this command creates and starts it.

    You state the change yourself, so the command approves it without asking, unless it has a warning or would replace
    a pending change.
    """
    target, leaving = Target(**where), Identity.verified(old)
    network = None if target.path is None else Home(target.path)
    is_local = network is not None and not network.config_file.exists() and Home(new).path.parent == network.path
    is_local = is_local and not new.is_file()
    if address is not None and not is_local:
        raise click.UsageError("--address is only for a new home in a local network.")
    try:
        with _accounts(target, [leaving]) as accounts:
            if is_local and leaving.public_key in accounts.status.validators:
                _create_sibling(new, address)
            joining = Identity.verified(new)
            accounts.names = names_in(accounts.status, _homes(target), [leaving, joining])
            if (change := replacement(accounts.status, leaving, joining, is_local=is_local)) is None:
                _follow_up(target, [leaving], [joining])
                text = (
                    f"nothing to do: the new member {joining.name} is already a validator, and the old member "
                    f"{leaving.name} is not; if you have not replaced it before, check the order: OLD comes first"
                )
                return emit({"state": "done", "note": text}, text, as_json=as_json)
            silent = silent_in(accounts.node)
            warnings = [] if is_local else surprises(accounts.status, [leaving], [joining])
            if silent and leaving.public_key not in silent:
                warnings.append(f"this node hears {leaving.name}, but not {silent[0].hex()}")
            is_doubtful = _warn(warnings)
            if is_local:
                LocalNetwork([Home(new)], detach=True).start()
            _carry_out(accounts, change, ask=is_doubtful, yes=yes, wait=wait, as_json=as_json)
            return _follow_up(target, [leaving], [joining])
    except NotReady as error:
        error.add_note("a replacement needs a quorum of the present validators; without one, see `genesis restart`")
        raise


def _create_sibling(path: Path, address: str | None) -> None:
    """Create a home like the others of its local network, unless it exists, and let it join their chain."""
    home = Home(path)
    others = [each for each in homes_at(home.path.parent) if each.path != home.path]
    peers, model = [Identity.verified(each.path) for each in others], others[0]
    if not home.config_file.exists():
        port = max(Address.parse(seed).port for each in peers for seed in each.seeds) + len(Ports._fields)
        table = {name: value for name, value in model.application().items() if name not in ("account", "http")}
        create_home(home, kind_of(model), table, home.path.name, address or f"127.0.0.1:{port}")
    adopt_genesis(home, model.config().genesis, peers)
