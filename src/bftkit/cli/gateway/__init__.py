"""`bftkit gateway`: serve a cluster over HTTP, and manage the tokens of its users."""

import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click
from click.core import ParameterSource

from bftkit.cli.cluster.location import ClusterLocation, cluster_option, cluster_or_observer
from bftkit.cli.main import FINE, VerbGroup
from bftkit.cli.options import SECONDS, Integer, Number, emit, json_option, print_progress, refuse_options, table
from bftkit.errors import BftkitError, TemporaryProblem
from bftkit.host.platform import raise_open_file_limit

if TYPE_CHECKING:
    from bftkit.web import GatewaySettings, Tokens

OPEN_FILES = 65_536
"""The gateway raises its limit of open files to this, if it may."""

_ALL_GROUPS = "does not apply: a token is valid in all groups"
_FILE = click.Path(path_type=Path, dir_okay=False)
_tokens_option = click.option(
    "--tokens", "file", type=_FILE, show_default="tokens.json in the client's folder", help="The file of the tokens."
)


def _tokens(cluster: ClusterLocation, file: Path | None) -> "Tokens":
    from bftkit.web import Tokens

    return Tokens.of_client(cluster.folder) if file is None else Tokens(file)


@click.group(cls=VerbGroup, invoke_without_command=True)
@cluster_or_observer
@click.option("--listen", default="127.0.0.1:8080", show_default=True, metavar="HOST:PORT", help="Where to listen.")
@_tokens_option
@click.option("--require-token", is_flag=True, help="Reading needs a token on loopback too, as behind a proxy.")
@click.option("--host", "hosts", multiple=True, metavar="NAME", help="A name under which the gateway is reached.")
@click.option("--origin", "origins", multiple=True, metavar="URL", help="Another site whose pages may call it.")
@click.option("--certificate", type=_FILE, help="Serve HTTPS with this certificate chain.")
@click.option("--key", type=_FILE, help="The key of the certificate.")
@click.option("--rate", type=Number(0, min_open=True), help="Requests per second of one token, or one address.")
@click.option("--max-body-bytes", type=Integer(1), help="Longest body of a request.")
@click.option("--max-connections", type=Integer(1), help="Connections at a time.")
@click.option("--calls", type=Integer(1), help="Requests under way at a time.")
@click.option("--streams", type=Integer(1), help="Readers of streams at a time.")
@click.option("--watches", type=Integer(1), help="Different watched queries at a time.")
@click.option("--clients", type=Integer(1), help="Tokens with a client of their own at a time.")
@click.option("--timeout", "timeout_s", type=SECONDS, help="Seconds for a body, for the cluster, and for a reader.")
@click.pass_context
def gateway(
    context: click.Context,
    /,
    *,
    cluster: ClusterLocation,
    listen: str,
    file: Path | None,
    require_token: bool,
    certificate: Path | None,
    key: Path | None,
    max_connections: int | None,
    **settings: Any,
) -> int:
    """Serve the cluster's commands, queries, events and blocks over HTTP, until SIGTERM or Ctrl-C.

    Commands need a token. Reading needs one too, unless the gateway listens on loopback.
    """
    if context.invoked_subcommand is not None:
        sources = map(context.get_parameter_source, (*context.params, "client", "group"))
        if ParameterSource.COMMANDLINE in sources:
            raise click.UsageError("write the options behind the last verb, such as: gateway token list --cluster DIR")
        return FINE
    from bftkit.host.config.hosts import is_loopback
    from bftkit.host.log_lines import READABLE, log_to_stderr
    from bftkit.host.systemd import ignoring_sighup
    from bftkit.web import GatewaySettings
    from bftkit.web.server import MAX_CONNECTIONS, split_address

    if (certificate is None) != (key is None):
        raise click.UsageError("--certificate and --key belong together")
    is_public = not is_loopback(host := split_address(listen)[0])
    if is_public and certificate is None:
        print_progress("without --certificate, tokens and data cross the network in plain text")
    given = {name: value for name, value in settings.items() if value is not None} | {
        "hosts": (*settings["hosts"], host)
    }
    chosen = GatewaySettings(require_token=require_token or is_public, **given)
    raise_open_file_limit(OPEN_FILES)
    options = {"tls": certificate and key and (certificate, key), "max_connections": max_connections or MAX_CONNECTIONS}
    with log_to_stderr(READABLE), ignoring_sighup(), cluster.pointing_to_explain():
        try:
            anyio.run(_serve, cluster, _tokens(cluster, file), chosen, listen, options, backend_options=_fastest_loop())
        except TemporaryProblem as error:  # such as a busy port: the exit code of invalid files would end the restarts
            raise BftkitError(str(error)) from error
    return FINE


def _fastest_loop() -> dict[str, Any]:
    from bftkit.extras import missing_extra

    return {"use_uvloop": missing_extra("", "uvloop") is None}


async def _serve(
    cluster: ClusterLocation, tokens: "Tokens", settings: "GatewaySettings", listen: str, options: dict[str, Any]
) -> None:
    from bftkit.web import app, serving

    client = cluster.client(sessions=0, open_timeout_s=settings.timeout_s)
    application = app(client, tokens=tokens, settings=settings)
    async with client, serving(application, listen, **options) as url:
        with anyio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            click.echo(f"the gateway listens at {url}, and {url}/openapi.json describes it")
            await anext(signals)


@gateway.group(cls=VerbGroup)
def token() -> None:
    """Add, list and withdraw tokens. A running gateway follows at once."""


@token.command()
@click.argument("name")
@click.option(
    "--right",
    "rights",
    multiple=True,
    type=click.Choice(["read", "write", "events", "blocks"]),
    default=("read", "write", "events"),
    show_default=True,
    help="What it allows; once for each. blocks includes proofs: both show the data of all clients.",
)
@cluster_option
@_tokens_option
@json_option
def add(*, name: str, rights: tuple[str, ...], cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """Make a token with a key of its own, and print it. It cannot be shown again."""
    from bftkit.web import Right

    refuse_options(("--group",), _ALL_GROUPS)
    tokens = _tokens(cluster, file)
    text = tokens.add(name, map(Right, rights))
    emit(_documents(tokens)[name] | {"token": text}, text, as_json=as_json)


@token.command("list")
@cluster_option
@_tokens_option
@json_option
def list_all(*, cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """List the tokens, each with its rights and the key that `caller()` returns for it."""
    refuse_options(("--group",), _ALL_GROUPS)
    known = list(_documents(_tokens(cluster, file)).values())
    rows = [(each["name"], " ".join(each["rights"]), each["caller"]) for each in known]
    emit({"tokens": known}, table(("name", "rights", "caller"), rows) if rows else "no token", as_json=as_json)


@token.command()
@click.argument("name")
@cluster_option
@_tokens_option
@json_option
def withdraw(*, name: str, cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """Remove a token and its key for good, and end its streams."""
    refuse_options(("--group",), _ALL_GROUPS)
    _tokens(cluster, file).withdraw(name)
    emit({"withdrawn": name}, f"the token {name} is withdrawn", as_json=as_json)


def _documents(tokens: "Tokens") -> dict[str, dict[str, Any]]:
    return {each.name: {"name": each.name, "rights": each.rights, "caller": each.public_key.hex()} for each in tokens}
