"""Create the parts of a mempool. A validator without one does not import their modules."""

from bftkit.chain.protocol.context import Context
lazy from bftkit.chain.protocol.mempool.gossip import Gossip
lazy from bftkit.chain.protocol.mempool.intake import Intake


def mempool_parts(context: Context) -> tuple[Intake, Gossip] | None:
    """Return the intake and the gossip of a node that has a mempool."""
    if context.mempool is None:
        return None
    intake = Intake(context, context.mempool)
    return intake, Gossip(context, intake.pool)
