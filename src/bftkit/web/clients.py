"""The clients that sign the commands of tokens: one for each token that has lately sent a command."""

from collections import OrderedDict

import anyio

from bftkit.client.client import Client
from bftkit.client.receipt import Receipt
from bftkit.errors import NotReady, Overloaded
from bftkit.protocol.wire.auth import SigningKey
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Token

PENDING_BYTES = 8 << 20
"""Most bytes of commands of one token without an outcome, those that have timed out included."""


class _Slot:
    """The client of one token."""

    def __init__(self) -> None:
        self.client: Client | None = None
        self.opening = anyio.Lock(fast_acquire=True)
        self.calls = 0

    async def close(self) -> None:
        client, self.client = self.client, None
        if client is not None:
            await client.close()


class TokenClients:
    """Opens clients on demand, and closes the least recently used one for a new one.

    All show the gateway's certificate, so their sessions and their load count in its share.
    """

    def __init__(self, client: Client, settings: GatewaySettings) -> None:
        self._client = client
        self._settings = settings
        self._slots: OrderedDict[bytes, _Slot] = OrderedDict()
        self._is_closed = False

    async def submit(self, token: Token, command: bytes) -> Receipt:
        """Submit a command with the key of a token; raises as `Client.submit`."""
        evicted = None if token.seed in self._slots else self._make_room()
        slot = self._slots.setdefault(token.seed, _Slot())
        self._slots.move_to_end(token.seed)
        slot.calls += 1
        try:
            if evicted is not None:
                await evicted.close()
            client = await self._opened(slot, token)
            try:
                return await client.submit(command, timeout=self._settings.timeout_s)
            except NotReady:
                # It has ended, and the next call gets a new one. Or the group refuses it for now.
                if slot.calls == 1:
                    await slot.close()
                raise
        finally:
            slot.calls -= 1

    def _make_room(self) -> _Slot | None:
        """Remove a slot if all are taken, and return it; raise Overloaded if all are in use."""
        if len(self._slots) < self._settings.clients:
            return None
        idle = next((seed for seed, slot in self._slots.items() if not slot.calls), None)
        if idle is None:
            raise Overloaded(f"the gateway has commands of {len(self._slots)} tokens under way")
        return self._slots.pop(idle)

    async def _opened(self, slot: _Slot, token: Token) -> Client:
        timeout_s = self._settings.timeout_s
        # The first caller learns the members' reasons from its client; the callers behind it wait no longer.
        with anyio.move_on_after(timeout_s + 1):
            async with slot.opening:
                if slot.client is None and not self._is_closed:
                    options = {"sessions": 1, "max_pending_bytes": PENDING_BYTES, "open_timeout_s": timeout_s}
                    slot.client = await self._client.with_key(SigningKey(token.seed), **options)
                if slot.client is None or self._is_closed:
                    await slot.close()
                    raise NotReady("the gateway is closed")
                return slot.client
        raise NotReady(f"the cluster was not reached within {timeout_s:g} s")

    async def close(self) -> None:
        """Close all clients, and refuse further commands."""
        self._is_closed = True
        async with anyio.create_task_group() as tasks:
            for slot in self._slots.values():
                tasks.start_soon(slot.close)
