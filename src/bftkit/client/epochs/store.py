"""Persist verified epochs in the client's directory, so that a restarted client does not trust an older epoch."""

import logging
from collections.abc import Sequence
from pathlib import Path

import anyio

from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import ChainFile, advance_chain
from bftkit.host.network.addresses.book import AddressBook
from bftkit.protocol.reconfig.change import keys_of
from bftkit.protocol.reconfig.epoch_chain import EpochTransition

SAVE_DELAY_S = 0.25
"""Delay before saving a new epoch, which lets calls resume and the addresses of new members arrive."""

_log = logging.getLogger("bftkit")


class EpochStore:
    """Appends verified epochs to a `chain.json` file, which several processes may share."""

    def __init__(self, path: Path, first: Genesis, links: Sequence[EpochTransition], book: AddressBook | None) -> None:
        """Create a store for the chain file at `path`.

        The client appends each verified transition to `links`, and the store saves it from there.
        """
        self._path = path
        self._first = first
        self._links = links
        self._book = book
        self._stored = len(links)
        self._changed = anyio.Event()

    def on_epoch(self) -> None:
        """Schedule a save of the new epoch transitions."""
        self._changed.set()

    async def run(self) -> None:
        """Save each new epoch until cancelled, and save once more on exit."""
        try:
            while True:
                await self._changed.wait()
                await anyio.sleep(SAVE_DELAY_S)
                self._changed = anyio.Event()
                await self.save()
        finally:
            await self.save()

    async def save(self) -> None:
        """Write any unsaved epoch transitions.

        A failure is only logged, since the client still has them in memory.
        """
        links = tuple(self._links)
        if len(links) == self._stored:
            return
        self._stored, config = len(links), links[-1].config
        addresses = {} if self._book is None else self._book.newest(keys_of(config.members + config.learners))
        try:
            with anyio.CancelScope(shield=True):
                chain = ChainFile(self._first, links, addresses=addresses)
                await anyio.to_thread.run_sync(advance_chain, self._path, chain)
        except ConfigurationError as error:
            _log.warning(
                "could not save epoch %d, so the next run of this client will start from an earlier trust anchor: %s",
                config.epoch,
                error,
            )
