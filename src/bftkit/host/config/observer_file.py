"""The schema and loader of `observer.toml`, an observer's configuration file."""

import os
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from bftkit.core.membership import name_problem
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import GENESIS_FILE
from bftkit.host.config.errors import Problem, render
from bftkit.host.config.loader import NODE_FILE, RETIRED_FILE
from bftkit.host.config.node_schema import (
    MAX_CLIENTS,
    QUERY_TIMEOUT_S,
    HistorySection,
    MetricsSection,
    QueryTimeout,
    file_rule,
    skip_rule,
)
from bftkit.host.config.schema import RELOAD, RESTART, address_rule, key, optional_address_rule, reachable_address_rule
from bftkit.host.config.toml_file import ConfigFile
from bftkit.host.storage.plain_file import reading_files

OBSERVER_FILE = "observer.toml"


def dialled_address_rule(value: str) -> str | None:
    """Return an error message if an address is empty, malformed or a wildcard, otherwise None."""
    return address_rule(value) or reachable_address_rule(value)


def _seeds_rule(values: tuple[str, ...]) -> str | None:
    return next(filter(None, map(dialled_address_rule, values)), None) if values else "an observer needs a seed"


class ObserverSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[observer]`: the observer's addresses, upstream nodes and file locations."""

    name: Annotated[str, key("Name of the observer; must match its TLS certificate.", RESTART, name_problem)]
    address: Annotated[
        str, key("Address advertised to clients and other observers, host:port.", RESTART, dialled_address_rule)
    ]
    listen: Annotated[
        str,
        key(
            "Listen address, host:port; host 0.0.0.0 is all interfaces. Defaults to `address`.",
            RESTART,
            optional_address_rule,
        ),
    ] = ""
    seeds: Annotated[
        tuple[str, ...],
        key(
            "Addresses of observers or members, host:port. One reachable seed is enough to discover the rest.",
            RESTART,
            _seeds_rule,
        ),
    ]
    seeds_only: Annotated[bool, key("Connect only to the seeds.", RESTART)] = False
    max_observers: Annotated[int, key("Maximum number of downstream observers.", RESTART, ge=1, le=64)] = 8
    max_clients: Annotated[int, key("Maximum number of client connections.", RESTART, ge=1, le=100_000)] = MAX_CLIENTS
    query_timeout_s: QueryTimeout = QUERY_TIMEOUT_S
    genesis: Annotated[str, key("Path of the genesis file.", RESTART, file_rule)] = GENESIS_FILE
    data: Annotated[str, key("Directory for the state and the history.", RESTART, file_rule)] = "data/observer"
    signing_key: Annotated[
        str,
        key("Private key that signs the observer's address, and its votes if it becomes a member.", RESTART, file_rule),
    ] = "keys/consensus.key"
    certificates: Annotated[str, key("Directory of TLS credentials.", RESTART, file_rule)] = "keys/observer"
    insecure: Annotated[bool, key("Connect without TLS, for tests on one machine only.", RESTART)] = False
    skip: Annotated[str, key("Log entries to skip; must match the members' node.skip.", RESTART, skip_rule)] = ""
    log_level: Annotated[Literal["debug", "info", "warning", "error"], key("Minimum log level.", RELOAD)] = "info"


class ObserverFile(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `observer.toml`.

    Paths are relative to the file.
    """

    observer: ObserverSection
    metrics: MetricsSection = MetricsSection()
    history: HistorySection = HistorySection()


def is_observer(path: Path) -> bool:
    """Return whether a path is an observer's file, or the directory of an observer that has not become a member."""
    has_joined = os.path.lexists(path / NODE_FILE) or os.path.lexists(path / RETIRED_FILE)
    return path.name == OBSERVER_FILE or (os.path.lexists(path / OBSERVER_FILE) and not has_joined)


def refuse_observer(path: Path) -> None:
    """Reject an observer's path in a command that supports only members.

    Raises:
        ConfigurationError: `path` is an observer's directory or configuration file.
    """
    if is_observer(path):
        raise ConfigurationError(
            f"this command requires a member, but {path} is an observer; use `bftkit node run {path}` to run it (stop "
            f"it with SIGTERM or Ctrl-C), or `bftkit config check {path}` to check its files"
        )


@reading_files()
def load_observer_file(path: Path) -> ObserverFile:
    """Load an observer's configuration and make its paths absolute.

    `path` may be the configuration file or the observer's directory.

    Raises:
        ConfigurationError: The file has errors. The exception lists all of them.
    """
    path = path / OBSERVER_FILE if path.is_dir() else path
    problems: list[Problem] = []
    file = ConfigFile(path, problems)
    values = file.with_environment(ObserverFile) if file.is_readable else {}
    if any(problem.severity == "error" for problem in problems):
        raise ConfigurationError(render(problems), problems)
    found, directory = msgspec.convert(values, ObserverFile), path.absolute().parent
    paths = {
        name: str(directory / getattr(found.observer, name))
        for name in ("genesis", "data", "signing_key", "certificates")
    }
    return msgspec.structs.replace(found, observer=msgspec.structs.replace(found.observer, **paths))
