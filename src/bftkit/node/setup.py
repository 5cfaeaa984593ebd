"""Configure a node in code, without configuration files."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from bftkit.core.authority import Authority
from bftkit.core.epoch import Limits, Operators, powers_problem
from bftkit.core.membership import Member, sorted_by_name
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, EngineError
from bftkit.host.clock import SystemClock
from bftkit.host.config.engine_source import ConfiguredEngine, EngineSource
from bftkit.host.config.genesis_schema import (
    AuthoritySection,
    ClusterSection,
    GenesisConfig,
    LimitsSection,
    MemberSection,
    OperatorsSection,
)
from bftkit.host.config.loader import NodeConfig, first_genesis
from bftkit.host.config.node_schema import NodeSection, log_limit_rule
from bftkit.host.network.credentials import CredentialFiles
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.plain_file import decoding_file, write_json
from bftkit.node.components import AuditParts, NodeComponents
from bftkit.node.from_files import ENGINE_FILE, connected_parts
from bftkit.node.safety.data_dir import prepare_data_dir
from bftkit.node.safety.first_start import FirstStart
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import authorities_problem, operators_problem
from bftkit.replication.replica.settings import ReplicaSettings, ReplicaTuning

FIRST_ENGINE_FILE = "first-engine.json"
"""File name under which a node saves the engine of the first epoch, to which its log is bound."""


class NodeSetup(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one member, for `Node(setup, machine)`.

    Group-wide fields must match on all members.
    """

    name: str
    """Name of this member."""
    key: PrivateKey
    """The key that signs this member's votes.

    The matching public key must be listed in `members`.
    """
    data: Path
    """Directory for the log and snapshots."""
    tls: CredentialFiles | None
    """The TLS certificate and keys (see `bftkit.admin.read_credentials`).

    None disables TLS, which is safe only in local tests.
    """
    max_log_bytes: int | None = None
    """Maximum log size in bytes, or None to choose the size automatically.

    This field corresponds to `max_log_bytes` in the `[storage]` section.
    """

    members: tuple[Member, ...]
    """All members of the group."""
    addresses: Mapping[str, str]
    """Peer addresses as "host:port", keyed by member name.

    Include this member and at least one peer that knows the remaining addresses.
    """
    listen: str = ""
    """The address to bind, if it differs from this member's advertised address.

    `listen`, `client_address` and `client_listen` have the same meaning as in `[node]`.
    """
    client_address: str = ""
    client_listen: str = ""
    cluster: str
    """The cluster's name, which every signature covers."""
    engine: str = "pbft"
    """The consensus engine. A restart with another `engine` or other `options` approves a hot swap."""
    options: Mapping[str, Any] = {}
    """Engine options.

    Omitted options take their default values.
    """
    first_engine: tuple[str, Mapping[str, Any]] | None = None
    """The `engine` and `options` with which the group began. Only a member's first start after a hot swap needs it."""
    first_application_version: int = 1
    """The version of the application with which the group began. An upgrade does not change it."""
    genesis_arguments: Mapping[str, Any] = {}
    """Keyword arguments for the application's `@genesis` method."""
    limits: Limits = Limits()
    operators: Operators | None = None
    """The operators who may reconfigure the running group.

    By default, each member's `key` is also an operator key, and more than two thirds of them must sign. If the
    application governs, the default is `Operators()`, which has no operators.
    """
    operator_key: PrivateKey | None = None
    """The key in `operators` with which this node approves hot swaps, if it differs from `key`."""
    authorities: Sequence[Authority] = ()
    """The organizations of the first epoch; if there are several, each member must name its own.

    The default is the issuer of `tls`. List that authority here, with its first key, before you replace its key.
    """
    application_governs: bool = False
    """Whether the application may also change the membership and the engine."""

    def components(self) -> NodeComponents:
        """Validate the setup and build the node's components.

        Returns:
            The components, ready to pass to `Node`.

        Raises:
            ConfigurationError: The setup is invalid.
        """
        if self.max_log_bytes is not None and (problem := log_limit_rule(self.max_log_bytes)):
            raise ConfigurationError(f"invalid max_log_bytes: {problem}")
        if problem := operators_problem(self.operators or Operators()):
            raise ConfigurationError(f"invalid operators: {problem}")
        prepare_data_dir(self.data)  # before any file in it is read
        first_start, operators = FirstStart(self.data), self._operators()
        try:
            complete = _with_defaults(self.engine, self.options)
            # Keep only the options that were given: the others may change with the engine's defaults.
            given = {name: complete.options.get(name) for name in self.options}
            choice, first = ConfiguredEngine(self.engine, given).as_stored(), self._first_engine(first_start)
            spec, config = load_engine(first.engine), self._config(first, operators)
            genesis = first_genesis(config.genesis, spec)
            settings = ReplicaSettings.of(self.name, genesis, spec, ReplicaTuning(max_log_bytes=self.max_log_bytes))
        except (ValueError, EngineError) as error:
            raise ConfigurationError(str(error)) from error
        if problem := authorities_problem(genesis.config.authorities, genesis.config.members, operators):
            raise ConfigurationError(f"invalid authorities: {problem}")
        if self.key.public_key != settings.membership.public_key(settings.own):
            raise ConfigurationError(f"`key` does not match the public key for {self.name} in `members`")
        if not (self.listen or self.addresses.get(self.name)):
            raise ConfigurationError(f"`addresses` has no entry for {self.name}; add one or set `listen`")
        parts = connected_parts(config, settings, genesis, self.key, self.tls, SystemClock())
        if first_start.is_allowed():
            write_json(self.data / FIRST_ENGINE_FILE, first)
        signs = self.operator_key is not None or self.key.public_key in operators.keys
        return msgspec.structs.replace(
            parts,
            first_start=first_start,
            operators=(self.operator_key or self.key,) if signs else (),
            engine_sources=(EngineSource("the setup", lambda: choice, self.data / ENGINE_FILE),),
            audit=AuditParts(storage=FileStorage(str(self.data)), keep_files=config.audit.keep_files),
        )

    def _operators(self) -> Operators:
        if self.operators is not None or self.application_governs:
            return self.operators or Operators()
        return Operators(
            tuple(each.public_key for each in sorted_by_name(self.members)), 2 * len(self.members) // 3 + 1
        )

    def _first_engine(self, first_start: FirstStart) -> ConfiguredEngine:
        path = self.data / FIRST_ENGINE_FILE
        if first_start.is_allowed() or not path.is_file():
            return _with_defaults(*(self.first_engine or (self.engine, self.options)))
        with decoding_file(path, "record of the first engine"):
            return msgspec.json.decode(path.read_bytes(), type=ConfiguredEngine)

    def _config(self, first: ConfiguredEngine, operators: Operators) -> NodeConfig:
        """Convert this setup to the equivalent of loaded configuration files."""
        if problem := powers_problem(self.members):
            raise ConfigurationError(problem)
        authorities = self.authorities
        if self.tls is not None and not authorities:
            authorities = [Authority(self.tls.grant.authority, (self.tls.grant.issuer,), operators.keys)]
        only = authorities[0].name if len(authorities) == 1 else ""
        if self.operators is None and operators.keys:
            owners = {each.public_key: each.authority or only for each in self.members}
            authorities = [
                msgspec.structs.replace(
                    each, operators=each.operators or tuple(key for key in operators.keys if owners[key] == each.name)
                )
                for each in authorities
            ]
        members = (
            MemberSection(
                name=member.name,
                peer_address=self.addresses.get(member.name, ""),
                public_key=member.public_key.hex(),
                leader_share=member.leader_share,
                authority=member.authority or only,
            )
            for member in self.members
        )
        return NodeConfig(
            path="",
            node=NodeSection(
                name=self.name,
                data=str(self.data),
                address=self.addresses.get(self.name, ""),
                listen=self.listen,
                client_address=self.client_address,
                client_listen=self.client_listen,
            ),
            peers=dict(self.addresses),
            genesis=GenesisConfig(
                cluster=ClusterSection(
                    id=self.cluster,
                    engine=first.engine,
                    first_fault_model=load_engine(first.engine).fault_model.value,
                    first_application_version=self.first_application_version,
                    application_governs=self.application_governs,
                ),
                engine_options=first.options,
                genesis_arguments=dict(self.genesis_arguments),
                limits=LimitsSection(**msgspec.structs.asdict(self.limits)),
                operators=OperatorsSection(
                    keys=tuple(key.hex() for key in operators.keys), threshold=operators.threshold
                ),
                authorities=tuple(map(AuthoritySection.of, authorities)),
                members=tuple(members),
            ),
        )


def _with_defaults(engine: str, options: Mapping[str, Any]) -> ConfiguredEngine:
    """Validate an engine's options, and complete them as the loader of genesis files does, where TOML has no null."""
    complete = msgspec.to_builtins(msgspec.convert(dict(options), load_engine(engine).options_type))
    return ConfiguredEngine(engine, {name: value for name, value in complete.items() if value is not None})
