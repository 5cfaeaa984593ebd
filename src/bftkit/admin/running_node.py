"""Operator actions on a node that is embedded in the calling process."""

from collections.abc import Sequence

from msgspec.structs import replace

from bftkit.app.typed.machine import loaded_versions
from bftkit.client.reconfigure import ChangeConditions, EpochRecord, SwapRequest, change_to, with_application_version
from bftkit.client.status.node_status import require_migrated
from bftkit.core.statement import PrivateKey
from bftkit.errors import NotReady, Rejected
from bftkit.node.node import Node
from bftkit.node.reconfig.upgrade_trial import try_upgrade
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof
from bftkit.replication.replica.sync.commit_log import NO_STATE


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


async def upgrade(
    node: Node,
    version: int,
    conditions: ChangeConditions | None = None,
    *,
    keys: Sequence[PrivateKey] = (),
    timeout: float | None = None,
) -> EpochRecord:
    """Switch the group to the next version of its application, and wait until this node runs that version.

    Args:
        node: A running node that has loaded the version.
        version: The new version. If other operators have activated it already, the call only returns its epoch.
        conditions: When the upgrade may take effect.
        keys: The operator keys. Defaults to the keys that the node holds.
        timeout: Seconds to wait for the members to become ready before cancelling the upgrade.

    Returns:
        The new epoch.

    Raises:
        Rejected: The node lacks the version, its migration fails on a copy of the state, or the upgrade is cancelled.
        ChangePending: The approval was lodged, and other operators must request the upgrade too.
        ApplicationError: The version is active, but its migration has failed.
        NotReady: The node has no state yet, or stops before the upgrade completes.
    """
    parts, conditions = node.runtime.parts(), conditions or ChangeConditions()
    replica, loop = parts.replica, parts.apply_loop
    if replica.commits.lacks_state:
        raise NotReady(replica.settings.missing_program() or NO_STATE)
    if version == replica.settings.genesis.config.application_version:
        record = next(each for each in parts.changes.history() if each.application_version == version)
    else:
        config = with_application_version(replica.settings.genesis.config, version)
        change = change_to(config, conditions, replica.commits.height, parts.changes.shown_ms())
        change = replace(change, schema=loaded_versions(loop.executor.application).get(version, b""))
        if problem := replica.settings.upgrade_problem(change) or await loop.call(try_upgrade, loop.executor, version):
            raise Rejected(f"cannot upgrade: {problem}")
        record = await parts.changes.request(change, conditions, keys, timeout)
    require_migrated(version, [await node.status()], 1)
    return record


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
