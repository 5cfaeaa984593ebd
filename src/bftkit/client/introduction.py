"""Discover a cluster's current members and their addresses from a single seed address.

The client need not know the seed replica, and does not trust it. It accepts an epoch only if the signature chain leads
back to its own genesis, and an address only if the member in question has signed it.
"""

import random
from collections.abc import Sequence
from functools import partial

import anyio

from bftkit.client.admin_messages import (
    ADMIN_REQUESTS,
    EPOCH_HISTORIES,
    NOTIFICATION,
    AdminRequest,
    AdminResponse,
    GetEpochs,
)
from bftkit.client.connector import ClientSink
from bftkit.errors import HandshakeRefused, NotReady, WireError
from bftkit.host.config.addresses import next_port
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.claim import NO_ROOM
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.dialer import RedialDelays, dial
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import FrameType, frame_header
from bftkit.protocol.wire.handshake import OTHER_ROLE

NO_INDEX = -1
"""Placeholder member index for the seed replica."""
HISTORY_S = 3.0
"""Seconds to wait for the seed replica's epoch history before continuing with the known epochs."""

_responses: Codec[AdminResponse] = Codec(AdminResponse)


async def introduce(
    endpoint: Authenticator, addresses: Sequence[str], book: AddressBook, epoch: int, sink: ClientSink
) -> None:
    """Fetch the epochs after `epoch` and the members' addresses from a seed replica.

    The epochs are passed to `sink`, and the addresses are added to `book`. All `addresses` belong to the seed replica,
    with the user-supplied address last.

    Raises:
        NotReady: No replica of this cluster answers at `addresses`. Stored addresses are not tried, because they could
            lead to a cluster that the user did not intend.
    """
    try:
        connection = await connect_to_first(endpoint, addresses)
        # The address that a member announces may be out of reach from here, as behind a forwarded port.
        book.peers[connection.peer.name] = connection.address
        failure = await _listen(connection, book, epoch, sink)
    except HandshakeRefused as error:
        failure = error
    if failure is not None:
        raise NotReady(f"{addresses[-1]}: {failure}") from failure


async def connect_to_first(endpoint: Authenticator, addresses: Sequence[str]) -> FramedConnection:
    """Connect to the first address that works.

    If all addresses fail, the last error is raised.
    """
    address, *others = addresses
    try:
        return await _dial_with_retry(endpoint, address)
    except HandshakeRefused as error:
        if others:
            return await connect_to_first(endpoint, others)
        if error.key != OTHER_ROLE:
            raise
    try:
        # This was the peer port. By default, the client port is one higher.
        return await _dial_with_retry(endpoint, next_port(address))
    except HandshakeRefused as error:
        raise HandshakeRefused("clients cannot connect to the peer port; use the member's `client_address`") from error


async def _dial_with_retry(endpoint: Authenticator, address: str) -> FramedConnection:
    """Dial an address, retrying while the replica has no capacity for another handshake."""
    while True:
        try:
            return await dial(endpoint, address, None)
        except HandshakeRefused as error:
            if error.key != NO_ROOM:
                raise
        await anyio.sleep(random.uniform(0, RedialDelays().longest_ms / 1_000))


async def _listen(connection: FramedConnection, book: AddressBook, epoch: int, sink: ClientSink) -> WireError | None:
    """Fetch the replica's epochs and address records, then close the connection.

    Return the error, if any.
    """
    failure = None
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run, None, partial(book.offer, connection.peer.name))
        try:
            with anyio.move_on_after(HISTORY_S):
                await _fetch_epochs(connection, epoch, sink)
        except WireError as error:
            failure = error
        tasks.cancel_scope.cancel()
    return failure


async def _fetch_epochs(connection: FramedConnection, epoch: int, sink: ClientSink) -> None:
    """Request epochs until the client has caught up with the replica.

    Address records need no request, because a replica sends them before its first response.
    """
    while True:
        request = ADMIN_REQUESTS.encode(AdminRequest(NOTIFICATION, GetEpochs(epoch)))
        connection.send((frame_header(FrameType.ADMIN, len(request)), request))
        histories: list[AdminResponse] = []
        while not histories:
            frames = await connection.receive()
            answers = (_responses.decode(frame.payload) for frame in frames if frame.type is FrameType.ADMIN_REPLY)
            histories = [answer for answer in answers if answer.id == NOTIFICATION]
        if histories[0].refusal is not None:
            return
        sink.on_answer(NO_INDEX, histories[0])
        history = EPOCH_HISTORIES.decode(histories[0].body)
        if not history.links or history.links[-1].config.epoch >= history.epoch:
            return
        epoch = history.links[-1].config.epoch
