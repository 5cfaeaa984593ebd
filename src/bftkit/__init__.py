"""Consensus for Python node software: replicate a state machine with Raft, PBFT, HotStuff or another engine.

The names below are imported on first use, so that importing a pure part of the package loads neither an event loop nor
TLS.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from bftkit.admin.cluster import Cluster
    from bftkit.client.client import Client
    from bftkit.client.ordered_reads import QueryResult
    from bftkit.client.receipt import Receipt
    from bftkit.clock import Clock, SystemClock
    from bftkit.core.engine import ConsensusEngine, EngineSpec
    from bftkit.core.membership import Member
    from bftkit.errors import (
        BftkitError,
        CommandFailed,
        ConfigurationError,
        NotReady,
        OutcomeUnknown,
        Overloaded,
        Rejected,
        StorageError,
    )
    from bftkit.execution.context import application_version, caller
    from bftkit.execution.state_machine import StateMachine
    from bftkit.network.transport import Transport
    from bftkit.node.components import CustomizeComponents, NodeComponents
    from bftkit.node.events import (
        Committed,
        EngineChanged,
        Frozen,
        LeaderChanged,
        Missed,
        NodeEvent,
        PeerDown,
        PeerUp,
        Stopped,
    )
    from bftkit.node.node import Node
    from bftkit.node.setup import NodeSetup
    from bftkit.observability.node_status import NodeStatus
    from bftkit.plugins import hookimpl, installed_engines, load_engine, load_engines
    from bftkit.storage.interface import Storage
    from bftkit.typed.procedures import command, encode_call, query
    from bftkit.typed.replicated import Replicated
    from bftkit.wire.auth import SigningKey

_MODULES = {
    "Committed": "bftkit.node.events",
    "EngineChanged": "bftkit.node.events",
    "Frozen": "bftkit.node.events",
    "LeaderChanged": "bftkit.node.events",
    "Missed": "bftkit.node.events",
    "PeerDown": "bftkit.node.events",
    "PeerUp": "bftkit.node.events",
    "Stopped": "bftkit.node.events",
    "ConfigurationError": "bftkit.errors",
    "CommandFailed": "bftkit.errors",
    "Replicated": "bftkit.typed.replicated",
    "application_version": "bftkit.execution.context",
    "caller": "bftkit.execution.context",
    "command": "bftkit.typed.procedures",
    "encode_call": "bftkit.typed.procedures",
    "query": "bftkit.typed.procedures",
    "CustomizeComponents": "bftkit.node.components",
    "BftkitError": "bftkit.errors",
    "Client": "bftkit.client.client",
    "Clock": "bftkit.clock",
    "Cluster": "bftkit.admin.cluster",
    "ConsensusEngine": "bftkit.core.engine",
    "EngineSpec": "bftkit.core.engine",
    "Member": "bftkit.core.membership",
    "Node": "bftkit.node.node",
    "NodeSetup": "bftkit.node.setup",
    "SigningKey": "bftkit.wire.auth",
    "NodeEvent": "bftkit.node.events",
    "NodeStatus": "bftkit.observability.node_status",
    "NodeComponents": "bftkit.node.components",
    "NotReady": "bftkit.errors",
    "OutcomeUnknown": "bftkit.errors",
    "Overloaded": "bftkit.errors",
    "QueryResult": "bftkit.client.ordered_reads",
    "Receipt": "bftkit.client.receipt",
    "Rejected": "bftkit.errors",
    "StateMachine": "bftkit.execution.state_machine",
    "Storage": "bftkit.storage.interface",
    "StorageError": "bftkit.errors",
    "SystemClock": "bftkit.clock",
    "Transport": "bftkit.network.transport",
    "hookimpl": "bftkit.plugins",
    "installed_engines": "bftkit.plugins",
    "load_engine": "bftkit.plugins",
    "load_engines": "bftkit.plugins",
}

__all__ = [
    "BftkitError",
    "Client",
    "Clock",
    "Cluster",
    "CommandFailed",
    "Committed",
    "ConfigurationError",
    "ConsensusEngine",
    "CustomizeComponents",
    "EngineChanged",
    "EngineSpec",
    "Frozen",
    "LeaderChanged",
    "Member",
    "Missed",
    "Node",
    "NodeComponents",
    "NodeEvent",
    "NodeSetup",
    "NodeStatus",
    "NotReady",
    "OutcomeUnknown",
    "Overloaded",
    "PeerDown",
    "PeerUp",
    "QueryResult",
    "Receipt",
    "Rejected",
    "Replicated",
    "SigningKey",
    "StateMachine",
    "Stopped",
    "Storage",
    "StorageError",
    "SystemClock",
    "Transport",
    "application_version",
    "caller",
    "command",
    "encode_call",
    "hookimpl",
    "installed_engines",
    "load_engine",
    "load_engines",
    "query",
]


def __getattr__(name: str) -> Any:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
