"""Check at startup that the snapshot, log, epoch chain, engine and application state are consistent.

Each component is verified individually when it is read. But if one was restored from a different backup or belongs to
another member, each can be valid while their combination is not.
"""

from itertools import pairwise

from bftkit.app.execution.executor import Executor
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.protocol.reconfig.epoch_chain import epoch_at
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.decisions import Decisions
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.commit_log import CommitLog


def start_problem(
    first: Genesis,
    context: ReplicaContext,
    commits: CommitLog,
    snapshot: CheckpointCertificate | None,
    decided: int,
    executor: Executor,
) -> str | None:
    """Return a description of the first inconsistency in the recovered state, or None.

    Call it after `recover` and before `Replica.start`. `first` is the genesis of the replica's first epoch, and
    `decided` the last position that the engine has decided.
    """
    return (
        _chain_problem(first, context)
        or _log_problem(context.settings, commits, snapshot)
        or _engine_problem(decided, commits.position)
        or _executor_problem(first, context, commits, snapshot, executor)
    )


def lost_height(settings: ReplicaSettings, commits: CommitLog, decisions: Decisions) -> int | None:
    """Return the first height whose batch is needed but permanently lost, or None.

    This only applies to a group of one, which would wait forever. Larger groups fetch the batch from a peer.
    """
    if settings.others:
        return None
    return next((height for height, ref in commits.unexecuted() if not decisions.is_ready(ref)), None)


def _chain_problem(first: Genesis, context: ReplicaContext) -> str | None:
    """Check that the stored epoch transitions form a chain from the genesis to the current epoch."""
    links, settings = context.transitions, context.settings
    later = links[first.config.epoch :]
    if later and later[0].parent != first.digest():
        own, other = first.digest().hex()[:16], later[0].parent.hex()[:16]
        return f"the genesis of this node is {own}, but the epoch transitions on its disk begin with {other}"
    for before, link in pairwise(links):
        if link.parent != before.genesis().digest():
            epoch = link.config.epoch
            return f"the transition to epoch {epoch} does not follow the one to epoch {before.config.epoch}"
    last = links[-1].genesis() if links else first
    if last.digest() != settings.genesis.digest():
        return f"the epoch transitions lead to epoch {last.config.epoch}, but the engine is in epoch {settings.epoch}"
    return None


def _log_problem(settings: ReplicaSettings, commits: CommitLog, snapshot: CheckpointCertificate | None) -> str | None:
    """Check that the log extends at least to the start of the epoch and to the snapshot."""
    if commits.position < settings.start:
        return f"epoch {settings.epoch} begins after position {settings.start}, but the log ends at {commits.position}"
    if snapshot is not None and commits.position < snapshot.position:
        return f"the snapshot is at position {snapshot.position}, but the log ends at {commits.position}"
    return None


def _engine_problem(decided: int, logged: int) -> str | None:
    """Check that the log contains the engine's last decision."""
    if decided > logged:
        return f"the engine has decided up to position {decided}, but the log ends at {logged}"
    return None


def _executor_problem(
    first: Genesis,
    context: ReplicaContext,
    commits: CommitLog,
    snapshot: CheckpointCertificate | None,
    executor: Executor,
) -> str | None:
    """Check that the application state has the epoch and height that the log expects."""
    epoch = first.config.epoch
    if snapshot is not None:
        # A snapshot without a certificate is the start of an epoch, which the previous epoch's transition certifies.
        # The start of a restored cluster follows no transition.
        follows_transition = snapshot.certificate is None and not (
            first.is_restored and snapshot.checkpoint == first.start
        )
        epoch = epoch_at(context.transitions, snapshot.position) + follows_transition
    if executor.changes.state.epoch != epoch:
        return f"the state is in epoch {executor.changes.state.epoch}, but the log places it in epoch {epoch}"
    expected = commits.next_height - 1
    if executor.height > expected or (executor.height < expected and not commits.lacks_state):
        return f"the state is at height {executor.height}, but the log continues after height {expected}"
    return None
