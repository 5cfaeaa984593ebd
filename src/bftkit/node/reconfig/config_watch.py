"""Watch the genesis file and propose a hot swap when its engine is edited.

Editing the file has no direct effect, because the group must agree on the change.
"""

import logging
import tomllib
from collections.abc import Awaitable, Callable
from functools import lru_cache
from pathlib import Path

import anyio
import anyio.to_thread
import msgspec

from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.protocol.reconfig.proposal import EngineProposal

POLL_S = 0.5
"""Polling interval for the genesis file, in seconds."""

_LOGGER = logging.getLogger("bftkit.node.reconfig")


def read_requested(path: Path) -> EngineProposal | None:
    """Return the engine and options specified in a genesis file, or None if the file is invalid.

    An invalid file is not an error, because an editor may still be writing the file.
    """
    try:
        return _parse(path.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError):
        return None


@lru_cache(maxsize=8)  # the file is read twice a second and hardly ever edited
def _parse(text: str) -> EngineProposal | None:
    try:
        content = tomllib.loads(text)
        requested = {"engine": content["cluster"]["engine"], "options": content.get("engine_options", {})}
        return msgspec.convert({**requested, "why": "the genesis file requests it"}, EngineProposal)
    except (ValueError, KeyError, TypeError):
        return None


class RequestedEngines:
    """Detects edits to the engine in a genesis file.

    The file's initial content is not treated as a request, because that content may predate the running engine.
    `warn` is called once if the file stays invalid.
    """

    def __init__(self, path: Path, warn: Callable[[str], None] = _LOGGER.warning) -> None:
        self._path = path
        self._warn = warn
        self._invalid_reads = 0
        self.initial: EngineProposal | None = read_requested(path)
        """The engine settings that the file had when watching began."""
        self._seen = self.initial

    def newest(self) -> EngineProposal | None:
        """Return the engine settings if they have been edited since the last call, and None otherwise."""
        requested = read_requested(self._path)
        self._invalid_reads = self._invalid_reads + 1 if requested is None else 0
        if self._invalid_reads == 2:  # a single read may coincide with a write
            self._warn(f"cannot read the engine from {self._path}; run `bftkit config check` to find the error")
        if requested is None or requested == self._seen:
            return None
        self._seen = requested
        return requested


async def watch_genesis_file(path: Path, propose: Callable[[EngineProposal], Awaitable[bool]]) -> None:
    """Call `propose` whenever the engine in the genesis file is edited, until cancelled.

    If `propose` returns False, the call is retried with the latest edit.
    """
    edits = await anyio.to_thread.run_sync(RequestedEngines, path)
    requested: EngineProposal | None = None
    while True:
        await anyio.sleep(to_next_tick_s(POLL_S))
        requested = await anyio.to_thread.run_sync(edits.newest) or requested
        if requested is not None and await propose(requested):
            requested = None
