"""`bftkit gateway`: serve a cluster over HTTP, and manage access tokens."""

import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click
from click.core import ParameterSource

from bftkit.cli.cluster.location import ClusterLocation, cluster_option, cluster_or_observer
from bftkit.cli.main import FINE, CommandGroup
from bftkit.cli.options import SECONDS, Integer, Number, emit, json_option, print_progress, table
from bftkit.errors import BftkitError, TemporaryProblem
from bftkit.host.platform import raise_open_file_limit

if TYPE_CHECKING:
    from bftkit.web import GatewaySettings, Tokens

OPEN_FILES = 65_536
"""Limit on open files that the gateway requests at startup."""

_FILE = click.Path(path_type=Path, dir_okay=False)
_tokens_option = click.option(
    "--tokens", "file", type=_FILE, show_default="tokens.json in the client directory", help="Token file."
)


def _tokens(cluster: ClusterLocation, file: Path | None) -> "Tokens":
    from bftkit.web import Tokens

    return Tokens.of_client(cluster.directory) if file is None else Tokens(file)


@click.group(cls=CommandGroup, invoke_without_command=True)
@cluster_or_observer
@click.option("--listen", default="127.0.0.1:8080", show_default=True, metavar="HOST:PORT", help="Listen address.")
@click.option("--metrics-listen", metavar="HOST:PORT", help="Also serve /metrics and the probes here, without tokens.")
@_tokens_option
@click.option("--require-token", is_flag=True, help="Require a token for reads even on loopback. Use behind a proxy.")
@click.option("--open-relay", is_flag=True, help="Relay signed transactions without a token.")
@click.option("--host", "hosts", multiple=True, metavar="NAME", help="An allowed host name for the gateway.")
@click.option("--origin", "origins", multiple=True, metavar="URL", help="An allowed cross-origin site.")
@click.option("--certificate", type=_FILE, help="Serve HTTPS with this certificate chain.")
@click.option("--key", type=_FILE, help="Private key for --certificate.")
@click.option("--rate", type=Number(0, min_open=True), help="Maximum requests per second per token.")
@click.option("--max-body-bytes", type=Integer(1), help="Maximum size of a request body.")
@click.option("--calls", type=Integer(1), help="Maximum number of requests in flight.")
@click.option("--streams", type=Integer(1), help="Maximum number of open streams.")
@click.option("--watches", type=Integer(1), help="Maximum number of distinct watched queries.")
@click.option("--clients", type=Integer(1), help="Maximum number of open per-token clients.")
@click.option(
    "--timeout", "timeout_s", type=SECONDS, help="Seconds to wait for a request body, the cluster or a slow reader."
)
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
    **settings: Any,
) -> int:
    """Serve the cluster's commands, queries, events and blocks over HTTP, until SIGTERM or Ctrl-C.

    Commands require a token, except signed transactions with --open-relay. Reads require a token unless the gateway
    listens on loopback. A public gateway must stand behind a reverse proxy. A signal stops the gateway after it has
    answered the calls in flight.
    """
    if context.invoked_subcommand is not None:
        sources = map(context.get_parameter_source, (*context.params, "client"))
        if ParameterSource.COMMANDLINE in sources:
            raise click.UsageError(
                "put options after the last subcommand, for example: gateway token list --cluster DIR"
            )
        return FINE
    from bftkit.host.config.hosts import is_loopback
    from bftkit.host.log_lines import READABLE, log_to_stderr
    from bftkit.host.systemd import ignoring_sighup
    from bftkit.web import GatewaySettings
    from bftkit.web.server import split_address

    if (certificate is None) != (key is None):
        raise click.UsageError("--certificate and --key must be used together")
    is_public = not is_loopback(host := split_address(listen)[0])
    if is_public and certificate is None:
        print_progress("without --certificate, tokens and data cross the network in plain text")
    options = {
        "tls": certificate and key and (certificate, key),
        "metrics_listen": settings.pop("metrics_listen"),
    }
    given = {name: value for name, value in settings.items() if value is not None} | {
        "hosts": (*settings["hosts"], host)
    }
    chosen = GatewaySettings(require_token=require_token or is_public, **given)
    raise_open_file_limit(OPEN_FILES)
    with log_to_stderr(READABLE), ignoring_sighup(), cluster.with_explain_hint():
        try:
            anyio.run(_serve, cluster, _tokens(cluster, file), chosen, listen, options, backend_options=_fastest_loop())
        except TemporaryProblem as error:  # e.g. a busy port: supervisors do not restart after the USAGE exit code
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
    async with client:
        # The receiver outlasts the server, so that a second signal cannot cut off the calls in flight.
        with anyio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async with serving(application, listen, **options) as url:
                click.echo(f"the gateway listens at {url}, and {url}/openapi.json describes it")
                await anext(signals)


@gateway.group(cls=CommandGroup)
def token() -> None:
    """Add, list and withdraw tokens.

    Changes apply to a running gateway immediately.
    """


@token.command()
@click.argument("name")
@click.option(
    "--right",
    "rights",
    multiple=True,
    type=click.Choice(["read", "write", "relay", "events", "blocks"]),
    default=("read", "write", "events"),
    show_default=True,
    help="A permission to grant. May be repeated. `blocks` includes proofs, and exposes all clients' data.",
)
@cluster_option
@_tokens_option
@json_option
def add(*, name: str, rights: tuple[str, ...], cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """Create and print an access token that has its own signing key.

    The token cannot be shown again.
    """
    from bftkit.web import Right

    tokens = _tokens(cluster, file)
    text = tokens.add(name, map(Right, rights))
    emit(_documents(tokens)[name] | {"token": text}, text, as_json=as_json)


@token.command("list")
@cluster_option
@_tokens_option
@json_option
def list_all(*, cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """List the access tokens with their rights and `caller()` keys."""
    known = list(_documents(_tokens(cluster, file)).values())
    rows = [(each["name"], " ".join(each["rights"]), each["caller"]) for each in known]
    emit({"tokens": known}, table(("name", "rights", "caller"), rows) if rows else "no tokens", as_json=as_json)


@token.command()
@click.argument("name")
@cluster_option
@_tokens_option
@json_option
def withdraw(*, name: str, cluster: ClusterLocation, file: Path | None, as_json: bool) -> None:
    """Permanently delete a token and its key, and close its streams."""
    _tokens(cluster, file).withdraw(name)
    emit({"withdrawn": name}, f"the token {name} is withdrawn", as_json=as_json)


def _documents(tokens: "Tokens") -> dict[str, dict[str, Any]]:
    return {each.name: {"name": each.name, "rights": each.rights, "caller": each.public_key.hex()} for each in tokens}
