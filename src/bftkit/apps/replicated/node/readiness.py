"""Whether enough validators run for a pending change. No block depends on this: it only holds back a confirmation.

A change waits for the confirmations of a quorum. An engine with a lower fault bound needs more validators than that.
The state cannot wait for those, because a node that lacks the engine must execute each block like all others.
"""

from bftkit.apps.replicated.model.governance import Change, Charter
from bftkit.chain import Genesis, ValidatorStatus, check_fault_bound


def require_running(charter: Charter, status: ValidatorStatus, genesis: Genesis) -> None:
    """Raise ConfigurationError if the chain would halt after the pending change, as far as one node can tell."""
    change = charter.pending
    if change is not None and (change.validators or change.engine):
        engine = change.engine or status.engine.name
        check_fault_bound(genesis, engine, charter.validators_after(change), _running(charter, change, status))


def _running(charter: Charter, change: Change, status: ValidatorStatus) -> set[bytes]:
    """Return the keys that will probably run when the change takes effect.

    A joining key shows that by its confirmation, for which the change waits. A full node may have only one peer, so it
    takes the validators' confirmations for the same.
    """
    heard = {key for key, peer in status.nodes.items() if peer.is_heard}
    joining = charter.validators_after(change).keys() - charter.validators.keys()
    confirmed = charter.ready.keys() & joining if status.power else charter.ready.keys()
    return heard | confirmed | joining.difference(change.without)
