"""`bftkit abci`: the repairs that operators know from Tendermint and CometBFT."""

from pathlib import Path

import click

from bftkit.cli.home.options import home_argument, one_home
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import emit, json_option
lazy from bftkit.cli.applications.abci import abci_home


@click.group(cls=CommandGroup)
def abci() -> None:
    """Roll back or reset the node of an ABCI application."""


@abci.command()
@home_argument
@json_option
def rollback(path: Path, as_json: bool) -> None:
    """Withdraw the results of a stopped node's last block, so that the block is executed again.

    Roll the application back to the same height or a lower one. The block and the node's votes stay.
    """
    state = abci_home(one_home(path)).roll_back()
    app_hash = (state.app_hash or b"").hex().upper()
    text = f"rolled back to height {state.height} with the app hash {app_hash or '(empty)'}"
    emit({"height": state.height, "app_hash": app_hash}, text, as_json=as_json)


@abci.command("unsafe-reset-all")
@home_argument
@json_option
def reset(path: Path, as_json: bool) -> None:
    """Delete a stopped node's blocks, results and votes.

    The key and the configuration stay, and so does genesis.toml unless config/genesis.json has changed. So does the
    watermark: under the same genesis, a validator votes again only where it cannot sign twice.
    """
    abci_home(home := one_home(path)).reset()
    emit({"deleted": str(home.data_dir)}, f"deleted the data in {home.data_dir}", as_json=as_json)
