"""Checks of a node's files: its settings, its key, its engines, its data directory and its audit log."""

import os
import stat
from collections.abc import Iterator

from bftkit.chain import StatusDocument, StoredBlocks, check_data, read_watermark
from bftkit.errors import ConfigurationError, EngineError, StorageError
from bftkit.ops.audit.verify import log_files, read_files, verify_log
from bftkit.ops.doctor.findings import CannotCheck, Finding
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.lost_data import has_started
from bftkit.platform import private_file_problem
from bftkit.plugins import load_engine


def config(node: ExaminedNode) -> Iterator[Finding]:
    """The settings and the genesis are valid."""
    try:
        genesis = node.read_config().genesis
    except ConfigurationError as error:
        yield Finding("FAIL", str(error), "Correct the file. Get a damaged genesis.toml again from another node.")
    else:
        yield Finding("PASS", f"chain {genesis.chain_id}, genesis {genesis.hash.hex()[:16]}")


def permissions(node: ExaminedNode) -> Iterator[Finding]:
    """Only the node's user can read its keys, and other users cannot change its files."""
    home = node.home
    for path in sorted({home.key_file, *home.path.glob("*.key")}):
        if path.exists() and (problem := private_file_problem(path, path.stat())):
            yield Finding("FAIL", problem[0], f"Run `{problem[1]}`, and replace the key if others may have read it.")
    for path in (home.path, home.config_file, home.genesis_file, home.audit_dir, home.run_dir, home.data_dir):
        if path.exists() and path.stat().st_mode & (stat.S_IWOTH | stat.S_ISVTX) == stat.S_IWOTH:
            yield Finding("FAIL", f"every user can change {path}", f"Run `chmod o-w {path}`.")
    yield Finding("PASS", "the keys are private, and only the node's user and group can change its files")


def key(node: ExaminedNode) -> Iterator[Finding]:
    """The key file is valid, and has the key that the node has published."""
    home = node.home
    if not home.key_file.exists() and not home.public_file.exists():
        raise CannotCheck(f"there is no {home.key_file.name}, so the program has its key elsewhere")
    try:
        own, published = home.key().public_key, home.public_key()
    except ConfigurationError as error:
        yield Finding("FAIL", str(error), "Restore the file from your copy. A key file needs mode 600.")
        return
    if own != published:
        text = f"{home.key_file.name} has the key {own.hex()[:16]}, and {home.public_file.name} {published.hex()[:16]}"
        yield Finding("FAIL", text, "Put back the key file that belongs to this node.")
    yield Finding("PASS", own.hex())


def membership(node: ExaminedNode) -> Iterator[Finding]:
    """The key is a validator's, or the node has a way to follow the chain as a full node."""
    genesis, own = node.config.genesis, node.public_key
    if own in genesis.excluded:
        yield Finding("WARN", "the genesis excludes this key, so it never votes", "Give the node a new key.")
    elif node.has_power:
        yield Finding("PASS", "the key is a validator's")
    elif node.config.seeds or node.config.sentry_for or not node.config.listen:
        yield Finding("PASS", "the key has no power, so this is a full node")
    else:
        advice = "For a validator, compare node.key and genesis.toml with those that you have published. For a full "
        advice += "node, set seeds, and add its key to allowed_peers at those nodes."
        yield Finding("WARN", f"the key {own.hex()[:16]} is not a validator's, and the node has no seeds", advice)


def engines(node: ExaminedNode) -> Iterator[Finding]:
    """The engines that the chain runs or plans, and the one that this node asks for, are installed."""
    config, found = node.config, []
    current = node.answer.engine if isinstance(node.answer, StatusDocument) else config.genesis.engine
    planned = [swap.engine for swap in config.genesis.swaps]
    for name in dict.fromkeys(filter(None, (current, config.engine, *planned, *config.genesis.majority_engines))):
        try:
            found.append(f"{name} (version {load_engine(name).version})")
        except EngineError as error:
            advice = "Install its plugin, in the same version as the other validators, and restart the node."
            is_needed = name == config.engine or (name == current and node.has_power)
            yield Finding("FAIL" if is_needed else "WARN", str(error), advice)
    yield Finding("PASS", ", ".join(found))


def data_directory(node: ExaminedNode) -> Iterator[Finding]:
    """This user can write to the data directory, or create it."""
    if not node.disk.is_dir():
        yield Finding("FAIL", f"{node.disk} is not a directory", "Remove that file, or correct data_dir.")
    elif not os.access(node.disk, os.R_OK | os.W_OK | os.X_OK):
        advice = "Run this command as the node's user, and make that user the directory's owner."
        yield Finding("FAIL", f"this user cannot write to {node.disk}", advice)
    else:
        yield Finding("PASS", "it is writable" if node.disk == node.home.data_dir else "it can be created")


def data_owner(node: ExaminedNode) -> Iterator[Finding]:
    """The data belongs to this genesis and this key, and has not been lost."""
    try:
        has_run = check_data(node.home.data_dir, node.config.genesis, node.public_key)
    except StorageError as error:
        advice = (
            "Put back the genesis, the key and the data_dir that belong together. Do not delete a validator's data: "
            "it records what the key has signed."
        )
        yield Finding("FAIL", f"{node.home.data_dir}: {error}", advice)
        return
    advice = (
        "Put the right directory back, or use `bftkit backup restore`. Otherwise the node fetches the chain again, "
        "or refuses to start if the other validators cannot go on without its key."
    )
    signed = None if node.home.is_running() else read_watermark(node.config, node.public_key)
    if signed is not None and signed > (height := _last_block(node, has_run=has_run)) + 1:
        yield Finding("FAIL", f"the blocks end at height {height}, but the key has signed up to {signed}", advice)
    elif has_run:
        yield Finding("PASS", "it belongs to this genesis and key")
    elif has_started(node.home, node.config.genesis, node.public_key):
        yield Finding("WARN", f"the audit log shows a run with this key, but {node.home.data_dir} does not", advice)
    else:
        yield Finding("PASS", "this key has not run here yet")


def _last_block(node: ExaminedNode, *, has_run: bool) -> int:
    if not has_run:
        return node.config.genesis.initial_height - 1
    with StoredBlocks(node.config) as blocks:
        return blocks.heights.stop - 1


def audit_log(node: ExaminedNode) -> Iterator[Finding]:
    """The audit log's hash chain is intact, and the node can write to it."""
    directory = node.home.audit_dir
    trouble = [each for each in node.events if each.kind in ("audit-failed", "audit-recovered")]
    if trouble and trouble[-1].kind == "audit-failed":
        yield Finding("FAIL", trouble[-1].text, f"Make room in {directory}, or repair it. The node keeps trying.")
    if not log_files(directory):
        raise CannotCheck("there is no audit log yet")
    verdict = verify_log(str(directory), read_files(directory))
    if verdict.problem is None:
        yield Finding("PASS", f"{verdict.entries:,} entries, up to the anchor {verdict.anchor}")
    elif verdict.lacks_start:
        yield Finding("WARN", verdict.problem, "Find out who has removed the files, and put them back.")
    else:
        advice = "Find out who has changed it. Then move that file and all older ones to your archive."
        yield Finding("FAIL", f"{verdict.file}, line {verdict.line}: {verdict.problem}", advice)
