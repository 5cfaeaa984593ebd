"""The status of nodes that do not run."""

from __future__ import annotations

from typing import Any

import msgspec

from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.quorum import FaultModel
from bftkit.node.monitoring.versions import own_versions

_EMPTY = {"StrType": "", "IntType": 0, "BoolType": False, "DictType": {}, "VarTupleType": ()}


def replica(name: str, **fields: Any) -> NodeStatus:
    """Return the status of a PBFT member at height 5; every other field is empty."""
    values = {each.name: _EMPTY.get(type(each.type).__name__) for each in msgspec.inspect.type_info(NodeStatus).fields}
    known = {"id": name, "engine": "pbft", "leader": "n0", "height": 5, "state_root": "ab" * 32, "quorum": 3}
    known["fault_model"] = FaultModel.BYZANTINE
    others = tuple(other for other in ("n0", "n1", "n2", "n3") if other != name)
    return NodeStatus(**{**values, "peers": others, "versions": own_versions(), **known, **fields})


def silent(name: str) -> SilentNode:
    """Return what stands for a member that does not answer."""
    return SilentNode(name, "connection refused")
