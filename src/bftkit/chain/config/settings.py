"""The settings of one node, as an object."""

import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from pathlib import Path
from types import NoneType
from typing import Any, Literal

from bftkit.chain.formats.block import EngineChoice
from bftkit.chain.formats.genesis import Genesis, check_ranges
from bftkit.chain.protocol.settings import StateSync
from bftkit.chain.storage.interface import Storage
from bftkit.core.public_key import public_key_problem
from bftkit.core.spelling import plugin_name
from bftkit.errors import ConfigurationError

LIVE_SETTINGS = (
    ("engine", "engine_options"),
    ("seeds",),
    ("allowed_peers",),
    ("sentries",),
    ("sentry_for",),
    ("former_validator_s",),
    ("halt_height",),
)
"""The settings that change without a restart. An edit of one applies the file's values for its whole group."""

ADDRESS_LISTS = ("seeds", "sentries")
KEY_LISTS = ("allowed_peers", "sentry_for")

_RANGES = {
    "former_validator_s": (0, 366 * 86_400),
    "leader_timeout_ms": (20, 3_600_000),
    "clock_drift_ms": (1, 3_600_000),
    "halt_height": (0, 10**15),
}


@dataclass(frozen=True)
class ValidatorConfig:
    """The genesis, and what each operator chooses.

    Attributes:
        genesis: The chain's genesis.
        data_dir: The directory for votes and blocks, which is created if it is missing. Tests may pass a `Storage`.
        watermark_dir: A directory outside `data_dir`, in which the node notes how far its key has signed.

            With it, the node notices that `data_dir` was emptied or set back, and does not sign twice. In a home, which
            has a `node.key` beside its `node.toml`, it defaults to "watermarks", unless `data_dir` contains the home.
            With None, the node relies on its peers.
        engine: The engine that this validator wants, or None if it has no preference, which is "" in a file.

            A new value asks for a hot swap, which happens when more than two thirds of the power ask for the same
            engine and options. The request ends with the chain's next swap, whatever its cause.
        engine_options: The options of `engine` that differ from its defaults.
        leader_timeout_ms: The least time that a leader gets for a due block, in milliseconds. Use the same value on
            all validators.

            On slow links and disks, or with a slow application, the validators learn a longer timeout by themselves.
        clock_drift_ms: How far a block's time may be ahead of this node's clock before the node waits, in milliseconds.
        listen: The "host:port" on which the default transport accepts peers, or None if it only dials.
        advertise: The "host:port" at which peers reach this node, if that is not `listen`.

            Peers resolve a name at each dial, and try all its addresses.
        seeds: The "host:port" of nodes from which the default transport learns of the others. One is enough.

            The node exchanges blocks with whichever node of the chain answers there, even if it would not admit that
            key.
        allowed_peers: The public keys that the default transport admits besides the validators, such as those of your
            full nodes.

            In a file, the keys are hexadecimal.
        sentries: The "host:port" of up to eight full nodes through which all connections of this node run.

            The node then has no `listen`, and dials nothing else. Its peers learn only what those nodes advertise.
        sentry_for: The public keys of the nodes for which this one is a sentry. They need no entry in `allowed_peers`.
        former_validator_s: How long a validator that has lost its power can still connect, in seconds.

            A jailed validator can thus catch up. With 0, and on the chain of a class, it has only 20 seconds.
        public: Whether the default transport admits every key. Set it on a full node, never on a validator.
        monitor: The "host:port" on which the node serves `/status`, `/events`, `/livez`, `/readyz` and `/metrics` over
            HTTP.

            The port is read-only and has no authentication, so use a private address, such as "127.0.0.1:26660".
        host_names: The domain names by which callers reach this node's HTTP ports, such as "node2.example.org".

            The monitor and an application's API refuse a request without a token that names another domain, because a
            web page may have pointed that domain at them. IP addresses, names without a dot, the names of Kubernetes
            and the host of `advertise` need no entry.
        workers: The number of processes for signatures and stateless checks. "auto" starts none below four cores.
        state_sync: How a node gets a snapshot. With None, a new node replays all blocks, and one that prunes uses the
            defaults.
        halt_height: The last block that this node commits, or 0 for no limit.

            The node then only serves its blocks and its state, and `bftkit node run` exits with 0.
        file: The file from which these values were read. A validator follows edits of the engine, of `halt_height`,
            and of the settings from `seeds` to `former_validator_s`.
        doubts: A sentence for each key of the application in `file` that may be a misplaced setting. A validator logs
            them as warnings.

    Raises:
        ConfigurationError: A value is invalid.
    """

    genesis: Genesis
    data_dir: str | os.PathLike[str] | Storage
    _: KW_ONLY
    watermark_dir: str | os.PathLike[str] | None = None
    engine: str | None = None
    engine_options: Mapping[str, Any] | None = None
    leader_timeout_ms: int = 1_000
    clock_drift_ms: int = 500
    listen: str | None = None
    advertise: str | None = None
    seeds: Sequence[str] = ()
    allowed_peers: Collection[bytes] = ()
    sentries: Sequence[str] = ()
    sentry_for: Collection[bytes] = ()
    former_validator_s: int = 86_400
    public: bool = False
    monitor: str | None = None
    host_names: Collection[str] = ()
    workers: int | Literal["auto"] = "auto"
    state_sync: StateSync | None = None
    halt_height: int = 0
    file: Path | None = field(default=None, compare=False)
    doubts: tuple[str, ...] = field(default=(), compare=False)
    _in_file: dict[str, Any] = field(default_factory=dict, compare=False, repr=False)
    """The keys and values that `file` had then. They show what has been edited since."""

    def __post_init__(self) -> None:
        given: dict[str, object] = vars(self)
        if not isinstance(given["genesis"], Genesis):
            raise ConfigurationError(f"genesis must be a Genesis, not {type(self.genesis).__name__}")
        if not isinstance(given["data_dir"], (str, os.PathLike)) and not hasattr(self.data_dir, "open_database"):
            raise ConfigurationError(f"data_dir must be a path, not {self.data_dir!r}")
        if not isinstance(given["watermark_dir"], (str, os.PathLike, NoneType)):
            raise ConfigurationError(f"watermark_dir must be a path, not {self.watermark_dir!r}")
        data = Path(self.data_dir).resolve() if isinstance(self.data_dir, (str, os.PathLike)) else None
        if data and self.watermark_dir and Path(self.watermark_dir).resolve().is_relative_to(data):
            raise ConfigurationError("watermark_dir must be outside data_dir, or it would be lost with the data")
        for name in ADDRESS_LISTS:
            _check_addresses(name, given[name])
        for name in ("listen", "advertise", "monitor"):
            if not isinstance(given[name], str | None):
                raise ConfigurationError(f'{name} must be a string, such as "192.0.2.1:26656", not {given[name]!r}')
        _check_host_names(given["host_names"])
        for name in KEY_LISTS:
            _check_keys(name, given[name])
        if not isinstance(given["public"], bool):
            raise ConfigurationError(f"public must be true or false, not {given['public']!r}")
        if self.engine is None and self.engine_options is not None:
            raise ConfigurationError("engine_options needs an engine")
        if not isinstance(given["state_sync"], StateSync | None):
            raise ConfigurationError(f"state_sync must be a StateSync, not {type(self.state_sync).__name__}")
        if self.workers != "auto" and (type(self.workers) is not int or not 0 <= self.workers <= 64):
            raise ConfigurationError(f'workers must be "auto" or an integer from 0 to 64, not {self.workers!r}')
        object.__setattr__(self, "engine", self.engine and plugin_name(self.engine))
        check_ranges(self, _RANGES)
        if self.state_sync is not None and 0 < self.halt_height < self.state_sync.trusted_height:
            raise ConfigurationError(
                f"the halt height {self.halt_height} is below the trusted_height {self.state_sync.trusted_height}"
            )
        try:
            self.engine_choice  # noqa: B018  # validates the options, and keeps them from later changes by the caller
        except ValueError as error:
            raise ConfigurationError(str(error)) from None

    @cached_property
    def engine_choice(self) -> EngineChoice | None:
        """The configured engine with its options, or None."""
        return None if self.engine is None else EngineChoice.of(self.engine, self.engine_options)


def _check_addresses(name: str, addresses: object) -> None:
    if isinstance(addresses, str):
        raise ConfigurationError(f"{name} must be a list of addresses, such as [{addresses!r}]")
    if not isinstance(addresses, Collection) or not all(isinstance(each, str) for each in addresses):
        raise ConfigurationError(f'{name} must be a list of strings, such as ["192.0.2.1:26656"], not {addresses!r}')


def _check_keys(name: str, keys: object) -> None:
    if not isinstance(keys, Collection) or any(type(key) is not bytes for key in keys):
        raise ConfigurationError(f"{name} must be a list of public keys of 32 bytes, not {keys!r:.200}")
    for key in keys:
        if problem := public_key_problem(key):
            raise ConfigurationError(f"{name} cannot contain {key.hex():.200}: {problem}")


def _check_host_names(names: object) -> None:
    if isinstance(names, str) or not isinstance(names, Collection):
        raise ConfigurationError(f'host_names must be a list, such as ["node2.example.org"], not {names!r:.200}')
    for name in names:
        if not isinstance(name, str) or not re.fullmatch(r"[\w.-]+", name, re.ASCII):
            raise ConfigurationError(
                f'host_names cannot contain {name!r:.200}: write a name such as "node2.example.org", without a scheme, '
                "a port or a wildcard"
            )
