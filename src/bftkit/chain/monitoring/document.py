"""A validator's status in the form that `/status` serves as JSON. Keys and hashes are hexadecimal."""

from importlib.metadata import version

import msgspec

from bftkit.chain.config import ValidatorConfig
from bftkit.chain.protocol.block import EngineChoice
from bftkit.chain.protocol.health.trouble import BlockSummary, TroubleCode
from bftkit.chain.protocol.status import ValidatorStatus

_VERSION = version("bftkit")


class TroubleDocument(msgspec.Struct, frozen=True):
    """A `Trouble`, whose peer is hexadecimal."""

    code: TroubleCode
    text: str
    peer: str | None = None
    costs_votes: bool = False
    prevents_readiness: bool = False


class PeerDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A validator or another peer, with the fields of `PeerStatus`."""

    key: str
    power: int
    is_heard: bool
    is_voting: bool
    height: int | None
    round_trip_ms: int | None
    clock_offset_ms: int | None
    missed_votes: int = 0
    missed_proposals: int = 0
    requested_engine: str | None = None
    """The engine for which the validator asks, followed by its options if it has any."""


class StatusDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What `/status` serves. A field without a description is that of `ValidatorStatus`, with hexadecimal keys."""

    chain_id: str
    """The chain's identifier."""
    genesis_hash: str
    """The hash of the genesis."""
    key: str
    """This node's public key."""
    version: str
    """The version of bftkit."""
    now_ms: int
    """This node's clock, in Unix milliseconds."""
    started_ms: int
    """That clock at the start of this run. When it changes, the numbers of the events begin again."""
    last_event: int
    """The number of the newest event."""
    is_ready: bool
    is_catching_up: bool
    troubles: tuple[TroubleDocument, ...]
    height: int
    blocks_behind: int
    app_hash: str
    time_ms: int
    first_block: int
    engine: str
    """The name of the engine that orders the next block."""
    engine_options: str
    """Its options, as a JSON object."""
    leader: str | None
    leader_timeout_ms: int
    configured_timeout_ms: int
    """The setting `leader_timeout_ms`."""
    clock_drift_ms: int
    """The setting of that name."""
    trusts_validators: bool
    power: int
    validators: dict[str, int]
    heard_power: int
    voting_power: int
    crash_margin: int | None
    power_margin: int | None
    tolerated_power: int
    tolerated_crashes: int
    tolerated_byzantine: int
    waiting_for: str
    waiting_on: tuple[str, ...]
    mempool_transactions: int
    mempool_bytes: int
    dropped_messages: int
    snapshot_progress: tuple[int, int] | None
    nodes: tuple[PeerDocument, ...]
    """All validators, and then the full nodes. This node is among them."""
    blocks: tuple[BlockSummary, ...]
    """The last 16 final blocks, oldest first."""


def document_of(status: ValidatorStatus, config: ValidatorConfig, key: bytes, **run: int) -> StatusDocument:
    """Convert a status. `run` has the fields `now_ms`, `started_ms` and `last_event`."""
    requests: dict[bytes, EngineChoice] = {each: request.engine for each, request in status.swap_requests.items()}
    nodes = tuple(
        PeerDocument(
            key=each.hex(),
            power=status.validators.get(each, 0),
            missed_votes=status.missed_votes.get(each, 0),
            missed_proposals=status.missed_proposals.get(each, 0),
            requested_engine=str(requests[each]) if each in requests else None,
            **vars(node),
        )
        for each, node in status.nodes.items()
    )
    troubles = [TroubleDocument(**vars(each) | {"peer": each.peer and each.peer.hex()}) for each in status.troubles]
    values = {name: getattr(status, name, None) for name in StatusDocument.__struct_fields__} | run
    values |= {
        "chain_id": config.genesis.chain_id,
        "genesis_hash": config.genesis.hash.hex(),
        "key": key.hex(),
        "version": _VERSION,
        "troubles": tuple(troubles),
        "app_hash": status.app_hash.hex(),
        "engine": status.engine.name,
        "engine_options": status.engine.options,
        "leader": status.leader and status.leader.hex(),
        "configured_timeout_ms": config.leader_timeout_ms,
        "clock_drift_ms": config.clock_drift_ms,
        "validators": {each.hex(): power for each, power in status.validators.items()},
        "waiting_on": tuple(each.hex() for each in status.waiting_on),
        "nodes": nodes,
        "blocks": status.recent_blocks,
    }
    return StatusDocument(**values)  # type: ignore[arg-type]
