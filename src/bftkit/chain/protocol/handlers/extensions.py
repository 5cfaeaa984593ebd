"""Send, request and judge vote extensions (`extensions/`)."""

from collections.abc import Collection

from bftkit.chain.formats.block import BlockResult
from bftkit.chain.formats.messages import Extended, FetchExtension
from bftkit.chain.protocol.events import Commit, Extend, ValidateExtension
from bftkit.chain.protocol.extensions.parts import ExtensionParts
from bftkit.chain.protocol.key.abstention import UNKNOWN
from bftkit.chain.protocol.parts import Parts

# --- This validator's extension ---------------------------------------------------------------------------------------


def send_own(node: Parts, receivers: Collection[bytes]) -> None:
    """Give some nodes, and this one, its last extension, if the key may sign it."""
    parts = node.extensions
    if parts is None or not node.abstention.may_vote(parts.own.height):
        return
    if (message := parts.own.signed(receivers)) is not None:
        node.context.outputs.send(receivers, message)
        parts.pool.add(node.context.settings.key, message, is_accepted=parts.own.is_accepted)


def on_draft_judged(node: Parts, parts: ExtensionParts, height: int, problem: str | None) -> bool:
    """Keep this validator's draft unless it is refused and the chain may need a better one. Return whether so."""
    parts.pool.costs.charge(node.context.settings.key, node.calls.took_ms, was_cancelled=False)
    if problem is not None:
        if not _await_others(node, parts, height):
            parts.own.drop_draft(height, problem)
            return False
        parts.own.clear_draft()
    parts.own.keep_draft(is_accepted=problem is None)
    return True


def _await_others(node: Parts, parts: ExtensionParts, height: int) -> bool:
    """Return whether the chain goes on without this validator's extension. If a block is final, ask for the others."""
    return height < node.state.height or (height == node.state.height and parts.gathering.await_others())


def on_key_answered(node: Parts) -> None:
    """Send the extension that has waited for the key."""
    if node.extensions is not None and (receivers := node.extensions.own.take_waiting()):
        send_own(node, receivers)


def on_request(node: Parts, peer: bytes, request: FetchExtension) -> None:
    """Answer a validator with this one's vote and extension, or say that there will be none."""
    if node.has_power(peer):
        _answer(node, peer, request.height)


def _answer(node: Parts, peer: bytes, height: int) -> None:
    own_height = 0 if node.extensions is None else node.extensions.own.height
    is_lost = height <= node.abstention.lost_height < UNKNOWN
    if is_lost or own_height < height <= node.execution.height:
        node.context.outputs.send([peer], none := Extended(height, None))
        if node.extensions is not None:
            node.extensions.pool.add(node.context.settings.key, none)
        return
    result = _own_result(node, height) if own_height == height and node.abstention.may_vote(height) else None
    if result is not None and node.extensions is not None and node.extensions.own.take_request(peer):
        node.votes.cast(result, [peer])
        send_own(node, [peer])


def _own_result(node: Parts, height: int) -> BlockResult | None:
    """Return the application's result for the executed or the last committed block, if it has this height."""
    execution = node.execution
    if execution.result is not None and execution.result.height == height:
        return execution.result
    return node.state.certificate.result if execution.height == node.state.height == height else None


# --- Those of the others ----------------------------------------------------------------------------------------------


def on_extended(node: Parts, peer: bytes, message: Extended) -> int | None:
    """Keep an extension, or return the height that must be final first."""
    if node.extensions is None:
        return None
    if message.signed is not None:
        node.extensions.gathering.on_heard(peer)
    if message.height > node.state.height + 1:
        return message.height - 1
    node.extensions.pool.add(peer, message)
    return None


def ask_for_missing(node: Parts) -> bool:
    """Ask for the extensions that are missing. Return True if this validator has asked itself."""
    if node.extensions is None or not (asked := node.extensions.gathering.take_asked()):
        return False
    own = node.context.settings.key
    node.context.outputs.send(filter(node.peers.is_present, asked), FetchExtension(node.state.height))
    if own in asked:
        _answer(node, own, node.state.height)
    return own in asked


def call_before_commit(node: Parts, parts: ExtensionParts) -> Extend | ValidateExtension | None:
    """Return the call about the executed block that its commit must wait for."""
    execution = node.execution
    if execution.block is None or execution.result is None:
        return None
    if parts.own.is_due(execution, node.state.height):
        if draft := parts.own.draft(execution.block, execution.state.validators):
            return ValidateExtension(draft)
        if not parts.own.is_pausing(execution.block.height) or _await_others(node, parts, execution.block.height):
            return Extend(execution.block)
    if not parts.rules.as_cometbft or not parts.rules.applies(execution.block.height):
        return None
    needs_suspects = execution.block.height == node.state.height and parts.gathering.needs_suspects
    return parts.pool.next_call(execution.result, can_judge=True, needs_suspects=needs_suspects)


def holds_commit(node: Parts, parts: ExtensionParts, commit: Commit) -> bool:
    """Return whether a commit waits for extensions, because the application could not make or judge them later."""
    epoch = node.epochs.current
    if not parts.rules.as_cometbft or commit.block.height != node.state.height:
        return False
    if parts.own.is_due(node.execution, node.state.height):
        return True
    leads = epoch is not None and epoch.ordering.is_leading
    may_wait = epoch is not None and not epoch.proposals.is_proposed()
    if may_wait and not parts.gathering.await_verdicts(node.state, leads=leads):
        return True
    parts.pool.log_accepted()
    return False


def call_for_leader(node: Parts, parts: ExtensionParts) -> ValidateExtension | None:
    """Return the call that judges an extension for the leader's next block, or for the one after it."""
    can_judge = not parts.rules.as_cometbft
    last = node.state.certificate.result
    if parts.pool.last.pending and node.execution.height == last.height and parts.rules.applies(last.height):
        return parts.pool.next_call(last, can_judge=can_judge, needs_suspects=parts.gathering.needs_suspects)
    result = node.execution.result
    if can_judge and result is not None and parts.rules.applies(result.height):
        return parts.pool.next_call(result, can_judge=True, needs_suspects=False)
    return None
