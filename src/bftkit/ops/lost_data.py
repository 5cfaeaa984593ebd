"""What a home shows about a data directory that is gone, and the operator's decision to sign anyway."""

from bftkit.chain import Genesis, accept_signing_risk, check_data, create_watermark, read_watermark
from bftkit.ops.audit.entry import CONTROLS
from bftkit.ops.audit.stopped import last_run, record_command
from bftkit.ops.home import Home


def has_started(home: Home, genesis: Genesis, public_key: bytes) -> bool:
    """Return whether the last start in the audit log has this key and genesis."""
    last = last_run(home, ("node.started",))
    present = public_key.hex(), genesis.hash.hex()
    return last is not None and (last.details.get("key"), last.position.genesis) == present


def watermark_from_audit_log(home: Home) -> None:
    """Give a validator of the genesis the watermark that its audit log implies, if it has run but has none.

    That is so if release 0.5 has last run the home, or if the watermark was deleted with the data.

    Raises:
        StorageError: The node is running, or the disk has failed.
    """
    if not home.genesis_file.exists():
        return  # an ABCI node writes it at its first start
    config, key = home.config(), home.public_key()
    genesis = config.genesis
    if key not in genesis.validators or read_watermark(config, key) is not None:
        return
    if not has_started(home, genesis, key):
        return
    last = last_run(home, tuple(CONTROLS))
    height = last.position.height if last is not None and last.position.genesis == genesis.hash.hex() else 0
    if not check_data(home.data_dir, genesis, key):
        height = max(height, genesis.initial_height)  # a node that was killed has recorded only its start
    create_watermark(config, key, height)


def accept_risk(home: Home) -> None:
    """Let a stopped validator sign again without its whole log, and record that in the audit log.

    Raises:
        StorageError: The node is running, or its data is damaged.
    """
    with home.claim():
        accept_signing_risk(home.config(), home.public_key())
        record_command(
            home, "key.risk-accepted", "the key may sign again, although its log may lack what it has signed"
        )
