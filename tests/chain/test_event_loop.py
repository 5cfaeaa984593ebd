"""A validator finds out which event loop it runs in."""

import sys
from types import ModuleType

from bftkit.chain.event_loop import is_trio


def test_another_thread_may_be_importing_trio(monkeypatch):
    """The first request of httpx imports trio, if that is installed."""
    monkeypatch.setitem(sys.modules, "trio", ModuleType("trio"))
    assert not is_trio()
