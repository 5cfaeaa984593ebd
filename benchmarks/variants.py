"""Variants of a node for measurements. They are not in the wheel, so no real node can select them.

A variant is a function that a home names as its `class`. It changes the node's process, and returns a `Dict`.
`patch.object` fails if the changed name no longer exists, so a variant cannot silently become the baseline.
"""

import asyncio  # noqa: TID251 - a timer of the loop itself costs the node least
import os
import ssl
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache, wraps
from unittest.mock import patch

from bftkit import signatures
from bftkit.apps.replicated.batteries import Dict
from bftkit.apps.replicated.node import application, sender
from bftkit.ops import Home

TICK_S = 0.001
SHORTEST_PAUSE_S = 0.005
_BLANK = b"unsigned" * 8
_SWITCH = b"the rest is not encrypted"


def use(name: str, homes: list[Home]) -> None:
    """Make some homes run a variant."""
    for home in homes:
        home.edit(application=home.application() | {"class": f"{__name__}:{name}"})


def _variant(change: Callable[[], None]) -> Callable[[], Dict]:
    once = cache(change)

    @wraps(change)
    def make() -> Dict:
        once()
        return Dict()

    return make


def _replace(owner: object, name: str, substitute: object) -> None:
    patch.object(owner, name, substitute).start()


@_variant
def no_shared_signature() -> None:
    """Each call is a signed transaction of its own."""
    _replace(sender, "MAX_CALLS", 1)


@_variant
def no_batching() -> None:
    """Each block has one call."""
    no_shared_signature()
    chain, propose = application.ClassApplication, application.ClassApplication.propose
    _replace(chain, "propose", lambda self, given: propose(self, replace(given, transactions=given.transactions[:1])))


@_variant
def no_fsync() -> None:
    """No write waits for the disk, except in SQLite's checkpoints. This works only on Linux."""
    for name in ("fsync", "fdatasync"):
        _replace(os, name, lambda descriptor: None)


@_variant
def no_signatures() -> None:
    """Nothing is signed or verified."""
    verify = signatures._crypto_sign_open  # noqa: SLF001 - the check of the test vectors still needs it
    _replace(signatures.SigningKey, "sign", lambda key, message: _BLANK)
    _replace(signatures, "_crypto_sign_open", lambda *given: 0 if given[2].startswith(_BLANK) else verify(*given))


@_variant
def no_signature_cache() -> None:
    """A vote is verified each time that it arrives."""
    _replace(signatures.SignatureVerifier, "_is_cached", lambda verifier, claim: False)


class _Unencrypted:
    """An `SSLObject` that makes the handshake, and sends one record to announce that plain bytes follow."""

    def __init__(self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._tls, self._incoming, self._outgoing = tls, incoming, outgoing
        self._has_sent = self._has_received = False

    def __getattr__(self, name: str) -> object:
        return getattr(self._tls, name)

    def write(self, data: bytes) -> None:
        if not self._has_sent:
            self._has_sent = bool(self._tls.write(_SWITCH))
        self._outgoing.write(data)

    def read(self, size: int) -> bytes:
        self._has_received = self._has_received or self._tls.read(size) == _SWITCH
        if not self._incoming.pending:
            raise ssl.SSLWantReadError
        return self._incoming.read()


@_variant
def no_tls() -> None:
    """The links between the nodes are not encrypted."""
    wrap = ssl.SSLContext.wrap_bio
    _replace(ssl.SSLContext, "wrap_bio", lambda self, *bios, **more: _Unencrypted(wrap(self, *bios, **more), *bios))


@_variant
def timed_loop() -> None:
    """A timer prints each long interval between two of its ticks: its end, its length, and the thread's CPU time."""
    loop = asyncio.get_running_loop()

    def tick(last: float, last_cpu: float) -> None:
        now, cpu = time.monotonic(), time.thread_time()
        if now - last >= SHORTEST_PAUSE_S:
            print("pause", now, now - last, cpu - last_cpu, flush=True)
        loop.call_later(TICK_S, tick, now, cpu)

    tick(time.monotonic(), time.thread_time())
