"""Write the files of a new cluster: keys, certificates, genesis, and a directory for each node and for a client.

::

    net/README.md                    what to copy to which machine
    net/genesis.toml                 the configuration that all members share (each directory has a copy)
    net/n0/bftkit.toml, n0/keys/     a node: everything it needs, so the directory can be moved to its machine
    net/client/client.toml, keys/    a client
    net/operator/signing.key         signs reconfigurations, such as another engine; it stays with the operator
    net/operator/tls/                the operator's certificate, which members admit beyond their limits
    net/operator-2/                  the same for a second operator, where there are several
    net/authority/                   the private certificate authority; it stays with the operator
"""

import random
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from bftkit.admin.backup.initial_state import import_initial_state, move_start_files
from bftkit.admin.deploy import write_instructions
from bftkit.admin.node_dir import listen_for, write_identity, write_node
from bftkit.admin.placement import Placement, choose_leaders, place_groups
from bftkit.client.config import OPERATOR_TLS_DIR
from bftkit.core.engine import EngineSpec
from bftkit.core.genesis_arguments import encode_arguments
from bftkit.core.ids import MAX_GROUPS
from bftkit.core.membership import name_problem
from bftkit.errors import ConfigurationError
from bftkit.host.config.addresses import next_port
from bftkit.host.config.chain_file import GENESIS_FILE
from bftkit.host.config.file_format import FORMAT_LINES
from bftkit.host.config.genesis_schema import AuthoritySection, GroupSection
from bftkit.host.config.groups import PORTS_PER_GROUP, group_genesis
from bftkit.host.config.loader import (
    ClusterSection,
    GenesisConfig,
    LimitsSection,
    MemberSection,
    OperatorsSection,
    epoch_config,
    load_genesis,
    render_genesis,
)
from bftkit.host.config.render import toml_key, toml_value
from bftkit.host.config.schema import reachable_address_rule, split_address
from bftkit.host.network.credentials import (
    Credentials,
    certificate_digest,
    create_authority,
    issue,
    write_authority,
    write_credentials,
    write_signing_key,
)
from bftkit.host.storage.plain_file import create_file
from bftkit.node.backup.progress import ShowProgress, log_progress
from bftkit.node.load_application import name_at, try_genesis
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import SigningKey

DEFAULT_BASE_PORT = 27100
"""First port of a testnet.

Node i uses this port + 2 * i for peers, and the next port for clients.
"""

_NON_EPHEMERAL_PORTS = range(16_384, 32_768)
"""Ports below the ephemeral port ranges of Linux, macOS and Windows."""
_BLOCK = 8
"""Number of ports per reservation block.

`_NON_EPHEMERAL_PORTS` starts at a multiple of this number.
"""
_reserved_ends: list[int] = []
"""The exclusive end of each port range that this process has reserved."""
_RESERVED = re.compile(r"clients?|authority|container|renewed|operator(-[0-9]+)?|readme\.md|.*\.(toml|json)")
"""File and directory names in a cluster directory that cannot be used as member names."""
HOST = "127.0.0.1"
CLIENT_NAME = "client"
AUTHORITY_DIR = "authority"
"""Subdirectory of the cluster directory that holds the certificate authority."""
ISSUED_DIR = "issued"
"""Subdirectory of the CA directory that records every certificate issued to a client, observer or operator."""
CLIENTS_DIR = "clients"
"""Subdirectory of the cluster directory that holds additional clients."""
OPERATOR_DIR = "operator"
"""Subdirectory of the cluster directory that holds the operator's credentials."""
OPERATOR_KEY_FILE = "signing.key"


class NewCluster(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for creating a cluster."""

    replicas: int = 4
    """The number of members to create on this machine if `machines` is empty."""
    machines: dict[str, str] = {}
    """Each member's peer address as "host:port", by name.

    Clients use the next port.
    """
    groups: int = 1
    """The number of consensus groups.

    A cluster with several groups is sharded, and each machine needs two consecutive ports per group.
    """
    replication: int = 0
    """Number of members per group, or 0 to use all machines."""
    failure_domains: dict[str, str] = {}
    """The rack or zone of each machine, by name.

    Each group is spread over as many domains as possible.
    """
    engine: str = "pbft"
    base_port: int = DEFAULT_BASE_PORT
    """The first port, or 0 to choose free ports."""
    application: str = ""
    """The application class as "package.module:Class".

    If empty, the nodes may run any application. See `ClusterSection`.
    """
    genesis_arguments: dict[str, Any] = {}
    """Keyword arguments for the application's `@genesis` method, as TOML values."""
    initial_state: Path | None = None
    """An export that holds the cluster's first state, instead of the `@genesis` methods."""
    application_governs: bool = False
    """Whether the application may change the members and the engine."""
    cluster_id: str = "testnet"
    options: dict[str, Any] = {}
    """The engine options that differ from their defaults."""
    limits: LimitsSection = LimitsSection()
    insecure: bool = False
    """Whether to disable TLS.

    Use this only for tests.
    """
    operators: int = 1
    threshold: int = 0
    """Number of operators that must sign a change, or 0 to require all."""


def write_testnet(directory: Path, cluster: NewCluster, show: ShowProgress = log_progress) -> GenesisConfig:
    """Write the files for a new cluster, and return the cluster's genesis.

    `show` receives the progress of importing the initial state.

    Raises:
        ConfigurationError: The directory exists and is not empty, or the cluster description is invalid.
    """
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ConfigurationError(f"{directory} exists and is not empty: choose a new or empty directory")
    spec = load_engine(cluster.engine)
    problem = _shape_problem(cluster, spec)
    if problem is not None:
        raise ConfigurationError(problem)
    machines = cluster.machines or _on_loopback(cluster)
    keys = {name: SigningKey.generate() for name in machines}
    operators = [SigningKey.generate() for _ in range(cluster.operators)]
    authority = create_authority(cluster.cluster_id)
    genesis = GenesisConfig(
        cluster=ClusterSection(
            id=cluster.cluster_id,
            engine=cluster.engine,
            application=cluster.application,
            application_name=name_at(cluster.application),
            application_governs=cluster.application_governs,
        ),
        engine_options=cluster.options,
        genesis_arguments=cluster.genesis_arguments,
        limits=cluster.limits,
        operators=OperatorsSection(
            keys=tuple(operator.public_key.hex() for operator in operators),
            threshold=cluster.threshold or max(1, cluster.operators),
        ),
        authorities=()
        if cluster.insecure
        else (AuthoritySection.of(authority.entry(each.public_key for each in operators)),),
        members=tuple(
            MemberSection(
                name=name,
                peer_address=address,
                client_address=next_port(address),
                public_key=keys[name].public_key.hex(),
                authority="" if cluster.insecure else authority.name,
            )
            for name, address in machines.items()
        ),
        groups=_groups(cluster, list(machines)),
    )
    if cluster.initial_state is None:
        governed = epoch_config(group_genesis(genesis, 0), spec, 0) if cluster.application_governs else None
        try_genesis(cluster.application, encode_arguments(cluster.genesis_arguments), cluster.limits.limits(), governed)
    text, checked = _write_genesis(directory, genesis, spec, cluster.initial_state, show)
    write_authority(authority, _directory(directory / AUTHORITY_DIR))
    for number, operator in enumerate(operators, 1):
        path = OPERATOR_DIR if number == 1 else f"{OPERATOR_DIR}-{number}"
        write_signing_key(_directory(directory / path) / OPERATOR_KEY_FILE, operator)
        credentials = issue(authority, "admin", path)
        record_issued(directory / AUTHORITY_DIR, path, credentials)
        write_credentials(credentials, directory / path / Path(OPERATOR_TLS_DIR).name)
    for name, address in machines.items():
        write_identity(directory / name, name, keys[name], authority)
        listen, domain = listen_for(address), cluster.failure_domains.get(name, "")
        write_node(directory / name, name, text, insecure=cluster.insecure, listen=listen, failure_domain=domain)
    credentials = issue(authority, "client", CLIENT_NAME, is_reader=True)
    record_issued(directory / AUTHORITY_DIR, CLIENT_NAME, credentials)
    write_client(directory / "client", CLIENT_NAME, credentials, text, insecure=cluster.insecure)
    if cluster.initial_state is not None:
        move_start_files(directory, checked)
    write_instructions(directory, checked)
    return checked


def with_port(address: str, port: int = DEFAULT_BASE_PORT) -> str:
    """Append `port` to an address that has no port.

    An empty address is returned unchanged.
    """
    return f"{address}:{port}" if address and (address.endswith("]") or ":" not in address) else address


def parse_members(texts: Iterable[str]) -> dict[str, str]:
    """Parse NAME=HOST[:PORT] strings into the format of `NewCluster.machines`.

    Raises:
        ConfigurationError: A string is malformed, or a name is reserved or repeated.
    """
    machines: dict[str, str] = {}
    for text in texts:
        name, _, address = text.partition("=")
        if not address:
            raise ConfigurationError(f"invalid member {text!r}: expected NAME=HOST[:PORT]")
        address = with_port(address)
        problem = name_problem(name) or reachable_address_rule(address)
        if name in machines:
            problem = f"{name} is named twice"
        elif _RESERVED.fullmatch(name):
            problem = f"{name} is reserved for another directory or file of the cluster"
        elif problem is None and split_address(address)[1] == 65_535:
            problem = "the port must be below 65535, because clients use the next port"
        if problem is not None:
            raise ConfigurationError(f"invalid member {text}: {problem}")
        machines[name] = address
    return machines


def _on_loopback(cluster: NewCluster) -> dict[str, str]:
    each = PORTS_PER_GROUP * cluster.groups
    ports = choose_ports(cluster.base_port, each * cluster.replicas)[::each]
    return {name: f"{HOST}:{port}" for name, port in zip(member_names(cluster.replicas), ports, strict=True)}


def _groups(cluster: NewCluster, machines: list[str]) -> tuple[GroupSection, ...]:
    for name, domain in cluster.failure_domains.items():
        if problem := name_problem(domain) if name in machines else f"the machines are {', '.join(machines)}":
            raise ConfigurationError(f"cannot set the failure domain {name}={domain}: {problem}")
    if cluster.groups == 1:
        return ()
    domains = {name: cluster.failure_domains.get(name, "") for name in machines}
    placed = place_groups([Placement(cluster.replication or len(machines))] * cluster.groups, domains)
    if idle := [name for name in machines if not any(name in members for members in placed)]:
        raise ConfigurationError(
            f"cannot place any group on {', '.join(idle)} with the given failure domains: increase --groups or "
            "--replication"
        )
    return tuple(
        GroupSection(members=(leader, *(name for name in members if name != leader)))
        for members, leader in zip(placed, choose_leaders(placed), strict=True)
    )


def _shape_problem(cluster: NewCluster, spec: EngineSpec) -> str | None:
    machines = len(cluster.machines) or cluster.replicas
    if not 1 <= cluster.groups <= MAX_GROUPS:
        return f"a cluster has from 1 to {MAX_GROUPS} groups, not {cluster.groups}"
    if cluster.replication > machines:
        return f"groups of {cluster.replication} members need as many machines, not {machines}"
    if 0 < cluster.groups * cluster.replication < machines:
        return f"the groups have {cluster.groups * cluster.replication} members in all, too few for {machines} machines"
    return size_problem(spec, cluster.replication or machines)


def size_problem(spec: EngineSpec, replicas: int) -> str | None:
    """Return an error message if the engine needs more than `replicas` members, or None."""
    if replicas >= spec.min_members:
        return None
    return f"{spec.name} needs at least {spec.min_members} members, not {replicas}"


def _write_genesis(
    directory: Path, genesis: GenesisConfig, spec: EngineSpec, initial_state: Path | None, show: ShowProgress
) -> tuple[str, GenesisConfig]:
    """Import the initial state, if any, and write the genesis file.

    Returns:
        The file's content, and the settings that a node loads from it.

    Raises:
        ConfigurationError: The genesis or the initial state is invalid. No files are left in that case.
    """
    was_there = directory.exists()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = directory / GENESIS_FILE

    def write(settings: GenesisConfig) -> tuple[str, GenesisConfig]:
        path.write_text(text := render_genesis(settings), encoding="utf-8")
        return text, load_genesis(path, {settings.cluster.engine: spec})

    try:
        written = write(genesis)
        if initial_state is None:
            return written
        path.unlink()  # a killed import must not leave the genesis of an empty cluster
        return write(import_initial_state(initial_state, genesis, spec, directory, show))
    except BaseException:
        path.unlink(missing_ok=True)
        if not was_there and not any(directory.iterdir()):
            directory.rmdir()
        raise


def member_names(replicas: int) -> list[str]:
    """Return the default member names n0, n1 and so on, zero-padded so that they sort numerically."""
    width = len(str(max(0, replicas - 1)))
    return [f"n{index:0{width}}" for index in range(replicas)]


def usual_base_port(replicas: int) -> int:
    """Return `DEFAULT_BASE_PORT` if the testnet's default ports are free, or 0 to request any free ports."""
    return DEFAULT_BASE_PORT if are_free(*range(DEFAULT_BASE_PORT, DEFAULT_BASE_PORT + 2 * replicas)) else 0


def are_free(*ports: int) -> bool:
    """Return whether all of `ports` can be bound on the loopback interface."""
    for port in ports:
        with socket.socket() as probe:
            # Without this option, a port counts as used for a while after its last connection has ended (TIME_WAIT).
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError:
                return False
    return True


def choose_ports(base_port: int, count: int) -> range:
    """Return `count` consecutive ports starting at `base_port`.

    If `base_port` is 0, find and reserve free ports. Reserved ports are outside the ephemeral range, so outgoing
    connections cannot take them while a node restarts.
    """
    if base_port:
        if base_port + count > 65536:
            raise ConfigurationError(
                f"{count} ports starting at {base_port} would exceed 65535: choose a lower base port"
            )
        return range(base_port, base_port + count)
    length = -(-count // _BLOCK) * _BLOCK
    starts = range(_NON_EPHEMERAL_PORTS.start, _NON_EPHEMERAL_PORTS.stop - length + 1, _BLOCK)
    # Reservations are never released, so allocate them contiguously to avoid fragmentation. Start at a random port: a
    # process with an adjacent range would take our ports next if this process exits before its nodes start.
    for start in (*_reserved_ends[-1:], *random.SystemRandom().sample(starts, len(starts))):
        if start in starts and _reserve(range(start, start + length)):
            _reserved_ends.append(start + length)
            return range(start, start + count)
    raise ConfigurationError(
        f"cannot find {count} consecutive free ports between {starts.start} and {_NON_EPHEMERAL_PORTS[-1]}: stop other "
        "local clusters or use fewer nodes"
    )


def _reserve(ports: range) -> bool:
    """Try to reserve whole blocks of ports until this process exits.

    Return False if any port is in use or already reserved. Because the nodes need the TCP ports, a block is reserved by
    binding a UDP socket to its first port.
    """
    with ExitStack() as stack:
        try:
            marks = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in ports[::_BLOCK]]
            for mark, port in zip(marks, ports[::_BLOCK], strict=True):
                mark.bind((HOST, port))
            for port in ports:
                stack.enter_context(socket.socket()).bind((HOST, port))
        except OSError:
            return False
        # `ExitStack` closes the sockets but not their detached descriptors. These stay open until the process ends, and
        # with them the reservation.
        for mark in marks:
            mark.detach()
    return True


def _directory(path: Path) -> Path:
    path.mkdir(mode=0o700)
    return path


def record_issued(authority: Path, name: str, credentials: Credentials) -> None:
    """Save a copy of an issued certificate in the CA directory for later revocation."""
    directory = authority / ISSUED_DIR / name
    try:
        for each in (directory.parent, directory):
            each.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"cannot create {directory}: {error.strerror}") from error
    certificate = credentials.certificate_pem
    create_file(directory / f"{certificate_digest(certificate).hex()}.pem", certificate, 0o644)


def write_client(
    directory: Path,
    name: str,
    credentials: Credentials,
    genesis: str,
    *,
    insecure: bool,
    peers: Mapping[str, str] | None = None,
    key: SigningKey | None = None,
) -> None:
    """Write a client directory, using `genesis` as the content of the genesis file.

    A new signing key is generated unless `key` is given.
    """
    keys = _directory(_directory(directory) / "keys")
    write_signing_key(keys / "signing.key", key or SigningKey.generate())
    write_credentials(credentials, keys)
    (directory / GENESIS_FILE).write_text(genesis, encoding="utf-8")
    lines = [
        "# A client of this cluster; paths are relative to this file.",
        *FORMAT_LINES,
        f'name = "{name}"',
        f'genesis = "{GENESIS_FILE}"',
        'keys = "keys"',
        "# Connect without TLS; for tests on one machine only.",
        f"insecure = {'true' if insecure else 'false'}",
        '# After machines have moved, add [peers] here with name = "host:port": a client address of a member.',
    ]
    if peers:
        lines += ["[peers]", *(f"{toml_key(member)} = {toml_value(address)}" for member, address in peers.items())]
    (directory / "client.toml").write_text("\n".join(lines) + "\n", encoding="utf-8")
