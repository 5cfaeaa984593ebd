"""A pool of clients that sign commands on behalf of tokens, one client per recently active token."""

from collections import OrderedDict

import anyio

from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.client.memory import ITEM_BYTES
from bftkit.client.receipt import Receipt
from bftkit.errors import NotReady, Overloaded
from bftkit.protocol.wire.auth import SigningKey
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Token
from bftkit.web.users import User

PENDING_BYTES = 8 << 20
"""Maximum total size of one token's pending commands, including commands that timed out."""


class _Slot:
    """A pool entry that holds the client for one token."""

    def __init__(self) -> None:
        self.client: Client | None = None
        self.opening = anyio.Lock(fast_acquire=True)
        self.calls = 0

    async def close(self) -> None:
        client, self.client = self.client, None
        if client is not None:
            await client.close()


class TokenClients:
    """An LRU pool of per-token clients, opened on demand.

    All clients present the gateway's certificate, so their sessions and load count against its quota.
    """

    def __init__(self, client: Client, settings: GatewaySettings) -> None:
        self._client = client
        self._settings = settings
        self._slots: OrderedDict[bytes, _Slot] = OrderedDict()
        self._anonymous_seed, self._anonymous = SigningKey.generate().seed(), _Slot()
        """The key and the client for all requests without a token, which never displace a token's client."""
        self._is_closed = False

    async def submit(self, user: User, token: Token | None, command: bytes) -> Receipt:
        """Submit a command signed with the token's key, or relay a transaction that came without a token.

        This method raises the same errors as `Client.submit`.
        """
        if token is None:
            seed, slot, evicted = self._anonymous_seed, self._anonymous, None
        else:
            evicted = None if token.seed in self._slots else self._make_room()
            seed, slot = token.seed, self._slots.setdefault(token.seed, _Slot())
            self._slots.move_to_end(seed)
        slot.calls += 1
        try:
            if evicted is not None:
                await evicted.close()
            client = await self._opened(slot, seed)
            try:
                return await client.submit(command, timeout=self._settings.timeout_s)
            except Overloaded:  # the members' own overload is not the user's doing
                if ClientInternals(client).pending_bytes + len(command) + ITEM_BYTES > PENDING_BYTES:
                    user.report("pending_commands")
                raise
            except NotReady:
                # The client is closed or temporarily refused. Discard it so that the next call opens a new one.
                if slot.calls == 1:
                    await slot.close()
                raise
        finally:
            slot.calls -= 1

    def _make_room(self) -> _Slot | None:
        """Evict and return an idle slot if the pool is full.

        Raises:
            Overloaded: The pool is full and no slot is idle.
        """
        if len(self._slots) < self._settings.clients:
            return None
        idle = next((seed for seed, slot in self._slots.items() if not slot.calls), None)
        if idle is None:
            raise Overloaded(f"client pool exhausted: {len(self._slots)} tokens have commands in flight; retry later")
        return self._slots.pop(idle)

    async def _opened(self, slot: _Slot, seed: bytes) -> Client:
        timeout_s = self._settings.timeout_s
        # The extra second lets the first caller get the client's more specific error. Queued callers time out here.
        with anyio.move_on_after(timeout_s + 1):
            async with slot.opening:
                if slot.client is None and not self._is_closed:
                    options = {"sessions": 1, "max_pending_bytes": PENDING_BYTES, "open_timeout_s": timeout_s}
                    slot.client = await self._client.with_key(SigningKey(seed), **options)
                if slot.client is None or self._is_closed:
                    await slot.close()
                    raise NotReady("the gateway is closed")
                return slot.client
        raise NotReady(f"timed out after {timeout_s:g} s connecting to the cluster")

    async def close(self) -> None:
        """Close all clients, and refuse new commands."""
        self._is_closed = True
        async with anyio.create_task_group() as tasks:
            for slot in (self._anonymous, *self._slots.values()):
                tasks.start_soon(slot.close)
