"""Build epoch history responses, which contain the signed transitions and the reconfiguration progress.

Clients verify the transitions from the first genesis on, so one answer is enough; see
`bftkit.protocol.reconfig.epoch_chain`.
"""

from collections.abc import Iterator, Sequence

from bftkit.client.admin_messages import EPOCH_HISTORIES, NOTIFICATION, AdminResponse, EpochHistory
from bftkit.core.ids import canonical
from bftkit.node.reconfig.reconfigure import Changes
from bftkit.protocol.reconfig.epoch_chain import MAX_LINKS, EpochTransition

MAX_RESPONSE_BYTES = 768 * 1024
"""Maximum total size of the transitions in a response.

A transition that exceeds the limit is sent alone.
"""


def epoch_history(changes: Changes, height: int, after: int, nonce: bytes = b"") -> EpochHistory:
    """Build a response with as many epoch transitions after epoch `after` as will fit.

    `height` is the last executed height.
    """
    replica = changes.replica
    pending = replica.changes.open
    return EpochHistory(
        epoch=replica.settings.epoch,
        height=height,
        phase=changes.phase(),
        change=pending.change.digest() if pending is not None else b"",
        ends_at=pending.ends_at if pending is not None else 0,
        links=links_after(replica.transitions, after),
        pauses_ms=changes.pauses(after),
        nonce=nonce if replica.confirmations.may_confirm else b"",
        is_displaceable=pending is not None and pending.request.is_displaceable,
        approvals=() if nonce else replica.changes.state.approvals,  # a lease renewal does not need them
    )


def links_after(links: Sequence[EpochTransition], after: int) -> tuple[EpochTransition, ...]:
    """Return the epoch transitions that follow epoch `after`, truncated to fit into one message."""
    return tuple(_fitting(links[after : after + MAX_LINKS]))


def _fitting(links: Sequence[EpochTransition]) -> Iterator[EpochTransition]:
    size = 0
    for link in links:
        size += len(canonical(link))
        if size > MAX_RESPONSE_BYTES and link is not links[0]:
            return
        yield link


def epoch_notification(changes: Changes, height: int) -> AdminResponse:
    """Return the notification pushed to clients when the node enters a new epoch."""
    history = epoch_history(changes, height, changes.replica.settings.epoch - 1)
    return AdminResponse(NOTIFICATION, EPOCH_HISTORIES.encode(history), history.height)
