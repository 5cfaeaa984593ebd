"""Create the parts of a mempool. A validator without one does not import their modules."""

from dataclasses import dataclass

from bftkit.chain.protocol.context import Context
lazy from bftkit.chain.protocol.mempool.audience import Audience
lazy from bftkit.chain.protocol.mempool.gossip import Gossip
lazy from bftkit.chain.protocol.mempool.intake import Intake
lazy from bftkit.chain.protocol.mempool.linger import Linger


@dataclass(frozen=True, slots=True)
class MempoolParts:
    """The way into a pool, the way from it to the peers, and a leader's wait for it to fill."""

    intake: Intake
    audience: Audience
    gossip: Gossip
    linger: Linger


def mempool_parts(context: Context, max_payload_bytes: int) -> MempoolParts | None:
    """Return the parts of a node that has a mempool, given the payload limit of its first epoch."""
    rules = context.settings.mempool
    if rules is None:
        return None
    intake = Intake(context, rules)
    pool = intake.pool
    pool.set_payload_limit(max_payload_bytes)
    return MempoolParts(intake, Audience(context, pool), Gossip(context, pool), Linger(context, pool))
