"""Consensus for Python node software: replicate a state machine with Raft, PBFT, HotStuff or another engine.

The names below are imported on first use, so that importing a pure part of the package loads neither an event loop nor
TLS.
"""

from typing import TYPE_CHECKING

from bftkit.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from bftkit.app.execution.blocks import BlockHeader, block, generation, next_number, now
    from bftkit.app.execution.command_proof import NotProved
    from bftkit.app.execution.context import application_version, caller
    from bftkit.app.execution.events import BlockEvent
    from bftkit.app.execution.governing import Evidence, change_engine, change_members, members
    from bftkit.app.execution.requests import CommandFailure
    from bftkit.app.execution.shard import Shard, shard
    from bftkit.app.execution.state_machine import StateMachine
    from bftkit.app.typed.calls import HasResult, TypedCalls
    from bftkit.app.typed.events import emit
    from bftkit.app.typed.first_state import genesis
    from bftkit.app.typed.hooks import end_of_block, on_change, on_evidence
    from bftkit.app.typed.procedures import CommandMethod, command, encode_call, query, sample_command, sample_query
    from bftkit.app.typed.replicated import Replicated
    from bftkit.app.typed.row_proof import RowProof
    from bftkit.app.typed.shapes import renamed_from, retired
    from bftkit.app.typed.table import Scan, Table
    from bftkit.app.typed.timers import schedule, unschedule
    from bftkit.client.client import Client
    from bftkit.client.config import ClientSettings
    from bftkit.client.following.subscriptions import Block, Subscriptions
    from bftkit.client.ordered_reads import QueryResult
    from bftkit.client.receipt import Receipt
    from bftkit.client.repeated import RepeatedCommand
    from bftkit.client.retry_policy import SessionPolicy
    from bftkit.client.status.node_status import NodeStatus
    from bftkit.core.engine import ConsensusEngine, EngineSpec
    from bftkit.core.membership import Member
    from bftkit.core.shard_router import ShardRouter
    from bftkit.core.statement import PrivateKey
    from bftkit.errors import (
        Activity,
        ActivityCode,
        BftkitError,
        ClientError,
        CommandFailed,
        ConfigurationError,
        HistoryLost,
        HistoryTrimmed,
        KeyUnavailable,
        NotReady,
        OutcomeUnknown,
        Overloaded,
        Rejected,
        StateDamaged,
        StorageError,
    )
    from bftkit.host.clock import Clock, SystemClock
    from bftkit.host.network.transport import LinkStatistics, PeerHandler, Transport
    from bftkit.host.storage.interface import AppendFile, FileLock, Storage
    from bftkit.node.cluster import Cluster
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
    from bftkit.node.groups.messages import GroupState
    from bftkit.node.groups.supervisor import ShardedNode
    from bftkit.node.monitoring.event_stream import EventStream
    from bftkit.node.node import Node
    from bftkit.node.observing.node import ObserverNode
    from bftkit.node.observing.status import ObserverStatus
    from bftkit.node.setup import NodeSetup
    from bftkit.plugins import hookimpl, installed_engines, load_engine, load_engines
    from bftkit.protocol.reconfig.governance import ChangeOutcome, EngineChoice, RequestedChange
    from bftkit.protocol.state.database import Database
    from bftkit.protocol.wire.auth import SigningKey
    from bftkit.protocol.wire.framing import Frame, FrameType
else:
    __getattr__, __dir__ = lazy_exports()

__all__ = [
    "Activity",
    "ActivityCode",
    "AppendFile",
    "BftkitError",
    "Block",
    "BlockEvent",
    "BlockHeader",
    "ChangeOutcome",
    "Client",
    "ClientError",
    "ClientSettings",
    "Clock",
    "Cluster",
    "CommandFailed",
    "CommandFailure",
    "CommandMethod",
    "Committed",
    "ConfigurationError",
    "ConsensusEngine",
    "CustomizeComponents",
    "Database",
    "EngineChanged",
    "EngineChoice",
    "EngineSpec",
    "EventStream",
    "Evidence",
    "FileLock",
    "Frame",
    "FrameType",
    "Frozen",
    "GroupState",
    "HasResult",
    "HistoryLost",
    "HistoryTrimmed",
    "KeyUnavailable",
    "LeaderChanged",
    "LinkStatistics",
    "Member",
    "Missed",
    "Node",
    "NodeComponents",
    "NodeEvent",
    "NodeSetup",
    "NodeStatus",
    "NotProved",
    "NotReady",
    "ObserverNode",
    "ObserverStatus",
    "OutcomeUnknown",
    "Overloaded",
    "PeerDown",
    "PeerHandler",
    "PeerUp",
    "PrivateKey",
    "QueryResult",
    "Receipt",
    "Rejected",
    "RepeatedCommand",
    "Replicated",
    "RequestedChange",
    "RowProof",
    "Scan",
    "SessionPolicy",
    "Shard",
    "ShardRouter",
    "ShardedNode",
    "SigningKey",
    "StateDamaged",
    "StateMachine",
    "Stopped",
    "Storage",
    "StorageError",
    "Subscriptions",
    "SystemClock",
    "Table",
    "Transport",
    "TypedCalls",
    "application_version",
    "block",
    "caller",
    "change_engine",
    "change_members",
    "command",
    "emit",
    "encode_call",
    "end_of_block",
    "generation",
    "genesis",
    "hookimpl",
    "installed_engines",
    "load_engine",
    "load_engines",
    "members",
    "next_number",
    "now",
    "on_change",
    "on_evidence",
    "query",
    "renamed_from",
    "retired",
    "sample_command",
    "sample_query",
    "schedule",
    "shard",
    "unschedule",
]
