"""Operator actions on a node that is embedded in the calling process."""

from collections.abc import Sequence

from bftkit.client.reconfigure import EpochRecord, SwapRequest
from bftkit.core.statement import PrivateKey
from bftkit.node.node import Node
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof


async def swap_engine(
    node: Node, request: SwapRequest | str, *, keys: Sequence[PrivateKey] = (), timeout: float | None = None
) -> EpochRecord:
    """Hot-swap the group's engine or change its options, and wait until this node runs the new engine.

    Args:
        node: A running node.
        request: An engine name, or a `SwapRequest` with options and conditions.
        keys: The operator keys. Defaults to the keys that the node holds.
        timeout: Seconds to wait for the members to become ready before cancelling the change.

    Returns:
        The new epoch.

    Raises:
        Rejected: The group rejects or cancels the change.
        NotReady: The node stops before the swap completes.
    """
    if isinstance(request, str):
        request = SwapRequest(engine=request)
    return await node.runtime.parts().changes.swap(request, keys, timeout)


def prove(node: Node, height: int) -> InclusionProof:
    """Prove that a batch is in the log.

    Args:
        node: A running node.
        height: The height of the batch.

    Returns:
        A proof that `inclusion_problem` can verify.

    Raises:
        NotReady: No quorum has signed the height yet. The call requests the signatures, so retry shortly.
        Rejected: The height has been trimmed from the log.
    """
    return node.runtime.parts().prover.prove(height)
