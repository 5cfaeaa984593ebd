"""The configuration and the genesis as TOML files, whose keys are the names of their attributes."""

import json
import os
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import MISSING, fields
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from bftkit.chain.config.settings import ADDRESS_LISTS, KEY_LISTS, ValidatorConfig
from bftkit.chain.formats.genesis import Genesis, ScheduledSwap
from bftkit.chain.protocol.settings import StateSync
from bftkit.errors import ConfigurationError
from bftkit.plain_file import create_file

_TEXTS = ("genesis", "data_dir", "watermark_dir", "listen", "advertise", "monitor")
_OMITTED_IF_EMPTY = ("swaps", "parent_hash", "restarts", "excluded")


def read_config(path: str | os.PathLike[str], *, genesis: Genesis | None = None) -> ValidatorConfig:
    """Read a node's configuration, and the genesis that it names.

    Relative paths start at the file's directory. `genesis` defaults to "genesis.toml", and `data_dir` to "data". If
    the directory is a home, which has a `node.key`, `watermark_dir` defaults to "watermarks". The table `[application]`
    is ignored, so that the node software can keep its own settings in the same file.

    Args:
        path: The TOML file.
        genesis: The genesis, if it does not come from a file.

    Returns:
        The configuration. A validator that runs with it follows edits of its engine and its peers in the file.

    Raises:
        ConfigurationError: A file cannot be read, or has an unknown key or an invalid value.
    """
    path = Path(path).absolute()
    with _reading(path, ValidatorConfig, "application") as values:
        values.pop("application", None)
        origin: dict[str, Any] = {"file": path, "_in_file": deepcopy(values)}
        if wrong := [name for name in _TEXTS if not isinstance(values.get(name, ""), str)]:
            raise ConfigurationError(f"{wrong[0]} must be a string")
        for name in ADDRESS_LISTS:
            addresses = values.get(name, [])
            if not isinstance(addresses, list) or not all(isinstance(each, str) for each in addresses):
                raise ConfigurationError(f'{name} must be a list of addresses, such as ["192.0.2.1:26656"]')
            values[name] = tuple(addresses)
        for name in KEY_LISTS:
            if not isinstance(keys := values.get(name, []), list):
                raise ConfigurationError(f"{name} must be a list of public keys in hexadecimal")
            values[name] = tuple(map(_from_hex, keys))
        table = values.get("state_sync")
        if isinstance(table, dict):
            names = [each.name for each in fields(StateSync)]
            if unknown := table.keys() - names:
                raise ConfigurationError(f"[state_sync] has no key {min(unknown)}; its keys are {', '.join(names)}")
            sources = table.get("sources", [])
            table["sources"] = tuple(map(_from_hex, sources)) if isinstance(sources, list) else sources
            table["trusted_hash"] = _from_hex(table.get("trusted_hash", ""))
            values["state_sync"] = StateSync(**table)
        genesis = genesis or read_genesis(path.parent / values.get("genesis", "genesis.toml"))
        data_dir = path.parent / values.get("data_dir", "data")
        if "watermark_dir" in values or (path.parent / "node.key").exists(follow_symlinks=False):
            values["watermark_dir"] = path.parent / values.get("watermark_dir", "watermarks")
        values |= {"genesis": genesis, "data_dir": data_dir}
        return ValidatorConfig(**values, **origin)


def read_genesis(path: str | os.PathLike[str]) -> Genesis:
    """Read a genesis, in which keys and hashes are hexadecimal.

    Args:
        path: The TOML file.

    Returns:
        The genesis.

    Raises:
        ConfigurationError: The file cannot be read, or has an unknown key or an invalid value.
    """
    with _reading(Path(path), Genesis) as values:
        if "chain_id" not in values or not isinstance(values.get("validators"), dict):
            raise ConfigurationError("a genesis needs a chain_id and a table [validators]")
        validators = {_from_hex(key): power for key, power in values["validators"].items()}
        if len(validators) != len(values["validators"]):
            raise ConfigurationError("a validator is listed twice")
        values |= {"validators": validators, "parent_hash": _from_hex(values.get("parent_hash", ""))}
        swaps = values.get("swaps", [])
        if not isinstance(swaps, list) or not all(type(each) is dict for each in swaps):
            raise ConfigurationError('swaps must be a list of tables, such as [{ engine = "raft", height = 100 }]')
        values["swaps"] = [ScheduledSwap(**each) for each in swaps]
        values["excluded"] = [_from_hex(key) for key in values.get("excluded", ())]
        return Genesis(**values)


def write_genesis(genesis: Genesis, path: str | os.PathLike[str]) -> None:
    """Write a genesis to a new file. Equal geneses give equal files.

    Args:
        genesis: The genesis.
        path: The TOML file to create.

    Raises:
        ConfigurationError: The file exists or cannot be written, or an option cannot be written in TOML.
    """
    lines = [
        f"# The genesis with the hash {genesis.hash.hex()}. Never edit it.",
        f"chain_id = {_toml(genesis.chain_id)}",
    ]
    for each in fields(genesis):
        value = getattr(genesis, each.name)
        is_omitted = value is None or (not value and each.name in _OMITTED_IF_EMPTY)
        if each.default is not MISSING and not is_omitted:
            lines.append(f"{each.name} = {_toml(value)}")
    if options := json.loads(genesis.engine_choice.options):
        lines.append(f"engine_options = {_toml(options)}")
    lines += ["", "[validators]", *(f"{key.hex()} = {power}" for key, power in genesis.validator_set.stakes), ""]
    if genesis.app_state:
        lines += ["[app_state]", *(f"{_toml(name)} = {_toml(each)}" for name, each in genesis.app_state.items()), ""]
    try:
        create_file(Path(path), "\n".join(lines).encode(), 0o644)
    except OSError as error:
        raise ConfigurationError(f"cannot write {path}: {error.strerror}") from error


def _toml(value: Any) -> str:
    if value is None:
        raise ConfigurationError("TOML has no value for None; leave the option out")
    if isinstance(value, ScheduledSwap):
        table = vars(value) | {"engine_options": json.loads(value.engine_choice.options)}
        return _toml({each.name: table[each.name] for each in fields(value) if table[each.name]})
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_toml, value))}]"
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{_toml(name)} = {_toml(each)}" for name, each in value.items()) + " }"
    text = json.dumps(value.hex() if isinstance(value, bytes) else value, ensure_ascii=False)
    return text.replace("\x7f", "\\u007f")  # the only character that TOML must escape and JSON need not


def _from_hex(text: Any) -> bytes:
    try:
        return bytes.fromhex(text)
    except TypeError, ValueError:
        raise ValueError(f"{text!r} is not a key or hash in hexadecimal") from None


@contextmanager
def _reading(path: Path, kind: Any, *others: str) -> Iterator[dict[str, Any]]:
    """Parse a file whose keys are fields of a dataclass, and name the file in every error."""
    try:
        values = tomllib.loads(path.read_text(encoding="utf-8"))
        known = [each.name for each in fields(kind) if each.compare] + list(others)
        if unknown := [name for name in values if name not in known]:
            nearest = get_close_matches(unknown[0].lower(), known, n=1)
            hint = f'did you mean "{nearest[0]}"?' if nearest else f"valid choices: {', '.join(sorted(known))}"
            raise ValueError(f'unknown key "{unknown[0]}"; {hint}')
        yield values
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, TypeError, RecursionError, ConfigurationError) as error:
        raise ConfigurationError(f"{path}: {error}") from error
