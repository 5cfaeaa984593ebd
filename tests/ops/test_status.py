"""Reading the status and the events of a node."""

import socket
import threading
from contextlib import suppress
from functools import partial

import anyio
import pytest

from bftkit.errors import ConfigurationError, NotReady
from bftkit.ops import fetch_events, fetch_status
from tests.chain.test_validator import KEY, Notary, alone
from tests.ops.networks import FACTORY, new_testnet


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_node_is_read_by_its_url_but_is_not_taken_for_the_node_of_another_home(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.chain.monitoring.reporter.SCRAPE_TIMEOUT_S", 60)
    [home] = new_testnet(tmp_path, *FACTORY, validators=1)
    async with alone(Notary(), monitor="127.0.0.1:0") as validator:
        address = validator.monitor_address
        for url in (address, f"http://{address}/", f"http://{address}/status"):
            assert (await anyio.to_thread.run_sync(partial(fetch_status, url, timeout=60))).key == KEY.public_key.hex()
        assert (await anyio.to_thread.run_sync(partial(fetch_events, address, 1, timeout=60)))[0].kind == "epoch"
        home.edit(monitor=address)
        with pytest.raises(NotReady, match="another node"):
            await anyio.to_thread.run_sync(partial(fetch_status, home, timeout=60))
    home.edit(monitor=None)
    with pytest.raises(ConfigurationError, match="no status port"):
        fetch_status(home)


@pytest.mark.parametrize("url", ["", "file:///etc/passwd", "http://a:b", "http://[", "a b:1"])
def test_an_invalid_url_is_refused(url):
    with pytest.raises(ConfigurationError, match="not the URL"):
        fetch_status(url)


def test_an_endless_response_ends_with_the_timeout():
    def trickle():
        with listener.accept()[0] as client, suppress(OSError):
            client.sendall(b"HTTP/1.1 200 OK\r\nA: ")
            while not has_ended.wait(0.01):
                client.sendall(b"a")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        has_ended = threading.Event()
        (thread := threading.Thread(target=trickle)).start()
        with pytest.raises(NotReady):
            fetch_status(f"127.0.0.1:{listener.getsockname()[1]}", timeout=0.2)
        has_ended.set()
        thread.join()
