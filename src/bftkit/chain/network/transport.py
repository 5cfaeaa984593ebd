"""The interface between a validator and the network."""

from collections.abc import Iterable
from typing import Protocol


class Transport(Protocol):
    """Carries messages between nodes that are identified by their public keys.

    The transport must authenticate each peer's key, and must connect all validators with each other. It may lose,
    repeat or reorder messages. A message has at most 2 MiB.

    Two further methods are optional. The validator calls `set_validators(powers)` at the start and after each change,
    with a mapping from the public keys of the current, coming and expected validators to their current power. It calls
    `try_send(peer, data)` before `send`, to save a task for each message. That method neither waits nor raises, and
    returns False if `send` is needed.

    `bftkit.testing.check_transport` tests a transport.
    """

    def peers(self) -> Iterable[bytes]:
        """List the connected peers. A leader that is not among them is replaced without waiting for its timeout.

        Returns:
            Their public keys, the most trusted first. A full node with many peers prefers those for its transactions.
        """
        ...

    async def send(self, peer: bytes, data: bytes, /) -> None:
        """Send one message, or drop it if the peer is not connected.

        The method may wait for a slow peer, which delays no other peer. An exception is logged, and counts as a lost
        message.

        Args:
            peer: The receiver's public key.
            data: The message.
        """
        ...

    async def receive(self) -> tuple[bytes, bytes]:
        """Wait for the next message from any peer.

        The loss of a connection must not raise. An exception stops the validator, and is raised from it unchanged.

        Returns:
            The sender's authenticated public key, and the message.
        """
        ...
