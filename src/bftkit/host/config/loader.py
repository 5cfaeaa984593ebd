"""Load and check `bftkit.toml` and `genesis.toml`.

All errors are reported together, each with file, line, caret and a suggestion.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Governed, Limits
from bftkit.core.genesis_arguments import encode_arguments
from bftkit.core.ids import canonical
from bftkit.core.limits import limits_problems
from bftkit.core.membership import Membership
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.errors import ConfigurationError, UnsupportedFormat
from bftkit.host.config.addresses import check_addresses
from bftkit.host.config.chain_file import GENESIS_FILE
from bftkit.host.config.comparison import differing_settings
from bftkit.host.config.engines import (
    Engines,
    check_engine,
    check_schedule,
)
from bftkit.host.config.errors import Problem, did_you_mean, render
from bftkit.host.config.genesis_schema import (
    ClusterSection,
    EpochSection,
    GenesisConfig,
    LimitsSection,
    MemberSection,
    OperatorsSection,
    SlotsSection,
    StartSection,
    remove_powers,
)
from bftkit.host.config.hosts import address_key
from bftkit.host.config.node_schema import (
    DATA_DIR,
    AuditSection,
    HistorySection,
    KeysSection,
    MetricsSection,
    NodeFile,
    NodeSection,
    RuntimeSection,
    SignerSection,
    StorageSection,
    signer_address_in,
)
from bftkit.host.config.render import consensus_settings, render_genesis, render_node
from bftkit.host.config.schema import split_address
from bftkit.host.config.toml_file import ConfigFile, Values, dotted
from bftkit.host.config.toml_positions import KeyPath
from bftkit.host.platform import private_file_problem
from bftkit.host.storage.plain_file import reading_files
from bftkit.protocol.reconfig.change import authorities_problem

__all__ = [
    "AuditSection",
    "ClusterSection",
    "EpochSection",
    "GenesisConfig",
    "HistorySection",
    "KeysSection",
    "LimitsSection",
    "MemberSection",
    "MetricsSection",
    "NodeConfig",
    "NodeFile",
    "NodeSection",
    "OperatorsSection",
    "Problem",
    "RuntimeSection",
    "SlotsSection",
    "StorageSection",
    "check_files",
    "consensus_settings",
    "engine_options",
    "epoch_config",
    "first_genesis",
    "load_genesis",
    "load_node_config",
    "render",
    "render_genesis",
    "render_node",
    "split_address",
]

NODE_FILE = "bftkit.toml"
"""Name of the configuration file in a node's directory."""
PUBLIC_FILE = "public.json"
"""Name of the public file in an organization's directory."""
RETIRED_FILE = f"{NODE_FILE}.removed"
"""The name given to `NODE_FILE` after the node leaves its cluster."""


class NodeConfig(NodeFile, frozen=True, kw_only=True):
    """A node's validated settings, together with its group's genesis.

    All paths are absolute.
    """

    path: str
    """Path of the node's configuration file."""
    genesis: GenesisConfig
    warnings: tuple[Problem, ...] = ()
    """Non-fatal configuration problems."""


@reading_files()
def load_node_config(path: str | Path, engines: Engines, *, check_keys: bool = True) -> NodeConfig:
    """Load a node's configuration file and its genesis file.

    `path` may be the configuration file or the node's directory.

    If `check_keys` is false, the key files may be missing or accessible to other users.

    Raises:
        ConfigurationError: A file has errors. `problems` lists all problems, and the message shows them.
        UnsupportedFormat: A file has errors, and another release wrote the node's data directory.
    """
    problems: list[Problem] = []
    file = Path(path) / NODE_FILE if Path(path).is_dir() else Path(path)
    refuse_retired(file.parent)
    config = _read_node(file, engines, problems, check_keys=check_keys)
    if config is None:
        raise ConfigurationError(render(problems), problems)
    return msgspec.structs.replace(config, warnings=tuple(problems))


def load_genesis(path: str | Path, engines: Engines) -> GenesisConfig:
    """Load and validate a genesis file.

    Raises:
        ConfigurationError: The file has errors. `problems` lists all problems, and the message shows them.
    """
    problems: list[Problem] = []
    genesis = _read_genesis(Path(path), engines, problems)
    if genesis is None:
        raise ConfigurationError(render(problems), problems)
    return genesis


def _differing_members(nodes: Sequence[NodeConfig]) -> list[Problem]:
    # The settings of a member that joined later are in its chain of epochs.
    return differing_settings(
        {node.node.name: (node.node.genesis, node.genesis) for node in nodes if not node.node.chain}
    )


def check_files(
    paths: Sequence[str | Path],
    engines: Engines,
    compare: Callable[[Sequence[NodeConfig]], list[Problem]] = _differing_members,
) -> list[Problem]:
    """Validate configuration files and return their problems.

    Directories are searched one level deep.

    `compare` is called with the valid nodes under each directory, and once with the nodes that `paths` names directly.
    """
    problems: list[Problem] = []
    named: dict[str, NodeConfig] = {}
    for path in map(Path, paths):
        own = [file for file in (path / GENESIS_FILE, path / NODE_FILE) if file.is_file()] if path.is_dir() else [path]
        below = sorted(path.glob(f"*/{NODE_FILE}"))
        named |= {node.path: node for file in own if (node := _check_file(file, engines, problems))}
        if nodes := [node for file in below if (node := _check_file(file, engines, problems))]:
            problems += compare(nodes)
        if not own and not below:
            message = f"this directory contains no {NODE_FILE} or {GENESIS_FILE}"
            problems.append(Problem(file=str(path), message=message))
    if named:
        problems += compare(list(named.values()))
    # Every node's file leads to the same genesis file, by its absolute path, and so to the same problems.
    distinct: dict[Problem, Problem] = {}
    for problem in problems:
        distinct.setdefault(msgspec.structs.replace(problem, file=str(Path(problem.file).absolute())), problem)
    return list(distinct.values())


def refuse_unjoined(directory: Path) -> None:
    """Raise ConfigurationError if the directory belongs to an organization that has not joined its cluster."""
    if (directory / PUBLIC_FILE).is_file() and not any(directory.glob("*.toml")):
        raise ConfigurationError(f"{directory} has not joined a cluster: first run `bftkit org join`")


def refuse_retired(directory: Path) -> None:
    """Raise ConfigurationError if the directory belongs to a member that has left its cluster."""
    if (directory / RETIRED_FILE).is_file() and not (directory / NODE_FILE).is_file():
        raise ConfigurationError(f"{directory} is retired: its member has left the cluster and cannot be restarted")


def engine_options(genesis: GenesisConfig, engine: EngineSpec) -> Any:
    """Convert the engine options in a genesis file to the engine's options type.

    Raises:
        ConfigurationError: The engine does not accept these options.
    """
    try:
        return msgspec.convert(genesis.engine_options, engine.options_type)
    except msgspec.ValidationError as error:
        raise ConfigurationError(f"invalid engine options: {error}") from error


def epoch_config(genesis: GenesisConfig, engine: EngineSpec, epoch: int) -> EpochConfig:
    """Return the configuration of an epoch with the members and settings of this genesis file."""
    is_restored = genesis.start != StartSection()
    version = genesis.start.application_version if is_restored else genesis.cluster.first_application_version
    return EpochConfig(
        cluster=genesis.cluster.id,
        epoch=epoch,
        engine=genesis.cluster.engine,
        engine_version=engine.version,
        fault_model=engine.fault_model,
        options=canonical(engine_options(genesis, engine)),
        members=tuple(member.member() for member in genesis.members),
        limits=genesis.limits.limits(),
        operators=genesis.operators.operators(),
        authorities=genesis.first_authorities(),
        application=genesis.cluster.required_application(),
        application_version=version,
        governed=Governed(genesis.cluster.min_faults or 0) if genesis.cluster.application_governs else msgspec.UNSET,
    )


def first_genesis(genesis: GenesisConfig, engine: EngineSpec) -> Genesis:
    """Build the first epoch's `Genesis` from a genesis file.

    Raises:
        ConfigurationError: The engine options are invalid.
    """
    start, arguments = genesis.start, encode_arguments(genesis.genesis_arguments)
    return Genesis(epoch_config(genesis, engine, 0), start.checkpoint(), bytes.fromhex(start.origin), arguments)


def _errors(problems: Sequence[Problem]) -> int:
    return sum(problem.severity == "error" for problem in problems)


def _check_file(path: Path, engines: Engines, problems: list[Problem]) -> NodeConfig | None:
    """Validate a configuration file and append its problems to `problems`.

    Returns:
        The node's settings if the file is a valid node configuration, otherwise None.
    """
    # The file may have any name, so tell genesis files from node files by their tables.
    content = ConfigFile(path, []).content
    if "members" in content or "cluster" in content or (not content and path.name == GENESIS_FILE):
        _read_genesis(path, engines, problems)
        return None
    found: list[Problem] = []
    try:
        if config := _read_node(path, engines, found):
            _check_data_dir(config.node.data)
    except UnsupportedFormat as error:
        config, found = None, [Problem(file=str(path), message=str(error))]
    problems += found
    return config


def _read_genesis(path: Path, engines: Engines, problems: list[Problem]) -> GenesisConfig | None:
    """Read a genesis file and append its problems to `problems`.

    Returns:
        The settings, or None if the file has errors.
    """
    # The list may hold errors of other files, which must not count for this one.
    before = _errors(problems)
    file = ConfigFile(path, problems)
    if not file.is_readable:
        return None
    for index, message in remove_powers(file.content):
        file.note(("members", index, "power"), message)
    values = file.table((), file.content, GenesisConfig)
    # `values` lacks each invalid key, so the defaults take its place and the checks below can still run.
    cluster, limits = values.get("cluster", {}), msgspec.convert(values.get("limits", {}), LimitsSection).limits()
    cluster["engine"], values["engine_options"] = check_engine(file, cluster, engines)
    members = values.get("members", [])
    _check_duplicates(file, members)
    _check_operators(file, values.get("operators", {}))
    engine = engines.get(cluster["engine"])
    if engine is not None and "members" in values:
        _check_quorum(file, len(members), engine.fault_model, cluster.get("min_faults"))
        if _errors(problems) == before:
            # Only valid members and options can be converted to what the engine expects.
            _check_membership(file, members, engine, values["engine_options"], limits)
        check_schedule(file, values, engines, engine, len(members))
    for name, message in limits_problems(limits):
        file.note(("limits", name), message)
    try:
        encode_arguments(values.get("genesis_arguments"))
    except ConfigurationError as error:
        file.note(("genesis_arguments",), str(error), at_key=True)
    if _errors(problems) > before:
        return None
    genesis = msgspec.convert(values, GenesisConfig)
    replicas = [each.member() for each in genesis.members]
    if problem := authorities_problem(genesis.first_authorities(), replicas, genesis.operators.operators()):
        file.note(("authorities",) if genesis.authorities else ("members",), problem, at_key=True)
        return None
    return genesis


def _check_duplicates(file: ConfigFile, members: Sequence[Values]) -> None:
    """Report members that share a name, a public key or an address."""
    for words, keys, normal in _UNIQUE:
        seen: dict[str, KeyPath] = {}
        for path, value in _member_values(members, keys):
            first = seen.setdefault(normal(value), path)
            if first != path:
                line = file.positions.value(first).line
                file.note(path, f'{words} "{value}" is used twice', f"it is already {dotted(first)} on line {line}")


_UNIQUE: tuple[tuple[str, tuple[str, ...], Callable[[str], str]], ...] = (
    ("the name", ("name",), str),
    ("the public key", ("public_key",), str.lower),
    ("the address", ("peer_address", "client_address"), address_key),
)


def _member_values(members: Sequence[Values], keys: Sequence[str]) -> Iterator[tuple[KeyPath, str]]:
    for number, member in enumerate(members):
        for name in keys:
            if member.get(name):
                yield ("members", number, name), member[name]


def _check_operators(file: ConfigFile, operators: Values) -> None:
    """Report a duplicate operator key, or a threshold that exceeds the number of operators."""
    keys, threshold = [key.lower() for key in operators.get("keys", ())], operators.get("threshold", 1)
    twice = next((key for key in keys if keys.count(key) > 1), None)
    if twice is not None:
        file.note(("operators", "keys"), f'the operator\'s key "{twice}" is used twice')
    elif threshold > max(1, len(keys)):
        place: KeyPath = ("operators", "threshold")
        file.note(place, f"threshold {threshold} exceeds the number of operators ({len(keys)})")


def _check_quorum(file: ConfigFile, members: int, fault_model: FaultModel, min_faults: int | None) -> None:
    """Report a group that is too small for `min_faults`, and warn about members that add no fault tolerance."""
    place: KeyPath = ("cluster", "min_faults") if min_faults is not None else ("members",)
    if members < 1:
        file.note(("members",), "a group needs at least one member")
        return
    wanted = min_faults if min_faults is not None else int(fault_model is FaultModel.BYZANTINE)
    needed = members_needed(fault_model, wanted)
    if members < needed:
        hint = f"add {needed - members} members" if needed - members > 1 else "add 1 member"
        if min_faults is None:
            hint += ", or set min_faults = 0 in [cluster] if the group need not tolerate a fault"
        message = f"{members} members cannot tolerate {wanted} {fault_model.value} faults: you need {needed}"
        file.note(place, message.replace(" 1 byzantine faults", " 1 byzantine fault"), hint, at_key=min_faults is None)
        return
    faults = Quorum.of(fault_model, members).faults
    if fault_model is FaultModel.BYZANTINE and not faults:
        message = f"{members} members tolerate no byzantine fault"
        file.note(place, message, f"use {members_needed(fault_model, 1)} or more", severity="warning", at_key=True)
    elif fault_model is FaultModel.CRASH and members % 2 == 0:
        message = f"{members} members tolerate no more crashes than {members - 1} would"
        file.note(place, message, "use an odd number of members", severity="warning", at_key=True)


def _check_membership(
    file: ConfigFile, members: Sequence[Values], engine: EngineSpec, options: Values, limits: Limits
) -> None:
    """Report leader shares or a checkpoint interval that could stall the engine permanently."""
    sections = msgspec.convert(members, tuple[MemberSection, ...])
    membership = Membership(tuple(section.member() for section in sections), engine.fault_model)
    chosen = msgspec.convert(options, engine.options_type)
    problem = engine.leaders_problem(membership, chosen)
    if problem is not None:
        heaviest = max(sections, key=lambda section: section.leader_share).name
        file.note(
            ("members", [each["name"] for each in file.content["members"]].index(heaviest), "leader_share"), problem
        )
    problem = engine.window_problem(EngineContext(0, membership, chosen, limits))
    if problem is not None:
        file.note(("limits", "checkpoint_interval"), problem)


def _read_node(path: Path, engines: Engines, problems: list[Problem], *, check_keys: bool = True) -> NodeConfig | None:
    """Read a node's configuration files and append their problems to `problems`.

    Returns:
        The settings, or None if any file has errors.
    """
    before = _errors(problems)
    file = ConfigFile(path, problems)
    if not file.is_readable:
        return None
    values = file.with_environment(NodeFile)
    directory = path.absolute().parent
    node = values.get("node", {})
    genesis = None
    genesis_path = directory / node.get("genesis", GENESIS_FILE)
    if genesis_path.is_file():
        genesis = _read_genesis(genesis_path, engines, problems)
    else:
        file.note(("node", "genesis"), f"there is no genesis file at {genesis_path}")
    names = [member.name for member in genesis.members] if genesis else []
    chain = str(directory / node["chain"]) if node.get("chain") else ""
    if chain and not Path(chain).is_file():
        file.note(
            ("node", "chain"),
            f"there is no chain of epochs at {chain}",
            "create it with `bftkit engine history --export`",
        )
    # A member that joined later is not in the genesis file, but in the chain of epochs.
    if genesis and not chain and "name" in node and node["name"] not in names:
        file.note(("node", "name"), f'the genesis has no member "{node["name"]}"', did_you_mean(node["name"], names))
    if genesis and "name" in node:
        check_addresses(file, msgspec.convert(node, NodeSection), values.get("peers", {}), genesis)
    written = msgspec.structs.asdict(msgspec.convert(values.get("keys", {}), KeysSection))
    keys = {name: str(directory / value) if value else "" for name, value in written.items()}
    signer = msgspec.convert(values.get("signer", {}), SignerSection)
    if signer.address and not re.fullmatch("[0-9a-fA-F]{64}", signer.public_key):
        file.note(("signer", "public_key"), "a node with a signer needs signer.public_key, as 64 hex digits")
    if check_keys:
        needed = keys | {"consensus": ""} if signer.address else keys
        _check_key_files(file, needed, insecure=values.get("runtime", {}).get("insecure", False))
    if genesis is None or _errors(problems) > before:
        # Report an incompatible data directory instead: another release's keys look like typos, but fixing them would
        # not let the node start.
        _check_data_dir(directory / node.get("data", DATA_DIR))
        return None
    settings = msgspec.convert(values, NodeFile)
    data = str(directory / settings.node.data)
    start_dir = settings.node.start_dir and str(directory / settings.node.start_dir)
    sections = {field: getattr(settings, field) for field in NodeFile.__struct_fields__}
    sections["node"] = msgspec.structs.replace(
        settings.node, genesis=str(genesis_path), chain=chain, data=data, start_dir=start_dir
    )
    sections["keys"] = KeysSection(**keys)
    sections["signer"] = msgspec.structs.replace(
        signer, address=signer_address_in(directory, signer.address), certificates=str(directory / signer.certificates)
    )
    return NodeConfig(path=str(path.absolute()), genesis=genesis, **sections)


_PRIVATE_KEYS = ("consensus", "tls_key", "operator")


def _check_key_files(file: ConfigFile, keys: Mapping[str, str], *, insecure: bool) -> None:
    """Report missing key files, and private key files that other users can read.

    TLS files are not required in insecure mode.
    """
    for name, value in keys.items():
        target = Path(value)
        place: KeyPath = ("keys", name)
        if not value:
            continue  # no operator key, or a key held by a signer
        if not target.is_file():
            if name in ("consensus", "operator") or not insecure:
                file.note(place, f"keys.{name}: there is no file {value}")
        elif name in _PRIVATE_KEYS and (problem := private_file_problem(target, target.stat())):
            file.note(place, f"keys.{name}: {problem[0]}", problem[1])


def _check_data_dir(directory: str | Path) -> None:
    from bftkit.host.storage.existing import check_dir  # clients load this module too, and need no storage

    check_dir(directory)
