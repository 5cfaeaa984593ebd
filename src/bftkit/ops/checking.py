"""Check the files of homes without starting a node, and name the risks of a genesis."""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations, permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

lazy import tomlkit

from bftkit.chain import (
    Genesis,
    ValidatorConfig,
    check_addresses,
    check_genesis,
    read_config,
    read_genesis,
    read_private_key,
)
from bftkit.core.quorum import FaultModel, members_needed
from bftkit.errors import ConfigurationError, EngineError
from bftkit.ops.addresses import Address
from bftkit.ops.home import Home
from bftkit.ops.identity import Identity
from bftkit.ops.kind import Kind
from bftkit.platform import is_writable_by_all
from bftkit.plugins import engine_if_installed, load_engine
from bftkit.signatures import SigningKey

_STATED_HASH = re.compile(r"# The genesis with the hash ([0-9a-f]{64})\.")


class ConfigProblem(NamedTuple):
    """An error, which keeps a node from working, or a warning."""

    level: Literal["error", "warning"]
    node: str
    """The name of the node's directory, or "" for a problem of the whole chain."""
    text: str


def check_engines(genesis: Genesis) -> None:
    """Raise ConfigurationError unless the engines of a genesis are installed and can run."""
    check_genesis(genesis)
    for name in genesis.majority_engines:
        try:
            fault_model = load_engine(name).fault_model
        except EngineError as error:
            raise ConfigurationError(f"majority_engines: {error}") from error
        if fault_model is not FaultModel.CRASH:
            raise ConfigurationError(f"majority_engines is for crash-tolerant engines, such as raft, but not {name}")


def risks_of(genesis: Genesis, organizations: Mapping[str, Sequence[bytes]] | None = None) -> list[str]:
    """Return a sentence for each way in which one party can halt, control or fork a new chain.

    Args:
        genesis: The genesis.
        organizations: The public keys of each organization. By default, each validator is one.
    """
    validators, risks = genesis.validator_set, list[str]()
    engine = engine_if_installed(genesis.engine)
    quorum, total = validators.quorum_under(engine), sum(validators.powers.values())
    owners = organizations or {key.hex()[:12]: [key] for key in validators.keys}
    members = {name: [validators.indices[key] for key in keys if key in validators] for name, keys in owners.items()}
    if essential := [name for name, indices in members.items() if not quorum.tolerates(indices)]:
        shares = ", ".join(f"{name} ({quorum.power_of(members[name])} of {total})" for name in essential)
        needed = members_needed(validators.fault_model, 1, None if engine is None else engine.fault_bound)
        advice = {3: "three", 4: "four", 6: "six"}.get(needed, needed)
        risks.append(
            f"the chain halts if any one of these fails or refuses, because of its power: {shares}; it takes {advice} "
            "organizations with equal power to tolerate one"
        )
    if len(members) > 1:
        risks += [
            f"{name} can certify blocks alone" for name in essential if validators.quorum.is_quorum(members[name])
        ]
    if names := ", ".join(genesis.majority_engines):
        risks.append(f"under {names}, a majority certifies blocks, so one Byzantine validator can fork the chain")
    return risks


class _Inspection:
    """The problems of one home, and what the comparison with other homes needs."""

    def __init__(self, home: Home, find_kind: Callable[[Home], Kind | None]) -> None:
        self.home, self.problems = home, list[ConfigProblem]()
        self.settings: dict[str, Any] = {}
        self.kind: Kind | None = None
        self.genesis: Genesis | None = None
        self.config: ValidatorConfig | None = None
        self.key: bytes | None = None
        self.servers: dict[str, Address] = {}
        self.address: Address | None = None
        """Where peers reach the node."""
        self.machine = ""
        """The host that the node advertises, "" for this machine, or the home's path if it hides elsewhere."""
        self.data_dir = os.path.realpath(home.data_dir)
        with self._noting():
            self.settings = home.settings()
            with self._noting():
                self.kind = find_kind(home)
            self._check_genesis()
            self._check_settings()
            self._check_addresses()
            self._check_keys()
            self._check_permissions()
            for text in self.kind.check(home) if self.kind else ():
                self.add("error", text)

    def add(self, level: Literal["error", "warning"], text: str) -> None:
        if not any(text.endswith(each.text) for each in self.problems):  # several checks may meet one error
            self.problems.append(ConfigProblem(level, self.home.path.name, text))

    @contextmanager
    def _noting(self, setting: str = "") -> Iterator[None]:
        try:
            yield
        except (ConfigurationError, EngineError, OSError) as error:
            self.add("error", f"{self.home.config_file}: {setting}: {error}" if setting else str(error))

    def _check_genesis(self) -> None:
        file = self.home.genesis_file
        with self._noting():
            if not file.exists():
                if self.kind and self.kind.writes_genesis(self.home):
                    return
                self.home.config()  # raises an error with the next step
            self.genesis = read_genesis(file)
            stated = _STATED_HASH.match(file.read_text(encoding="utf-8"))
            if stated and stated[1] != self.genesis.hash.hex():
                self.add("error", f"{file} was edited: it no longer has the hash in its first line")
            check_engines(self.genesis)

    def _check_settings(self) -> None:
        """Read each setting alone, because `read_config` stops at the first error."""
        genesis = self.genesis or Genesis("unknown", {SigningKey.generate().public_key: 1})
        with TemporaryDirectory() as directory:
            file = Path(directory, "node.toml")
            for name in self.settings:
                group = [name, "engine"] if name == "engine_options" and "engine" in self.settings else [name]
                file.write_text(tomlkit.dumps({each: self.settings[each] for each in group}), encoding="utf-8")
                try:
                    read_config(file, genesis=genesis)
                except ConfigurationError as error:
                    self.add("error", str(error).replace(str(file), str(self.home.config_file)))
        with self._noting():
            self.config = read_config(self.home.config_file, genesis=genesis)
        self._check_engine()

    def _check_engine(self) -> None:
        if isinstance(engine := self.settings.get("engine"), str):
            with self._noting("engine"):
                load_engine(engine)
                if self.config is not None and self.genesis is not None:
                    options = self.config.engine_options or {}
                    check_genesis(Genesis("check", self.genesis.validators, engine=engine, engine_options=options))

    def _check_addresses(self) -> None:
        texts = {name: self.settings.get(name) for name in ("listen", "monitor", "advertise")}
        with suppress(ConfigurationError):  # `Kind.check` reports it
            urls = self.kind.addresses(self.home) if self.kind else {}
            texts |= {name: url.rpartition("://")[2] for name, url in urls.items() if not url.startswith("unix:")}
        for name, text in texts.items():
            if isinstance(text, str):
                with self._noting(name):
                    self.servers[name] = Address.parse(text)
        for name in ("seeds", "sentries"):
            for address in addresses if isinstance(addresses := self.settings.get(name), list) else ():
                with self._noting(name):
                    Address.parse(str(address))
        self.address = public = self.servers.pop("advertise", self.servers.get("listen"))
        if public and public.is_wildcard:
            self.add("error", f"peers cannot dial {public}: set advertise to this machine's name or IP address")
        elif self.config is not None and not self.problems:
            with self._noting():
                check_addresses(self.config)
                if not all(Address.parse(each).is_loopback for each in self.config.sentries):
                    self.machine = str(self.home.path)
        if public:
            self.machine = "" if public.is_loopback else public.host
        for first, second in combinations(self.servers, 2):
            if _overlap(self.servers[first], self.servers[second]):
                self.add("error", f"{first} and {second} both use the port {self.servers[first].port}")

    def _check_keys(self) -> None:
        home, identity = self.home, None
        if home.public_file.exists():
            with self._noting():
                self.key = (identity := Identity.verified(home.public_file)).public_key
        if self.kind is not None:  # a program that starts itself may keep its key in any form
            with self._noting():
                self.key = home.key().public_key
                if identity and identity.public_key != self.key:
                    self.add("error", f"{home.public_file} names another key than the one in {home.key_file.name}")
        if identity and identity.address and self.settings.get("sentries"):
            advice = "set sentries again with `bftkit config set`, which replaces the file"
            self.add("warning", f"{home.public_file} still has the address of this hidden node; {advice}")
        if identity and identity.call_key:
            with self._noting():
                if read_private_key(home.call_key_file).public_key.hex() != identity.call_key:
                    self.add("warning", f"{home.public_file} names another call key than the one in call.key")
        if self.genesis and self.config and self.key:
            if self.config.public and self.key in self.genesis.validators:
                self.add("warning", "public = true opens a validator to every stranger; set it only on a full node")
            is_dialled = self.config.listen and not self.config.seeds and not self.config.sentry_for
            if is_dialled and self.genesis.validators.keys() - {self.key}:
                self.add("warning", "seeds is empty, so the node has no peer until one dials it")

    def _check_permissions(self) -> None:
        home = self.home
        for path in (home.path, home.config_file, home.genesis_file, home.data_dir):
            with suppress(OSError):
                if is_writable_by_all(path.stat()):
                    self.add("error", f"every user may change {path}; run: chmod o-w {path}")
        nearest = next(each for each in (home.data_dir, *home.data_dir.parents) if os.path.lexists(each))
        if not nearest.is_dir() or not os.access(nearest, os.W_OK):
            self.add("error", f"the node cannot write its data, because {nearest} is not a writable directory")


def _overlap(first: Address, second: Address) -> bool:
    """Return whether two servers on one machine cannot bind both addresses."""
    if first.port != second.port or first.port == 0:
        return False
    hosts = {"127.0.0.1" if each.host == "localhost" else each.host for each in (first, second)}
    return len(hosts) == 1 or first.is_wildcard or second.is_wildcard


def _compare(first: _Inspection, second: _Inspection) -> None:
    """Add to the second home each of its conflicts with the first."""
    other = first.home.path.name
    if first.key and first.key == second.key:
        second.add("error", f"it has the same key as {other}; two nodes with one key sign conflicting votes")
    if first.machine == second.machine:
        if first.data_dir == second.data_dir:
            second.add("error", f"it has the same data_dir as {other}")
        for name, address in second.servers.items():
            for theirs in [each for each in first.servers if _overlap(address, first.servers[each])]:
                second.add("error", f"{name} uses the port {address.port}, as {theirs} of {other} does")


def _check_sentry(node: _Inspection, sentry: _Inspection) -> None:
    """Add an error to the second home if the first takes it for its sentry in vain."""
    if node.config and node.key and sentry.config and node.key not in sentry.config.sentry_for:
        addresses = {str(sentry.address), str(sentry.servers.get("listen"))}
        if addresses.intersection(node.config.sentries):
            sentry.add("error", f"{node.home.path.name} names it as a sentry, but sentry_for lacks {node.key.hex()}")


def _shared(node: _Inspection) -> dict[str, object]:
    """Return the values that must be the same at all nodes of a chain, as far as they are readable."""
    values: dict[str, object] = {"genesis": node.genesis.hash} if node.genesis else {}
    if node.config:
        values["leader_timeout_ms"] = node.config.leader_timeout_ms
    if node.kind:
        values |= {f"application.{name}": node.settings["application"].get(name) for name in node.kind.shared_settings}
    return values


def _commonest(name: str, shared: Sequence[Mapping[str, object]]) -> object:
    """Return the value that most nodes have. It may be a table, which a `Counter` cannot hold."""
    given = [each[name] for each in shared if name in each]
    return max(given, key=given.count)


def check_homes(homes: Sequence[Home], find_kind: Callable[[Home], Kind | None]) -> list[ConfigProblem]:
    """Return all problems of some homes of one chain, and the conflicts between them.

    Args:
        homes: The nodes.
        find_kind: Returns a home's kind, or None if a program of the operator starts the node.
    """
    nodes = [_Inspection(home, find_kind) for home in homes]
    for first, second in combinations(nodes, 2):
        _compare(first, second)
    for first, second in permutations(nodes, 2):
        _check_sentry(first, second)
    shared = [_shared(node) for node in nodes]
    commonest = {name: _commonest(name, shared) for name in set[str]().union(*shared)}
    for node, values in zip(nodes, shared, strict=True):
        for name, value in values.items():
            if value != (usual := commonest[name]):
                other = nodes[[each.get(name, ...) for each in shared].index(usual)].home.path.name
                node.add("warning" if name == "leader_timeout_ms" else "error", f"{name} differs from that of {other}")
        is_listed = any(node.key in each.config.allowed_peers for each in nodes if each.config)
        is_listed |= bool(node.config and node.config.sentry_for)  # it gets the blocks from its validator
        if node.genesis and node.key and node.key not in node.genesis.validators and not is_listed:
            node.add(
                "warning",
                f"the key {node.key.hex()} is not in the genesis; unless it has power by now, this is a full node, "
                "which the validators must admit with `bftkit config allow`",
            )
    return [problem for node in nodes for problem in node.problems]
