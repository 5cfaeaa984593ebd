"""Write, read and verify the chain of epochs as a JSON file, without a node or an engine.

The file holds the first genesis and every signed epoch transition since. A chain from any cluster is self-consistent,
so the first genesis is also compared with the intended cluster's `genesis.toml`.
"""

import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from bftkit.core.bounds import Name, Text
from bftkit.core.epoch import Genesis
from bftkit.core.genesis_arguments import exact_float
from bftkit.core.membership import sorted_by_name
from bftkit.errors import ConfigurationError
from bftkit.host.config.file_format import has_kind, read_json_file, toml_format_problem
from bftkit.host.config.genesis_schema import GenesisConfig, remove_powers
from bftkit.host.storage.plain_file import decoding_file, locked_directory, write_json
from bftkit.protocol.reconfig.epoch_chain import (
    MAX_EPOCHS,
    BrokenChain,
    EpochTransition,
    WholeChain,
    verify_epoch_chain,
    weakest_fault_model,
)
from bftkit.protocol.reconfig.trust import TrustAnchor
from bftkit.protocol.wire.auth import verify

GENESIS_FILE = "genesis.toml"
"""Name of the group's configuration file, which all members share."""

CHAIN_FILE = "chain.json"
"""File name of an exported epoch chain in a node's or client's directory."""
CHAIN_FORMAT: Final = "bftkit chain 1"

AddressHints = Annotated[dict[Name, tuple[Text, Text]], Meta(max_length=MAX_EPOCHS)]
"""The peer address and the client address of current and former members, by name."""


class ChainFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An exported epoch chain.

    In JSON, bytes are encoded as base64.
    """

    genesis: Genesis
    """The genesis of the first epoch."""
    links: WholeChain
    format: Literal["bftkit chain 1"] = CHAIN_FORMAT
    addresses: AddressHints = {}
    """Each member's peer and client address when the file was written.

    These hints are not signed.
    """


class ChainVerdict(msgspec.Struct, frozen=True):
    """The result of verifying a chain."""

    ok: bool
    problem: str | None
    """The first verification error, or None if the chain is valid."""
    epoch: int
    """The latest epoch in the chain's valid prefix."""
    engine: str
    height: int
    """The last height before `epoch` began."""
    links: int
    """Number of valid epoch transitions."""
    weakest_link: str
    """The weakest fault model of any epoch.

    If the value is "crash", a single faulty member could have forged the chain.
    """
    genesis: str
    """Digest of the first genesis, in hexadecimal digits."""
    anchored: bool
    """Whether the first genesis was compared with a genesis file.

    If false, the user must check the genesis digest manually.
    """


def write_chain(
    path: Path,
    genesis: Genesis,
    links: Sequence[EpochTransition],
    addresses: Mapping[str, tuple[str, str]] | None = None,
) -> None:
    """Write an epoch chain to a file.

    Raises:
        ConfigurationError: The file cannot be written.
    """
    write_json(path, ChainFile(genesis, tuple(links), addresses=dict(addresses or {})))


def advance_chain(path: Path, chain: ChainFile) -> None:
    """Write a verified epoch chain unless the file already contains a later epoch.

    Several processes may call this function concurrently.

    Raises:
        ConfigurationError: The file cannot be read or written, or it holds a different chain.
    """
    with locked_directory(path.parent):
        if path.is_file():
            stored = read_chain(path)
            common = min(len(stored.links), len(chain.links))
            if len({TrustAnchor.of(each.genesis, each.links[:common]) for each in (stored, chain)}) > 1:
                raise ConfigurationError(
                    f"conflicting epoch chain: {path} disagrees with the cluster about epoch {common}; check that the "
                    "file is from this cluster"
                )
            chain = replace(chain, addresses=stored.addresses | chain.addresses)
            if len(stored.links) > common or (len(chain.links) == common and chain.addresses == stored.addresses):
                return
        write_json(path, chain)


def read_anchor(path: Path, first: Genesis) -> tuple[TrustAnchor, str | None]:
    """Read the trust anchor for a proof.

    Args:
        path: A chain file, a genesis file, or the directory of a client or a cluster. The chain in a directory takes
            precedence over its genesis.
        first: The first genesis that the proof claims.

    Returns:
        The anchor, and why `first` does not belong to the anchor's cluster, or None.

    Raises:
        ConfigurationError: The anchor cannot be read, or is not valid.
    """
    if path.is_dir():
        files = [each for each in (path / CHAIN_FILE, path / "client" / CHAIN_FILE) if each.is_file()]
        genesis_file = path / GENESIS_FILE if (path / GENESIS_FILE).is_file() or not files else None
    else:
        files, genesis_file = ([path], None) if has_kind(path, CHAIN_FORMAT) else ([], path)
    if not files:
        return TrustAnchor.of(first), first_genesis_problem(first, genesis_file)
    chain = max((read_proved_chain(each, genesis_file) for each in files), key=lambda each: len(each.links))
    problem = None if chain.genesis.digest() == first.digest() else "the proof belongs to another cluster"
    return TrustAnchor.of(chain.genesis, chain.links), problem


def read_chain(path: Path) -> ChainFile:
    """Read an epoch chain without verifying it.

    Raises:
        ConfigurationError: The file is unreadable or malformed.
    """
    with decoding_file(path, "chain of epochs"):
        return msgspec.json.decode(read_json_file(path, CHAIN_FORMAT), type=ChainFile)


def read_proved_links(path: Path, genesis_file: Path) -> tuple[EpochTransition, ...]:
    """Return the verified epoch transitions in a chain file, or an empty tuple if the file does not exist."""
    return read_proved_chain(path, genesis_file).links if path.is_file() else ()


def read_proved_chain(path: Path, genesis_file: Path | None) -> ChainFile:
    """Read and verify an epoch chain.

    Raises:
        ConfigurationError: The chain is invalid, or belongs to another genesis.
    """
    chain = read_chain(path)
    verdict = verify_chain_file(chain, genesis_file)
    if not verdict.ok:
        raise ConfigurationError(f"{path}: {verdict.problem}")
    return chain


def verify_chain_file(chain: ChainFile, genesis_file: Path | None) -> ChainVerdict:
    """Verify every epoch transition in a chain, including the signatures.

    If `genesis_file` is given, the chain must also start from the genesis in that file.
    """
    reached, valid, problem = chain.genesis, 0, first_genesis_problem(chain.genesis, genesis_file)
    for link in chain.links if problem is None else ():
        try:
            reached = verify_epoch_chain(reached, (link,), verify)
        except BrokenChain as broken:
            problem = str(broken)
            break
        valid += 1
    return ChainVerdict(
        ok=problem is None,
        problem=problem,
        epoch=reached.config.epoch,
        engine=reached.config.engine,
        height=reached.start.height,
        links=valid,
        weakest_link=weakest_fault_model(chain.genesis, chain.links[:valid]).value,
        genesis=chain.genesis.digest().hex(),
        anchored=genesis_file is not None,
    )


def first_genesis_problem(genesis: Genesis, path: Path | None) -> str | None:
    """Return an error message if a genesis does not match a `genesis.toml` file, otherwise None.

    Args:
        genesis: The first genesis of a chain.
        path: The genesis file, or None to check only that `genesis` is valid for a first epoch.

    Raises:
        ConfigurationError: The file cannot be read.
    """
    problem = genesis.first_epoch_problem()
    if problem is not None or path is None:
        return problem
    try:
        # `load_genesis` would require the cluster's engine to be installed here.
        content = tomllib.loads(path.read_text(encoding="utf-8"), parse_float=exact_float)
        if unreadable := toml_format_problem(content):
            raise ConfigurationError(f"{path}: {unreadable}")
        if refused := remove_powers(content):
            raise ConfigurationError(f"{path}: {refused[0][1]}")
        file = msgspec.convert(content, GenesisConfig)
        # Ignore the engine, because an operator may have edited the file to request a hot swap. Everything that
        # determines who must sign is compared.
        described = {
            "cluster": file.cluster.id,
            "members": sorted_by_name(tuple(member.member() for member in file.members)),
            "limits": file.limits.limits(),
            "operators": file.operators.operators(),
            "authorities": file.first_authorities(),
            "fault_model": file.cluster.first_fault_model,
            "is_governed": file.cluster.application_governs,
            "learners": (),
        }
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"cannot load genesis file {path}: {error}") from error
    config = genesis.config
    first = {name: getattr(config, name) for name in described} | {"members": sorted_by_name(config.members)}
    differing = [name for name, value in first.items() if described[name] != value]
    if (genesis.start, genesis.parent.hex()) != (file.start.checkpoint(), file.start.origin):
        differing.append("start")
    return f"the chain has a genesis that differs from {path}: {', '.join(differing)}" if differing else None
