"""Continue a halted chain under a new genesis."""

from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import replace
from json import loads
from typing import Any

from msgspec.structs import asdict

from bftkit.chain.config import ValidatorConfig
from bftkit.chain.protocol.block import EngineChoice
from bftkit.chain.protocol.consensus.engines import check_usable
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.storage.store import ChainStore, storage_at
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.errors import ConfigurationError, EngineError
from bftkit.plugins import load_engine


def restart_genesis(
    config: ValidatorConfig,
    public_key: bytes,
    *,
    chain_id: str | None = None,
    without: Collection[bytes] = (),
    engine: str | None = None,
    engine_options: Mapping[str, Any] | None = None,
) -> Genesis:
    """Make the genesis of a chain that continues after a stopped node's last certified block.

    The new chain starts at the next height, with the application's state and in the same data directory. Its signatures
    cover another genesis, so validators whose votes for that height were split can vote again. Nodes that have the same
    last block get the same genesis from the same arguments.

    Args:
        config: The configuration of the halted chain.
        public_key: The key of the node that has run in the data directory.
        chain_id: The new identifier; by default, the old one.
        without: The validators that are lost or faulty. They have no power on the new chain, even if the application
            returns some.
        engine: The new chain's engine; by default, the one that was running.
        engine_options: The options of `engine`.

    Returns:
        The new genesis.

    Raises:
        ConfigurationError: An argument is invalid, or the remaining validators cannot run the engine.
        StorageError: The node is running, or its data is missing or damaged.
    """
    old = config.genesis
    if type(public_key) is not bytes:
        raise ConfigurationError(f"public_key must be bytes, such as key.public_key, not {type(public_key).__name__}")
    if any(type(key) is not bytes or len(key) != PUBLIC_KEY_BYTES for key in without):
        raise ConfigurationError("without must be a list of 32-byte public keys; convert text with bytes.fromhex")
    if engine is None and engine_options is not None:
        raise ConfigurationError("engine_options needs an engine")
    with closing(ChainStore(storage_at(config.data_dir), old, public_key, create=False)) as store:
        state = store.state
    choice = state.engine if engine is None else EngineChoice.of(engine, engine_options)
    # If a restarted chain has halted before its first block, the application is still at the earlier chain's last one.
    parent_hash = old.parent_hash if state.height < old.initial_height else b""
    genesis = replace(
        old,
        chain_id=old.chain_id if chain_id is None else chain_id,
        validators={key: power for key, power in state.validators.stakes if key not in without},
        engine=choice.name,
        engine_options=loads(choice.options),
        **asdict(state.parameters),
        initial_height=state.height + 1,
        time_ms=state.time_ms,
        parent_hash=parent_hash or state.certificate.block_hash,
        restarts=old.restarts + 1,
        excluded=sorted({*old.excluded, *without}),
    )
    try:
        check_usable(load_engine(choice.name), choice, genesis.validator_set, genesis)
    except EngineError as error:
        raise ConfigurationError(str(error)) from error
    return genesis
