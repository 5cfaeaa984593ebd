"""The configuration and the genesis as TOML files, whose keys are the names of their attributes."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import MISSING, fields, replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from bftkit.chain.config.misplaced import doubtful_settings, misplaced_settings, misplaced_text
from bftkit.chain.config.settings import ADDRESS_LISTS, KEY_LISTS, ValidatorConfig
from bftkit.chain.formats.genesis import Genesis, ScheduledSwap
from bftkit.chain.protocol.settings import StateSync
from bftkit.errors import ConfigurationError
from bftkit.plain_file import create_file
from bftkit.text_file import character_hint, parse_toml, path_hint, read_text, read_toml
from bftkit.units import with_numbers

_TEXTS = ("genesis", "data_dir", "watermark_dir", "listen", "advertise", "monitor")
_INVALID = (ValueError, TypeError, RecursionError, ConfigurationError)
_OMITTED_IF_EMPTY = ("swaps", "parent_hash", "restarts", "excluded")


def read_config(path: str | os.PathLike[str], *, genesis: Genesis | None = None) -> ValidatorConfig:
    """Read a node's configuration, and the genesis that it names.

    Relative paths start at the file's directory. `genesis` defaults to "genesis.toml", and `data_dir` to "data". If
    the directory is a home, which has a `node.key`, and is not within `data_dir`, `watermark_dir` defaults to
    "watermarks". The table `[application]` is for the node software's own settings. A duration may have a unit, as in
    `leader_timeout_ms = "2s"`.

    Args:
        path: The TOML file.
        genesis: The genesis, if it does not come from a file.

    Returns:
        The configuration. A validator that runs with it follows edits of its engine and its peers in the file.

    Raises:
        ConfigurationError: A file cannot be read, or has an unknown or misplaced key or an invalid value. The
            exception's notes name the file's further errors.
    """
    path = Path(path).absolute()
    values = read_toml(path)
    with _naming(path):
        problems = list(misplaced_settings(values, _keys_of(ValidatorConfig)))
        doubts = tuple(doubtful_settings(values, _keys_of(ValidatorConfig)))
        values.pop("application", None)
        if genesis is None:
            _check_keys(values, ValidatorConfig)
            genesis = read_genesis(_path_in(values, "genesis", "genesis.toml", path.parent))
        try:
            config = _config_of(values, path, genesis)
        except _INVALID as error:
            problems += [str(error), *_separate_problems(values, path, genesis)]
        else:
            if not problems:
                return replace(config, doubts=doubts)
    first, *others = (f"{path}: {each}" for each in dict.fromkeys(problems))
    invalid = ConfigurationError(first)
    for each in others:
        invalid.add_note(each)
    raise invalid


def _separate_problems(values: dict[str, Any], path: Path, genesis: Genesis) -> Iterator[str]:
    """Check each setting alone, because the check of all together ends at its first error."""
    for name in values:
        group = [name, "engine"] if name == "engine_options" and "engine" in values else [name]
        try:
            _config_of({each: values[each] for each in group}, path, genesis)
        except _INVALID as error:
            yield str(error)


def _config_of(given: dict[str, Any], path: Path, genesis: Genesis) -> ValidatorConfig:
    """Convert the keys of a file, except for `[application]`, or raise one of `_INVALID`."""
    _check_keys(given, ValidatorConfig)
    values = with_numbers(deepcopy(given))
    if values.get("engine") == "":
        del values["engine"]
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
    if isinstance(table := values.get("state_sync"), dict):
        values["state_sync"] = _state_sync_of(with_numbers(table))
    values |= {"genesis": genesis, "data_dir": _path_in(values, "data_dir", "data", path.parent)}
    if "watermark_dir" in values or _keeps_watermarks(path.parent, values["data_dir"]):
        values["watermark_dir"] = _path_in(values, "watermark_dir", "watermarks", path.parent)
    return ValidatorConfig(**values, **origin)


def _keeps_watermarks(directory: Path, data_dir: Path) -> bool:
    """Return whether a directory is a home that outlasts the data. Within `data_dir`, it would be lost with that."""
    is_home = (directory / "node.key").exists(follow_symlinks=False)
    return is_home and not directory.resolve().is_relative_to(data_dir.resolve())


def _state_sync_of(table: dict[str, Any]) -> StateSync:
    names = [each.name for each in fields(StateSync)]
    if unknown := table.keys() - names - {*_keys_of(ValidatorConfig)}:  # `misplaced_settings` reports the latter
        raise ConfigurationError(f"[state_sync] has no key {min(unknown)}; its keys are {', '.join(names)}")
    values = {name: value for name, value in table.items() if name in names}
    sources = values.get("sources", [])
    values["sources"] = tuple(map(_from_hex, sources)) if isinstance(sources, list) else sources
    values["trusted_hash"] = _from_hex(values.get("trusted_hash", ""))
    return StateSync(**values)


def _path_in(values: dict[str, Any], name: str, default: str, directory: Path) -> Path:
    """Return a path setting. A node must not create a directory whose name is a mistyped path."""
    if not isinstance(text := values.get(name, default), str):
        raise ConfigurationError(f"{name} must be a string")
    if (hint := path_hint(text)) and not (directory / text).exists():
        raise ConfigurationError(f"{name} is {text!r}, which does not exist{hint}")
    return directory / text


def read_genesis(path: str | os.PathLike[str]) -> Genesis:
    """Read a genesis, in which keys and hashes are hexadecimal.

    Args:
        path: The TOML file.

    Returns:
        The genesis.

    Raises:
        ConfigurationError: The file cannot be read, or has an unknown key or an invalid value.
    """
    text = read_text(Path(path))
    with _naming(Path(path)):
        values = with_numbers(parse_toml(text))
        _check_keys(values, Genesis)
        if "chain_id" not in values or not isinstance(values.get("validators"), dict):
            raise ConfigurationError("a genesis needs a chain_id and a table [validators]")
        if misplaced := [name for name in values["validators"] if name in _keys_of(Genesis)]:
            raise ConfigurationError(misplaced_text(misplaced[0], "validators"))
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
        raise ValueError(f"{text!r} is not a key or hash in hexadecimal{character_hint(str(text))}") from None


def _keys_of(kind: Any) -> list[str]:
    return [each.name for each in fields(kind) if each.compare]


def _check_keys(values: dict[str, Any], kind: Any) -> None:
    """Raise ValueError unless each key of a file is a field of a dataclass."""
    known = _keys_of(kind) + (["application"] if kind is ValidatorConfig else [])
    for name in values:
        if name in known:
            continue
        if kind is ValidatorConfig and name in _keys_of(Genesis):
            raise ValueError(f'unknown key "{name}"; it is a key of the genesis, which this file cannot change')
        nearest = get_close_matches(name.lower(), known, n=1)
        hint = f'did you mean "{nearest[0]}"?' if nearest else f"valid choices: {', '.join(sorted(known))}"
        raise ValueError(f'unknown key "{name}"; {hint}')


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Name a file in each error about its content."""
    try:
        yield
    except _INVALID as error:
        raise ConfigurationError(f"{path}: {error}") from error
