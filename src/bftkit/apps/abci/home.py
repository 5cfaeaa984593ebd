"""A node's home directory, and what operators do with it while the node is stopped."""

import os
import shutil
import time
import tomllib
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import get_args
from urllib.parse import urlsplit

import msgspec

from bftkit import ConfigurationError, SigningKey, StorageError, load_engine
from bftkit.apps.abci.client import Version
from bftkit.apps.abci.genesis import PUBLIC_KEY_TYPE, GenesisDocument, Rules, TypedKey, key_json
from bftkit.apps.abci.state import Parameters, State, address_of
from bftkit.apps.abci.store import Database, locked
from bftkit.chain import Genesis, ValidatorConfig, ValidatorSet, read_config, write_genesis

PRIVATE_KEY_TYPE = "tendermint/PrivKeyEd25519"

P2P_PORT = 26656
"""The first of a node's three ports. The RPC has the next, and the application the one after that."""

PORTS_PER_NODE = 3

_CONFIGURATION = """\
# Edit this line on validators with more than two thirds of the power to swap the engine of the running chain.
engine = "{engine}"

listen = "127.0.0.1:{ports[0]}"
seeds = {seeds}
# The node admits the validators, and these public keys in hexadecimal. An edit needs no restart.
allowed_peers = []
# Set `public = true` on a full node to admit every key. Never set it on a validator.
leader_timeout_ms = 2000

[application]
abci_version = "{version}"
address = "tcp://127.0.0.1:{ports[2]}"
rpc = "127.0.0.1:{ports[1]}"
"""


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The table `[application]` of the configuration."""

    abci_version: Version = "0.38"
    address: str = f"tcp://127.0.0.1:{P2P_PORT + 2}"
    rpc: str = f"127.0.0.1:{P2P_PORT + 1}"
    """The address of the RPC server, or an empty string for none."""

    def __post_init__(self) -> None:
        self.application_address()
        if self.rpc:
            host_and_port(self.rpc)

    def application_address(self) -> str | tuple[str, int]:
        """Return the path of the application's Unix socket, or its host and port."""
        if self.address.startswith("grpc"):
            raise ValueError("gRPC is not supported; let the application serve ABCI's socket protocol")
        return (
            self.address.removeprefix("unix://") if self.address.startswith("unix://") else host_and_port(self.address)
        )


class _Configuration(msgspec.Struct, frozen=True):
    application: Settings = msgspec.field(default_factory=Settings)


def host_and_port(address: str) -> tuple[str, int]:
    """Split an address such as "tcp://127.0.0.1:26658", or raise ValueError."""
    place = address.removeprefix("tcp://")
    with suppress(ValueError):
        if (parts := urlsplit(f"//{place}")).hostname and parts.port is not None and parts.netloc == place:
            return parts.hostname, parts.port
    raise ValueError(f'{address!r} is not an address such as "tcp://127.0.0.1:26658"')


class _KeyFile(msgspec.Struct, frozen=True):
    priv_key: TypedKey
    pub_key: TypedKey | None = None


@contextmanager
def _reading(path: Path) -> Iterator[bytes]:
    """Read a file, and name it in every error."""
    try:
        yield path.read_bytes()
    except FileNotFoundError:
        raise ConfigurationError(f"{path} is missing; `bftkit abci init` creates it") from None
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, OverflowError, RecursionError, ConfigurationError) as error:
        raise ConfigurationError(f"{path}: {error}") from None


def _create(path: Path, data: bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)


def _as_file(document: object) -> bytes:
    return msgspec.json.format(msgspec.json.encode(document)) + b"\n"


@dataclass(frozen=True)
class Home:
    """A directory in CometBFT's layout. The node ignores CometBFT's own configuration and data in it."""

    path: Path

    @property
    def config_file(self) -> Path:
        """The node's configuration."""
        return self.path / "config" / "bftkit.toml"

    @property
    def genesis_file(self) -> Path:
        """The genesis."""
        return self.path / "config" / "genesis.json"

    @property
    def key_file(self) -> Path:
        """The validator's key."""
        return self.path / "config" / "priv_validator_key.json"

    @property
    def data_dir(self) -> Path:
        """The directory for blocks, votes and results."""
        return self.path / "data" / "bftkit"

    def settings(self) -> Settings:
        """Read the settings for the application and the RPC."""
        with _reading(self.config_file) as data:
            values = tomllib.loads(data.decode())
            if fixed := sorted(values.keys() & {"genesis", "data_dir"}):
                raise ValueError(f"{fixed[0]} cannot be set, because it is in the home directory; use a symbolic link")
            table = values.get("application")
            if isinstance(table, dict) and table.get("abci_version", "0.38") not in get_args(Version):
                raise ValueError('abci_version must be "0.34" or "0.38", in quotes')
            return msgspec.convert(values, _Configuration).application

    def config(self, genesis: Genesis) -> ValidatorConfig:
        """Read the validator's settings."""
        return replace(read_config(self.config_file, genesis=genesis), data_dir=self.data_dir)

    def genesis(self) -> GenesisDocument:
        """Read the genesis."""
        with _reading(self.genesis_file) as data:
            return GenesisDocument.decode(data)

    def key(self) -> SigningKey:
        """Read the validator's key."""
        with _reading(self.key_file) as data:
            file = msgspec.json.decode(data, type=_KeyFile)
            secret = file.priv_key.decode(PRIVATE_KEY_TYPE)
            key = SigningKey(secret[:32])
            if secret[32:] != key.public_key or (file.pub_key and file.pub_key.decode(PUBLIC_KEY_TYPE) != secret[32:]):
                raise ValueError("the public key does not belong to the private key")
            return key

    def create_key(self) -> SigningKey:
        """Create the key file unless it exists, and return the key."""
        if not self.key_file.exists():
            key = SigningKey.generate()
            secret = {"type": PRIVATE_KEY_TYPE, "value": b64encode(key.seed() + key.public_key).decode()}
            public = {"address": address_of(key.public_key).hex().upper(), "pub_key": key_json(key.public_key)}
            _create(self.key_file, _as_file(public | {"priv_key": secret}), 0o600)
        return self.key()

    def create(self, genesis: GenesisDocument, version: Version, port: int, seeds: Sequence[str] = ()) -> None:
        """Create the genesis and the configuration, except for a file that exists."""
        if not self.genesis_file.exists():
            _create(self.genesis_file, _as_file(genesis.as_json(version)))
        genesis = self.genesis()
        if not self.config_file.exists():
            ports, listed = range(port, port + PORTS_PER_NODE), msgspec.json.encode(seeds).decode()
            written = _CONFIGURATION.format(engine=genesis.rules.engine, ports=ports, seeds=listed, version=version)
            _create(self.config_file, written.encode())

    def reset(self) -> None:
        """Delete all blocks, results and votes, and keep the key, the genesis and the configuration."""
        self.settings()  # a mistyped directory is an error
        with locked(self.data_dir):
            # The results go last, so that an interrupted reset does not look like a new node.
            for path in sorted(self.data_dir.iterdir(), key=Path.is_file):
                if path.is_dir():
                    shutil.rmtree(path)
                elif path.name not in ("lock", "lock-journal"):
                    path.unlink()

    def check_chain(self, genesis: GenesisDocument, chain: Genesis) -> None:
        """Raise ConfigurationError if the key has run this chain with another `genesis.json`, even before a reset.

        Signatures cover the hash of `chain`, which does not depend on the application's first state and parameters.
        """
        own = self._marker(genesis, chain)
        if others := sorted(set(own.parent.glob(f"{own.name.partition('.')[0]}.*.toml")) - {own}):
            raise ConfigurationError(
                f"this key has run the chain {genesis.chain_id!r} with another genesis.json, and its old signatures "
                f"would prove an equivocation; choose a new chain_id or genesis_time, or delete {others[0]} if that "
                "chain was only a test or this key has signed nothing on it"
            )

    def note_chain(self, genesis: GenesisDocument, chain: Genesis) -> None:
        """Durably record a genesis for `check_chain`, which reads only the file's name. The content is for people."""
        if not (marker := self._marker(genesis, chain)).exists():
            write_genesis(chain, marker)

    def _marker(self, genesis: GenesisDocument, chain: Genesis) -> Path:
        name = sha256(chain.hash + self.key().public_key).hexdigest()[:16]
        return self.data_dir.with_name(f"bftkit-chain-{name}.{genesis.digest().hex()[:32]}.toml")

    def roll_back(self) -> State:
        """Withdraw the results of the last block, and return the state before it. The block and the votes stay.

        Raises:
            StorageError: The node is running, or has no earlier state.
        """
        self.settings()
        with locked(self.data_dir), closing(Database(self.data_dir)) as store:
            height = store.height()
            if height is None or (state := store.state(height - 1)) is None:
                raise StorageError(f"{self.path} has no block to roll back")
            store.set_height(state.height)
            return state


def create_nodes(homes: Sequence[Home], chain_id: str, rules: Rules, version: Version, port: int) -> None:
    """Create the missing files of nodes on this machine. A new genesis gives them equal power.

    Raises:
        ConfigurationError: An argument or an existing file is invalid.
        EngineError: The engine is not installed.
    """
    load_engine(rules.engine)
    ports = range(port, port + PORTS_PER_NODE * len(homes), PORTS_PER_NODE)
    if ports.stop > 65_536:
        raise ConfigurationError(f"the ports from {port} on would exceed 65535")
    genesis = GenesisDocument(chain_id, time.time_ns(), 1, Parameters(), None, b"", b"", rules)
    genesis = replace(genesis, validators=ValidatorSet.of({home.create_key().public_key: 10 for home in homes}))
    for home, own in zip(homes, ports, strict=True):
        home.create(genesis, version, own, [f"127.0.0.1:{other}" for other in ports[:4] if other != own])
