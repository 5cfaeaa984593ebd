"""The calls that precede a decision, `PrepareProposal` and `ProcessProposal`, and the order that they must keep.

An application with optimistic execution, such as the Cosmos SDK, begins to execute a block when it accepts it. Any
further call *interrupts* that execution: `ProcessProposal` discards its writes, and `PrepareProposal` cancels it. The
application still remembers the block's hash, so `FinalizeBlock` for that block returns the old results without the
writes. In CometBFT, a block is decided in a round that proposes it, so that block is normally the last one judged.
A validator here judges a block once, and may judge rivals or prepare a block of its own before the first is decided:

    ProcessProposal(A) accepts, ProcessProposal(B) refuses, A is decided

So after an interruption, the decided block gets a last round, `ProcessProposal(A)`, before `FinalizeBlock(A)`.

The application may outlive its node, so an interruption is stored before the call that causes it. A last round after
every start would not do: an application that has already answered `FinalizeBlock` would execute the block twice.
"""

import logging
from collections.abc import Mapping
from typing import Any

import anyio

from bftkit import ApplicationError
from bftkit.apps.abci import messages
from bftkit.apps.abci.client import Connection
from bftkit.apps.abci.messages import Message, Request
from bftkit.apps.abci.store import Database

RETRY_S = 5.0
"""Time between two calls for a decided block that the application has accepted and now refuses."""

_logger = logging.getLogger("bftkit.abci")


class Rounds:
    """Makes every call of `PrepareProposal` and `ProcessProposal`. Each method may be cancelled."""

    def __init__(self, connection: Connection, store: Database) -> None:
        self._connection = connection
        self._store = store
        self._may_be_executing = True
        """Whether the application may have accepted a block for the next height, perhaps before this node started."""
        interrupted_height, accepted = store.interruption()
        self._accepted = accepted
        """The hash of the block that the application has accepted last, if this node knows it."""
        self._interrupted_height = interrupted_height
        """The height at which a call may have followed the last acceptance, or 0."""

    async def prepare(self, request: Mapping[str, Any]) -> list[bytes]:
        """Call `PrepareProposal` with these fields, and return its transactions."""
        await self._interrupt(request["height"])
        response = await self._connection.call("prepare_proposal", **request)
        return list(response.txs)

    async def process(self, request: Mapping[str, Any]) -> bool:
        """Call `ProcessProposal` with these fields, and return whether the application accepts the block.

        Raises:
            ApplicationError: The application has given no verdict.
        """
        await self._interrupt(request["height"])
        self._may_be_executing = True
        response: Message = await self._connection.call("process_proposal", **request)
        if response.status == messages.REJECT_PROPOSAL:
            return False
        if response.status != messages.ACCEPT:
            raise ApplicationError(f"ProcessProposal has returned the unknown status {response.status}")
        self._accepted = request["hash"]
        await self._end_interruption()
        return True

    async def conclude(self, request: Mapping[str, Any]) -> None:
        """Make the application ready for `FinalizeBlock`, given `ProcessProposal`'s fields for the decided block."""
        if self._interrupted_height == request["height"]:
            if self._accepted == request["hash"]:
                await self._insist(request)
            elif not await self._accepts(request):
                _logger.warning("ProcessProposal refuses block %d, which is final and is executed", request["height"])
            await self._end_interruption()
        self._may_be_executing = False
        self._accepted = None

    async def _accepts(self, request: Mapping[str, Any]) -> bool:
        """Call `ProcessProposal`. An exception counts as a refusal, because a final block must be executed."""
        [response] = await self._connection.exchange([Request(process_proposal=request)])
        return bool(response.process_proposal.status == messages.ACCEPT)

    async def _insist(self, request: Mapping[str, Any]) -> None:
        """Ask until the application accepts a block again, or ends. Nothing else makes it forget the old results.

        Exiting would not be enough, because a supervisor may restart the node alone.
        """
        try:
            while not await self._accepts(request):
                _logger.error(
                    "ProcessProposal has accepted block %d and now refuses it, so an optimistic execution would lose "
                    "its writes; stop the application while this node is running, and then start both again",
                    request["height"],
                )
                await anyio.sleep(RETRY_S)
        finally:
            if self._connection.has_failed:
                with anyio.CancelScope(shield=True):
                    await self._end_interruption()

    async def _interrupt(self, height: int) -> None:
        if self._may_be_executing and self._interrupted_height != height:
            await self._store.run(Database.set_interruption, height, self._accepted)
            self._interrupted_height = height

    async def _end_interruption(self) -> None:
        if self._interrupted_height:
            self._interrupted_height = 0
            await self._store.run(Database.set_interruption, 0, None)
