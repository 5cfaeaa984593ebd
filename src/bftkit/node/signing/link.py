"""A node's connection to its remote signer.

At each start, the node generates a temporary key, called the run key, which the signer certifies.
"""

import logging
from collections.abc import Callable

import anyio
import msgspec

from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.config.loader import NodeConfig
from bftkit.host.log_lines import log_event
from bftkit.node.signing.channel import (
    MAX_KEYS,
    TIMEOUT_S,
    ChannelLost,
    SignerChannel,
    SignerGreeting,
    SignerHello,
    dial_signer,
    signer_tls,
)
from bftkit.protocol.wire.auth import SigningKey, verify
from bftkit.protocol.wire.run_key import RunKey
from bftkit.replication.member.effects import SignerConnection
from bftkit.replication.signer.messages import SignAnswer, SignRequest

RECONNECT_S = 0.25

_OnResult = Callable[[SignAnswer | SignerConnection], None]
_ANSWERS = msgspec.msgpack.Decoder(SignAnswer | SignerGreeting)
_LOGGER = logging.getLogger("bftkit.node")


class _PendingKey:
    """A placeholder for a member key during startup.

    The placeholder can sign once the remote signer has certified the node's temporary key.
    """

    def __init__(self, public_key: bytes, certified: dict[bytes, RunKey]) -> None:
        self.public_key = public_key
        self._certified = certified

    def sign(self, statement: bytes, /) -> bytes:
        if self.public_key not in self._certified:
            raise NotReady(f"cannot sign: the signer does not hold the key {self.public_key.hex()}")
        return self._certified[self.public_key].sign(statement)


class SignerLink:
    """Provides access to a member's keys through a remote signer.

    An instance is used until the node stops. Call `certify` before `run`. Requests are not queued, because the
    member has at most one outstanding request and handles retries itself.
    """

    def __init__(self, config: NodeConfig) -> None:
        """Generate the node's temporary key without connecting to the signer.

        Raises:
            ConfigurationError: The TLS files are unusable.
        """
        signer_tls(config.signer)
        self.awaited: str = "it waits for its signer"
        """The reason why the node's temporary key is still uncertified, or an empty string after certification."""
        self._signer, self._run_key = config.signer, SigningKey.generate()
        self._hello = SignerHello(config.node.name, self._run_key.public_key)
        self._certified: dict[bytes, RunKey] = {}
        self.first: PrivateKey = _PendingKey(bytes.fromhex(config.signer.public_key), self._certified)
        """The temporary key that signs on behalf of the member's original key."""
        self._needed = self.first.public_key
        self._request: SignRequest | None = None
        self._has_request: anyio.Event | None = None

    def later(self) -> list[PrivateKey]:
        """Return a certified temporary key for each of the member's rotated keys, oldest first."""
        return [key for key in self._certified.values() if key.public_key != self.first.public_key]

    def find(self, public_key: bytes) -> PrivateKey | None:
        """Return the temporary key that signs on behalf of `public_key`.

        The result is None if the signer is known not to hold that member key.
        """
        return self._certified.get(public_key) if self._certified else _PendingKey(public_key, self._certified)

    async def certify(self, public_key: bytes) -> None:
        """Wait indefinitely until the signer certifies the node's temporary key with the given member key."""
        self._needed = public_key
        while self.awaited:
            await self._connect(None)

    async def run(self, on_result: _OnResult) -> None:
        """Send signing requests to the signer and pass the answers to `on_result`, until cancelled."""
        while True:
            await self._connect(on_result)

    def send(self, request: SignRequest) -> None:
        """Send a signing request as soon as possible, replacing any unsent request."""
        self._request = request
        if self._has_request is not None:
            self._has_request.set()

    async def _connect(self, on_result: _OnResult | None) -> None:
        try:
            async with dial_signer(self._signer, self._hello) as (channel, greeting):
                self._take(greeting)
                if on_result is not None:
                    on_result(SignerConnection())
                    while True:
                        on_result(await self._exchange(channel))
                self.awaited = ""
        except (ChannelLost, ConfigurationError) as error:
            problem = f"{self._signer.address}: {error}"
            if on_result is not None:
                on_result(SignerConnection(problem))
            elif (text := f"it waits for its signer at {problem}") != self.awaited:
                self.awaited = text
                log_event(_LOGGER, logging.WARNING, self._hello.member, "waits_for_signer", text)
            await anyio.sleep(RECONNECT_S)

    async def _exchange(self, channel: SignerChannel) -> SignAnswer:
        while (request := self._request) is None:
            self._has_request = anyio.Event()
            await self._has_request.wait()
        with anyio.fail_after(TIMEOUT_S):
            await channel.send(request)
            answer: SignAnswer | SignerGreeting = await channel.receive(_ANSWERS)
            while isinstance(answer, SignerGreeting):
                self._take(answer)
                answer = await channel.receive(_ANSWERS)
        if self._request == request:  # even if the member has repeated it meanwhile
            self._request = None
        return answer

    def _take(self, greeting: SignerGreeting) -> None:
        if len(self._certified.keys() | {each.member_key for each in greeting.certificates}) > MAX_KEYS:
            raise ChannelLost(f"too many keys: the signer has presented more than {MAX_KEYS:,}")
        if not all(each.run_key == self._hello.run_key and each.is_valid(verify) for each in greeting.certificates):
            raise ChannelLost("the signer sent an invalid certificate")
        if self.awaited and all(each.member_key != self._needed for each in greeting.certificates):
            raise ChannelLost(f"missing or unusable key on the signer: {self._needed.hex()}")
        for each in greeting.certificates:
            # The first certificate stays: with a higher number, an old run would displace a newer one.
            self._certified.setdefault(each.member_key, RunKey(self._run_key, each))
