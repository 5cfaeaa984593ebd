"""Give a machine the chain of epochs of a group that it is no member of; see `bftkit.node.groups.arrival`."""

import anyio

from bftkit.admin.operator import Operator
from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import ADMIN_REQUESTS, AdminRequest, AdminResponse, OfferEpochs
from bftkit.errors import BftkitError, NotReady, Rejected
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.dialer import dial
from bftkit.node.reconfig.epoch_history import links_after
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import FrameType, frame_header

RETRY_S = 0.1
_ID = 1
_responses: Codec[AdminResponse] = Codec(AdminResponse)


async def offer_epochs(operator: Operator, endpoint: Authenticator, name: str, address: str, timeout: float) -> str:
    """Offer the epochs that an operator knows, until the machine acts on them; return its failure domain.

    Raises Rejected if the machine refuses them, and NotReady if it has not taken them within `timeout` seconds.
    """
    address, problem = operator.book.peers.get(name, address), "no answer in time"
    with anyio.move_on_after(timeout):
        while True:
            try:
                answer = await _send(operator, await dial(endpoint, address, name))
            except BftkitError as error:
                answer = AdminResponse(_ID, refusal=Reason.unavailable(str(error)))
            if answer.refusal is None:
                return answer.body.decode(errors="replace")
            problem = answer.refusal.text
            if answer.is_final:
                raise Rejected(f"{name}: {problem}")
            await anyio.sleep(RETRY_S)
    raise NotReady(f"{name} at {address}: {problem}")


async def _send(operator: Operator, connection: FramedConnection) -> AdminResponse:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run, None, lambda records: None)
        try:
            answer = await _send_parts(operator, connection)
        except BftkitError as error:  # the task group would wrap it
            answer = AdminResponse(_ID, refusal=Reason.unavailable(str(error)))
        tasks.cancel_scope.cancel()
    return answer


async def _send_parts(operator: Operator, connection: FramedConnection) -> AdminResponse:
    replicas, sent = operator.genesis.config.membership().replicas, 0
    records = tuple(filter(None, (operator.book.record(each.name, each.public_key) for each in replicas)))
    while True:
        links = links_after(operator.links, sent)
        sent += len(links)
        offer = OfferEpochs(operator.first, links, sent == len(operator.links), operator.addresses(), records)
        request = ADMIN_REQUESTS.encode(AdminRequest(_ID, offer))
        connection.send((frame_header(FrameType.ADMIN, len(request)), request))
        answers: list[AdminResponse] = []
        while not answers:
            frames = [frame for frame in await connection.receive() if frame.type is FrameType.ADMIN_REPLY]
            answers = [answer for frame in frames if (answer := _responses.decode(frame.payload)).id == _ID]
        if offer.is_last or answers[0].refusal is not None:
            return answers[0]
