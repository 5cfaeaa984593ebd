"""What a home shows about a data directory that is gone, and the operator's decision to sign anyway."""

from pathlib import Path

from bftkit.chain import Genesis, accept_signing_risk, check_data
from bftkit.errors import LogLost
from bftkit.ops.audit.stopped import last_run, record_command
from bftkit.ops.home import Home


def has_started(home: Home, genesis: Genesis, public_key: bytes) -> bool:
    """Return whether the last start in the audit log has this key and genesis."""
    last = last_run(home, ("node.started",))
    present = public_key.hex(), genesis.hash.hex()
    return last is not None and (last.details.get("key"), last.position.genesis) == present


def require_data_without_watermark(home: Home) -> None:
    """Refuse a key that the genesis cannot do without, if only the audit log remembers that it has run.

    That is so if release 0.5 has last run the home, or if the watermark was deleted with the data. The peers protect
    any other key.

    Raises:
        LogLost: The key could sign twice.
    """
    if not home.genesis_file.exists():
        return  # an ABCI node writes it at its first start
    config, key = home.config(), home.public_key()
    if config.watermark_dir is None or any(Path(config.watermark_dir).glob(f"*.{key.hex()}")):
        return
    genesis = config.genesis
    is_needed = not genesis.validator_set.is_quorum(genesis.validators.keys() - {key})
    if is_needed and not check_data(home.data_dir, genesis, key) and has_started(home, genesis, key):
        raise LogLost.because("the audit log shows that it has run, but its data directory is empty or not mounted")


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
