"""What operators do with a node that runs in the same program."""

from collections.abc import Sequence

from bftkit.client.reconfigure import EpochRecord, SwapRequest
from bftkit.core.statement import PrivateKey
from bftkit.node.node import Node
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof


async def swap_engine(
    node: Node, request: SwapRequest | str, *, keys: Sequence[PrivateKey] = (), timeout: float | None = None
) -> EpochRecord:
    """Change the engine of the whole group, or its options; return once this node runs it.

    `request` is the name of the engine, or a `SwapRequest` with options and conditions. `keys` are those of operators,
    by default the ones that the node holds. If members are not ready for `timeout` seconds, the change is taken back.
    Raises Rejected with the reason where the group does not change, and NotReady if the node stops before.
    """
    if isinstance(request, str):
        request = SwapRequest(engine=request)
    return await node.runtime.parts().changes.swap(request, keys, timeout)


def prove(node: Node, height: int) -> InclusionProof:
    """Return a proof that a batch is in the log at a height; `inclusion_problem` verifies it.

    Raises NotReady if no certified checkpoint covers the height yet, Rejected if the log is trimmed there.
    """
    return node.runtime.parts().prover.prove(height)
