"""`bftkit web`: serve the live page."""

import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NoReturn
lazy import webbrowser

import click

from bftkit.cli.help import Command
from bftkit.cli.home.status import find_nodes
from bftkit.cli.options import emit, json_option
from bftkit.cli.signals import until_signal
from bftkit.platform import has_display
lazy from bftkit.ops.addresses import Address
lazy from bftkit.ops.page.server import serve_page


@click.command(cls=Command)
@click.argument("places", metavar="[PATH|URL]...", nargs=-1)
@click.option(
    "--listen",
    default="127.0.0.1:26600",
    show_default=True,
    metavar="HOST:PORT",
    help="Where to serve the page, which has no authentication.",
)
@json_option
def web(places: tuple[str, ...], listen: str, as_json: bool) -> None:
    """Show nodes in a browser until Ctrl-C: their health, the block rate, lies and hot swaps.

    PATH is a home or a directory of homes, by default the current one. URL is a node's monitor port, such as
    http://127.0.0.1:26659. The page only reads, and the nodes may be down.
    """
    address, places = Address.parse(listen), places or (os.environ.get("BFTKIT_HOME") or ".",)
    with until_signal(), live_page(places, address.host.strip("[]"), address.port) as url:
        emit({"url": url}, f"live page: {url}\nstop with Ctrl-C", as_json=as_json)
        sleep_forever()


@contextmanager
def live_page(places: Sequence[str], host: str = "127.0.0.1", port: int = 0) -> Iterator[str]:
    """Serve the page for some homes or URLs and yield its URL. For a person at a desktop, also open a browser."""
    with serve_page(*find_nodes(places), host, port) as url:
        # Without a display, a text browser would take over the terminal.
        if has_display() and sys.stdout.isatty():
            threading.Thread(target=webbrowser.open, args=(url,), name="browser", daemon=True).start()
        yield url


def sleep_forever() -> NoReturn:
    """Wait for a signal."""
    while True:
        time.sleep(3_600)
