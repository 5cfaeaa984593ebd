"""Collect a node's calls into signed transactions, and give each call its result.

One transaction is in flight at a time, and the calls that arrive meanwhile share the next one. Its number follows that
of the node's last final transaction. A node that has restarted may not know that number yet, or may have left a
transaction with its peers. If a block then has another transaction of this node whose number is at least as high, the
one in flight can never be executed, so its calls can safely be signed again.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain

import anyio

from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.node.transaction import (
    COMMAND_OVERHEAD_BYTES,
    MAX_COMMANDS,
    NONCE_BYTES,
    Transaction,
    command_room,
    sign,
)
from bftkit.chain import Genesis, Mempool
from bftkit.core.statement import PrivateKey
from bftkit.errors import NotReady, OutcomeUnknown, TransactionRejected

RETRY_S = 0.1
"""The pause after the mempool has dropped a transaction, or the key has failed, in seconds."""

REPORT_INTERVAL_S = 10
"""Minimum time between two warnings about the key."""

_logger = logging.getLogger("bftkit.application")


@dataclass(eq=False)
class _Call:
    command: bytes
    result: Result | None = None
    has_ended: anyio.Event = field(default_factory=anyio.Event)


@dataclass(frozen=True)
class _Flight:
    transaction: Transaction
    calls: dict[_Call, None]
    """The calls in the order of their commands. Those that have timed out stay, so that the results match."""
    has_ended: anyio.Event = field(default_factory=anyio.Event)


class Sender:
    """Sends the calls of one node while `run` is active. It holds one transaction, and one call for each caller.

    Args:
        key: The validator's key.
        genesis: The chain's genesis.
        last_number: Returns the number of this node's last transaction in its state.
    """

    def __init__(self, key: PrivateKey, genesis: Genesis, last_number: Callable[[], int]) -> None:
        self._key, self._genesis, self._last_number = key, genesis, last_number
        self._waiting: dict[_Call, None] = {}
        """The calls that are in no transaction, in the order of their arrival."""
        self._has_calls = anyio.Event()
        self._flight: _Flight | None = None
        self._is_closed = False

    async def order(self, command: bytes, timeout: float) -> Result:
        """Send a command, and return its result when this node has committed a block with it.

        Raises:
            OutcomeUnknown: The command has been sent, and then the timeout has expired or the node has stopped.
            NotReady: Likewise, but the command has not been sent.
        """
        call = _Call(command)
        try:
            if not self._is_closed:
                self._waiting[call] = None
                self._has_calls.set()
                with anyio.move_on_after(timeout):
                    await call.has_ended.wait()
        finally:
            call.has_ended.set()
            self._waiting.pop(call, None)
        if call.result is not None:
            return call.result
        reason = "the node has stopped" if self._is_closed else f"no block has ordered it within {timeout:g} s"
        if self._flight is not None and call in self._flight.calls:
            raise OutcomeUnknown(f"the command has no result: {reason}; it may still be executed, at most once")
        raise NotReady(f"the command was not executed: {reason}", is_final=self._is_closed)

    async def run(self, mempool: Mempool[Transaction]) -> None:
        """Send transactions until cancelled. While the key cannot sign, the calls wait."""
        next_report = anyio.current_time()
        while True:
            while not self._waiting:
                self._has_calls = anyio.Event()
                await self._has_calls.wait()
            flight = self._next_flight()
            try:
                data = sign(flight.transaction, self._key, self._genesis.hash)
            except Exception as error:
                if anyio.current_time() >= next_report:
                    next_report = anyio.current_time() + REPORT_INTERVAL_S
                    _logger.warning("%s: the key cannot sign the calls: %s", self._key.public_key.hex()[:8], error)
                await anyio.sleep(RETRY_S)
                continue
            for call in flight.calls:
                del self._waiting[call]
            self._flight = flight
            while not flight.has_ended.is_set():
                receipt = await mempool.submit(data)
                with suppress(TransactionRejected):  # another mempool may still have it, so only a block decides
                    await receipt.finalized()
                with anyio.move_on_after(RETRY_S):
                    await flight.has_ended.wait()

    def _next_flight(self) -> _Flight:
        calls: dict[_Call, None] = {}
        room = command_room(self._genesis)
        for call in self._waiting:
            room -= len(call.command) + COMMAND_OVERHEAD_BYTES
            if room < 0 or len(calls) == MAX_COMMANDS:
                break
            calls[call] = None
        commands = tuple(call.command for call in calls)
        transaction = Transaction(self._key.public_key, self._last_number() + 1, os.urandom(NONCE_BYTES), commands)
        return _Flight(transaction, calls)

    def on_final(self, transaction: Transaction, results: list[Result]) -> None:
        """Handle a transaction of this node's key in a committed block, and the results of its commands."""
        flight = self._flight
        if flight is None or transaction.number < flight.transaction.number:
            return
        if transaction == flight.transaction:
            for call, result in zip(flight.calls, results, strict=True):
                call.result = result
                call.has_ended.set()
        else:
            self._waiting = {call: None for call in chain(flight.calls, self._waiting) if not call.has_ended.is_set()}
        self._flight = None
        flight.has_ended.set()

    def close(self) -> None:
        """End all calls, and refuse further ones."""
        self._is_closed = True
        for call in chain(self._flight.calls if self._flight else (), self._waiting):
            call.has_ended.set()
