"""Check whose data a directory holds, without opening it for a node."""

import re
from pathlib import Path

from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.storage.atomic_write import join
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.signers import LOG_DIRECTORY, require_no_failed_restore
from bftkit.chain.storage.sqlite import check_format
from bftkit.chain.storage.store import BLOCKS_FILE, directory_of
from bftkit.chain.storage.wal.segment import list_segments, read_segment_header, segment_name
from bftkit.errors import CorruptLog, StorageError, UnsupportedFormat


def check_data(data_dir: Path, genesis: Genesis, public_key: bytes) -> bool:
    """Check that a data directory belongs to a genesis and a key. The node may be running, and nothing is written.

    Only names and file headers are read, so the node may still find damage when it starts.

    Args:
        data_dir: The directory, which may be missing.
        genesis: The chain's genesis.
        public_key: The node's key.

    Returns:
        Whether the key has run on this chain in this directory.

    Raises:
        StorageError: The data is another chain's or another validator's, has an unknown format, or is incomplete.
    """
    if not data_dir.is_dir():
        return False
    storage, directory = FileStorage(data_dir), directory_of(genesis)
    require_no_failed_restore(storage)
    if not storage.exists(directory):
        others = [name for name in storage.list("") if re.fullmatch(r"[a-z0-9-]*\.[0-9a-f]{8}", name)]
        if others and not genesis.restarts:
            raise StorageError(f"it holds the chain {others[0].partition('.')[0]}, not {genesis.chain_id}", others[0])
        return False
    if (blocks := data_dir / directory / BLOCKS_FILE).exists():
        check_format(str(blocks))
    logs = join(directory, LOG_DIRECTORY)
    keys = storage.list(logs) if storage.exists(logs) else []
    if public_key.hex() not in keys:
        if keys and public_key in genesis.validators:
            raise StorageError(f"it holds the signatures of the key {keys[0]}, and none of {public_key.hex()}", logs)
        return False
    log = join(logs, public_key.hex())
    if not storage.exists(join(directory, BLOCKS_FILE)):
        raise StorageError(f"{join(directory, BLOCKS_FILE)} is missing", directory)
    for index in list_segments(storage, log)[:1]:
        path = join(log, segment_name(index))
        try:
            read_segment_header(storage, path, hash_of("store", genesis.hash, public_key))
        except CorruptLog, UnsupportedFormat:
            raise
        except StorageError as error:
            if error.__cause__ is None:
                raise StorageError("it was written under another genesis with the same chain_id", path) from None
            if storage.exists(path):  # or a running node has just removed it
                raise
    return True
