"""The load generator's connections."""

from types import SimpleNamespace

from bftkit.bench.real import client
from bftkit.bench.real.client import SigningClient


def test_a_call_that_was_signed_ahead_is_sent_without_signing(monkeypatch):
    generator = SigningClient(SimpleNamespace(keys=[b""]), 128)
    generator.close()
    line = generator._lines[0] = generator.statuses[0] = SimpleNamespace(unsent=b"")
    calls = [(0, 6), (0, 7), (1, 1), (1, 2)]
    expected = b"".join(map(generator._framed, calls))
    generator.sign_ahead([5, 0], 4)
    monkeypatch.delattr(client, "transaction_of")
    for call in calls:
        generator.submit(call)
    assert line.unsent == expected
