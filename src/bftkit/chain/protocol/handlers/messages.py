"""Decode a peer's bytes, and give each message to its handler. Here it is decided who may send what, and when."""

from collections.abc import Callable
from typing import Any

from bftkit.chain.formats import messages
from bftkit.chain.formats.messages import CODEC, Message, has_type
from bftkit.chain.formats.shards import Shard
from bftkit.chain.formats.slices import SLICES
from bftkit.chain.protocol.early import Incoming
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.events import Received, Report
from bftkit.chain.protocol.handlers import extensions, statuses, transfers
from bftkit.chain.protocol.parts import Parts
from bftkit.errors import MalformedMessage

_LONG_FROM_VALIDATORS = (
    messages.Proposal,
    Shard,
    messages.Vote,
    messages.Extended,
    messages.Certified,
    messages.Granted,
    messages.EngineMessage,
    messages.EngineLog,
)
"""The long messages that a validator may send unasked."""

_MAX_BATCH_MESSAGE_BYTES = messages.BATCH_BYTES + 8 * messages.MAX_TRANSACTIONS

type _AwaitedHeight = int | None
"""What a handler returns: None, or the height that must be final before it can handle an early message."""


def on_received(node: Parts, event: Received) -> Message | None:
    """Handle a peer's bytes, and return their message if they were decoded."""
    peer = event.peer
    data = event.data
    if peer == node.context.settings.key or not would_decode(node, peer, data, len(data)):
        return None  # the sender may know validators or limits that this node does not know yet
    if node.peers.speaks_other_protocol(peer, data):
        return None
    try:
        message: Message = CODEC.decode(data)
    except MalformedMessage as error:
        node.context.outputs.reject(peer, str(error))
        return None
    node.peers.on_bytes(peer)
    if not isinstance(message, (messages.Reply, messages.Proposal, Shard)):
        node.fetcher.on_heard(peer)
    if node.syncing is None or isinstance(message, (messages.Status, messages.SnapshotOffer, messages.Reply)):
        _dispatch(node, peer, len(data), message)
    return message


def join_slice(node: Parts, event: Received) -> Received | None:
    """Take a slice, and return its message if that is now whole."""
    peer = event.peer
    try:
        part = SLICES.decode(event.data)
    except MalformedMessage as error:
        node.context.outputs.reject(peer, str(error))
        return None
    node.peers.on_bytes(peer)
    if not would_decode(node, peer, part.kind, part.length):
        return None
    node.fetcher.on_slice(peer)
    data = node.arrivals.add(peer, part, has_power=node.has_power(peer))
    return None if data is None else Received(peer, data)


def would_decode(node: Parts, peer: bytes, data: bytes, length: int) -> bool:
    """Return False for a long message that the peer may not send unasked, given at least its first bytes."""
    if length <= messages.SMALL_BYTES:
        return True
    if length > messages.MAX_MESSAGE_BYTES:
        return False
    if has_type(data, *_LONG_FROM_VALIDATORS):
        return node.has_power(peer) or (
            has_type(data, messages.Vote, messages.Extended) and peer in node.state.last_validators
        )
    if has_type(data, messages.Blocks, messages.Piece, messages.Changes, messages.Copy):
        return node.fetcher.is_asked(peer)
    if has_type(data, messages.SnapshotOffer):
        return node.download is not None and node.download.is_asked(peer)
    return has_type(data, messages.Transactions) and length <= _MAX_BATCH_MESSAGE_BYTES


def _dispatch(node: Parts, peer: bytes, size: int, message: Message) -> None:
    height = MESSAGE_HANDLERS[type(message)](node, peer, message)
    if height is not None and node.has_power(peer):
        node.peers.on_height(peer, height)
        node.early.keep(Incoming(peer, size, message), height)


def replay_early_message(node: Parts) -> bool:
    """Handle an early message at its sender's cost. After an invalid one, the sender's others are dropped."""
    if not node.early.released:
        return False
    context = node.context
    peer, size, message = node.early.take()
    earlier_outputs = len(context.outputs)
    context.meter.charge(None)
    _dispatch(node, peer, size, message)
    if node.ordering is not None:
        node.ordering.run()
    context.meter.charge(peer)
    if any(isinstance(each, Report) and each.peer == peer for each in context.outputs[earlier_outputs:]):
        node.early.drop_released(peer)
    return True


def _epoch_with(node: Parts, peer: bytes) -> Epoch | None:
    """Return the running epoch, if a peer is one of its validators."""
    return node.epochs.current if peer in node.state.validators else None


# --- The engine and its blocks ----------------------------------------------------------------------------------------


def _on_epoch_message(node: Parts, peer: bytes, message: messages.EpochMessage) -> _AwaitedHeight:
    if message.epoch > node.state.epoch:
        return message.epoch
    if message.epoch < node.state.epoch:
        return None
    if epoch := _epoch_with(node, peer):
        epoch.ordering.receive(peer, message)
        return None
    return message.epoch if node.is_kept_waiting else None


def _on_proposal(node: Parts, peer: bytes, proposal: messages.Proposal) -> _AwaitedHeight:
    state = node.state
    header = proposal.block.header
    epoch = _epoch_with(node, peer)
    if node.has_power(peer) and peer == header.proposer:  # a correct relay may not have judged the block
        node.votes.on_certificate(peer, proposal.block.last_certificate)
    awaited = max(header.epoch, header.height - 2 * node.context.settings.genesis.depth)
    is_early = awaited > state.height or (header.epoch == state.epoch and node.is_kept_waiting)
    if not is_early and header.epoch == state.epoch and epoch is not None:
        epoch.add(peer, proposal)
    request = messages.FetchProposal(header.hash)
    if node.fetcher.is_asked(peer, request):
        has_supplied = epoch is not None and header.hash in epoch.proposals.candidates
        node.fetcher.on_reply(peer, request, has_supplied=has_supplied)
    return awaited if is_early else None


def _on_shard(node: Parts, peer: bytes, shard: Shard) -> None:
    proposer = shard.dispersal.proposer
    if not (node.context.settings.can_code and node.has_power(peer) and node.has_power(proposer)):
        return
    if proposal := node.dispersals.add(peer, shard, node.state, node.epochs.current):
        _dispatch(node, proposer, shard.dispersal.length, proposal)


def _on_fetch_proposal(node: Parts, peer: bytes, request: messages.FetchProposal) -> None:
    epoch = _epoch_with(node, peer)
    if epoch is not None and (candidate := epoch.proposals.candidates.get(request.block_hash)):
        epoch.proposals.send([peer], candidate)
    else:
        node.context.outputs.send([peer], messages.Missing(request))
        statuses.send_status(node, [peer])  # the block may be final here


def _on_fetch_voucher(node: Parts, peer: bytes, request: messages.FetchVoucher) -> None:
    if epoch := _epoch_with(node, peer):
        epoch.acceptance.on_question(peer, request.block_hash)
        node.proposer.on_doubt(peer, request.block_hash)


def _on_voucher(node: Parts, peer: bytes, voucher: messages.Voucher) -> None:
    if epoch := _epoch_with(node, peer):
        epoch.acceptance.on_voucher(peer, voucher.block_hash)


def _on_granted(node: Parts, peer: bytes, message: messages.Granted) -> None:
    if peer in node.state.validators:
        node.swaps.on_granted(node.state, message.requests)


# --- Finality ---------------------------------------------------------------------------------------------------------


def _on_vote(node: Parts, peer: bytes, vote: messages.Vote) -> _AwaitedHeight:
    if vote.height > node.state.height + 1:
        return vote.height - 1
    node.health.on_vote(peer)
    node.votes.on_vote(peer, vote)
    return None


def _on_certified(node: Parts, peer: bytes, message: messages.Certified) -> _AwaitedHeight:
    if message.height > node.state.height + 1:
        return message.height - 1
    if peer in node.state.validators:
        node.votes.on_certificate(peer, message.certificate)
    return None


def _on_accusation(node: Parts, peer: bytes, message: messages.Accusation) -> None:
    if peer in node.state.validators:
        node.evidence.add(message.evidence)


# --- What a key has signed --------------------------------------------------------------------------------------------


def _on_fetch_height(node: Parts, peer: bytes, question: messages.FetchHeight) -> _AwaitedHeight:
    signed_height = node.abstention.signed_height
    if signed_height is None:
        return 0 if node.is_kept_waiting else None
    node.barriers.on_question(peer, question.nonce, signed_height, has_power=peer in node.state.validators)
    return None


def _on_signed_height(node: Parts, peer: bytes, answer: messages.SignedHeight) -> None:
    if peer in node.state.validators:
        node.barriers.on_answer(peer, answer)
        if node.peers.takes_part(peer, node.state):
            node.abstention.on_answer(peer)


def _on_fetch_last_vote(node: Parts, peer: bytes, question: messages.FetchLastVote) -> None:
    node.context.outputs.send([peer], messages.LastVote(question.nonce, node.state.height, node.votes.latest(peer)))


def _on_last_vote(node: Parts, peer: bytes, answer: messages.LastVote) -> None:
    if peer in node.state.validators or peer in node.peers.named:
        node.abstention.inquiry.on_answer(peer, answer)
        if answer.vote is not None:
            node.abstention.on_own_vote(answer.vote)


def _on_changes(node: Parts, peer: bytes, reply: messages.Changes) -> None:
    """Give changes of the validators to both parts that ask for them: the key's inquiry and the snapshot search."""
    request = messages.FetchChanges(reply.first)
    if not node.fetcher.is_asked(peer, request):
        return
    if node.syncing is None:
        node.abstention.on_changes(certificate for _, certificate in reply.changes)
    if node.download is None:
        node.fetcher.on_reply(peer, request, has_supplied=False)  # unless it shows the loss, another peer is asked
    else:
        node.download.on_changes(peer, reply)


# --- Blocks, snapshots and transactions -------------------------------------------------------------------------------


def _on_reply(node: Parts, peer: bytes, reply: messages.Reply) -> None:
    if node.repairs.on_reply(peer, reply):
        return
    if isinstance(reply, messages.Changes):
        _on_changes(node, peer, reply)
        return
    was_asked = node.fetcher.is_asked(peer)
    node.catch_up.on_reply(peer, reply, node.state, node.epochs.current)
    if was_asked and isinstance(reply, messages.Blocks):
        node.catch_up.borrow(node.early.blocks())


def _on_snapshot_offer(node: Parts, peer: bytes, offer: messages.SnapshotOffer) -> None:
    if node.download is not None:
        node.download.on_offer(peer, offer)


def _on_transactions(node: Parts, peer: bytes, batch: messages.Transactions) -> None:
    if node.mempool is None:
        node.context.outputs.send([peer], messages.Acknowledgement(batch.number))
    else:
        bytes_per_s = node.arrivals.take_batch_rate(peer)
        node.mempool.intake.inboxes.on_batch(peer, batch, has_power=node.has_power(peer), bytes_per_s=bytes_per_s)


def _on_acknowledgement(node: Parts, peer: bytes, message: messages.Acknowledgement) -> None:
    if node.mempool is not None:
        node.mempool.gossip.on_acknowledgement(peer, message.number, message.bytes_per_s)


MESSAGE_HANDLERS: dict[type, Callable[[Parts, bytes, Any], _AwaitedHeight]] = {
    messages.Status: statuses.on_status,
    messages.EngineMessage: _on_epoch_message,
    messages.CheckpointVote: _on_epoch_message,
    messages.FetchLog: _on_epoch_message,
    messages.EngineLog: _on_epoch_message,
    messages.Proposal: _on_proposal,
    Shard: _on_shard,
    messages.FetchProposal: _on_fetch_proposal,
    messages.FetchVoucher: _on_fetch_voucher,
    messages.Voucher: _on_voucher,
    messages.Granted: _on_granted,
    messages.Vote: _on_vote,
    messages.Certified: _on_certified,
    messages.Extended: extensions.on_extended,
    messages.FetchExtension: extensions.on_request,
    messages.Accusation: _on_accusation,
    messages.FetchHeight: _on_fetch_height,
    messages.SignedHeight: _on_signed_height,
    messages.FetchLastVote: _on_fetch_last_vote,
    messages.LastVote: _on_last_vote,
    messages.FetchBlocks: transfers.serve,
    messages.FetchPiece: transfers.serve,
    messages.FetchChanges: transfers.serve,
    messages.FetchCopy: transfers.serve,
    messages.FetchSnapshot: transfers.serve,
    messages.Blocks: _on_reply,
    messages.Piece: _on_reply,
    messages.Changes: _on_reply,
    messages.Copy: _on_reply,
    messages.Missing: _on_reply,
    messages.SnapshotOffer: _on_snapshot_offer,
    messages.Transactions: _on_transactions,
    messages.Acknowledgement: _on_acknowledgement,
}
"""The handler of each message."""
