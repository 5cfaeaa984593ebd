"""Delays between attempts to connect to a lost or unreachable peer."""

from types import SimpleNamespace

import anyio
import pytest

from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.host.network.authenticator import NotDialled
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.dialer import RedialDelays, dial, keep_connected

pytestmark = pytest.mark.anyio

DELAYS = RedialDelays(first_ms=50, longest_ms=1_000)
DIALS = 8


class ManualClock:
    now = 0

    def now_ms(self):
        return self.now


async def delays_after(lasts_ms, monkeypatch, error=None):
    """Return the delays in ms between dials, where each connection lasts so long, or fails with an error."""
    clock, delays, enough, errors = ManualClock(), [], anyio.Event(), []

    async def sleep(seconds):
        delays.append(1_000 * seconds)
        if len(delays) == DIALS:
            enough.set()
            await anyio.sleep_forever()

    async def connect():
        if error is not None:
            raise error

    async def serve(connection):
        clock.now += lasts_ms

    async def run():
        await keep_connected(connect, serve, errors.append, clock, DELAYS)

    monkeypatch.setattr(anyio, "sleep", sleep)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        await enough.wait()
        tasks.cancel_scope.cancel()
    assert errors == [error] * (0 if error is None else DIALS)
    return delays


@pytest.mark.parametrize("error", [None, HandshakeRefused("overloaded"), OSError("unreachable")])
async def test_delays_grow_while_attempts_fail_or_connections_end_at_once(error, monkeypatch):
    delays = await delays_after(10, monkeypatch, error)
    for step, delay in enumerate(delays):
        longest = min(DELAYS.first_ms * 2**step, DELAYS.longest_ms)
        assert longest / 2 <= delay <= longest
    assert len(set(delays[-3:])) == 3, "peers must not dial at the same moment"


async def test_a_connection_that_lasted_resets_the_delay(monkeypatch):
    assert max(await delays_after(DELAYS.longest_ms, monkeypatch)) <= DELAYS.first_ms


async def test_the_loop_ends_if_the_failure_handler_raises():
    async def connect():
        raise ConfigurationError("no key")

    def on_failure(error):
        raise error

    with pytest.raises(ConfigurationError):
        await keep_connected(connect, None, on_failure, ManualClock(), DELAYS)


async def test_a_closed_port_is_reported_as_refused(free_tcp_port):
    with pytest.raises(NotDialled, match=r"cannot connect: connection refused$"):
        await dial(SimpleNamespace(tuning=NetworkTuning()), f"127.0.0.1:{free_tcp_port}", None)


async def test_a_name_that_the_event_loop_does_not_resolve_any_more_is_unreachable(monkeypatch):
    """After the end of the main thread, asyncio does nothing in its pool, while other threads may go on."""

    async def connect_tcp(host, port):
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    monkeypatch.setattr(anyio, "connect_tcp", connect_tcp)
    with pytest.raises(NotDialled, match="cannot connect: cannot schedule"):
        await dial(SimpleNamespace(tuning=NetworkTuning()), "localhost:7000", None)
