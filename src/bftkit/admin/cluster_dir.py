"""The operator's cluster directory: client files, the certificate authority, and node directories."""

import time
from collections.abc import Collection, Sequence
from pathlib import Path

from bftkit.admin.node_dir import (
    consensus_key,
    default_history,
    has_run,
    keys_dir,
    listen_for,
    read_node_file,
    write_identity,
    write_node,
)
from bftkit.admin.operator import Operator
from bftkit.admin.retirement import removed_dirs, retire
from bftkit.admin.testnet import AUTHORITY_DIR, HOST, are_free, choose_ports, organization_of
from bftkit.client.config import find_client_file, read_client_file
from bftkit.core.epoch import EpochConfig
from bftkit.core.membership import Member
from bftkit.errors import ConfigurationError, Rejected
from bftkit.host.config.addresses import address_hints, next_port, own_addresses
from bftkit.host.config.chain_file import CHAIN_FILE, ChainFile, advance_chain, write_chain
from bftkit.host.config.hosts import address_key, host_key
from bftkit.host.config.loader import (
    NODE_FILE,
    GenesisConfig,
    load_genesis,
    load_node_config,
    split_address,
)
from bftkit.host.config.schema import address_rule, reachable_address_rule
from bftkit.host.network.addresses.book import Hints
from bftkit.host.network.credentials import AUTHORITY_KEY_FILE, read_authority
from bftkit.host.storage.plain_file import decoding_file, replace_file
from bftkit.plugins import load_engines
from bftkit.protocol.reconfig.admission import sign_admission
from bftkit.protocol.wire.auth import SigningKey

ADDRESS_FILE = "peer-address.txt"
"""Name of the file that holds a prepared member's peer address until its directory is complete."""

FIRST_EPHEMERAL_PORT = 32_768
"""The start of Linux's ephemeral port range.

Nodes avoid this range because an outgoing connection could take a port before the node starts.
"""


class ClusterDirectory:
    """A cluster directory with the layout that `testnet new` creates."""

    def __init__(self, where: Path) -> None:
        """Read the client configuration and the genesis.

        Raises:
            ConfigurationError: Either file is missing or invalid.
        """
        self.where = where
        self._keys: dict[str, SigningKey] = {}
        """The signing keys of new members by name, including keys not yet written to disk."""
        self.planned: dict[str, tuple[str, str]] = {}
        """The peer address and client address of each new member."""
        self.domains: dict[str, str] = {}
        """The failure domains of new members."""
        self.problems: list[str] = []
        """Error messages from `update_if_possible`, to show to the operator."""
        client = find_client_file(where)
        self._client = read_client_file(client)
        self._client_dir = client.parent
        self._genesis_file = client.parent / self._client.genesis
        self.genesis: GenesisConfig = load_genesis(self._genesis_file, load_engines())
        """The cluster's configuration in its first epoch."""

    def organization(self, config: EpochConfig) -> str:
        """Return the name of the organization that owns this directory, or an empty string without TLS."""
        if len(config.authorities) > 1:
            return organization_of(self.where)
        return config.authorities[0].name if config.authorities else ""

    # -- members ----------------------------------------------------------------------------------

    def new_member(
        self,
        config: EpochConfig,
        name: str,
        address: str = "",
        client_address: str = "",
        public_key: bytes = b"",
        *,
        others: Hints | None = None,
    ) -> Member:
        """Return the `Member` for a joining node, and record its addresses in `planned`.

        Without `public_key`, the key is read from the member's local directory or generated. Without `address`, the
        address saved by `save_address` is used. Otherwise free local ports are chosen, provided that all other members
        are local too. `others` holds the addresses that the group has announced.

        Raises:
            Rejected: The member has already joined, or an address is taken or differs from the member's configuration.
        """
        member = Member(name, public_key or self._public_key_of(name), authority=self.organization(config))
        # An application that has added the member may have chosen its leader share.
        added = {(each.name, each.public_key): each for each in config.members + config.learners}
        member = added.get((name, member.public_key), member)
        if member in config.members and self.node_dir(name) is not None:
            raise Rejected(f"{name} is already a member or a learner: choose another name")
        if not address and (path := self.where / name / ADDRESS_FILE).is_file():
            with decoding_file(path, "peer address"):
                address = path.read_text(encoding="utf-8").strip()
        here = self._addresses_here(config)
        if name in here and member in config.learners:
            _require_same_addresses(self.where / name, here[name], (address, client_address))
            self.planned[name] = here[name]
        elif address or not public_key:
            known = {**address_hints(self.genesis), **here, **(others or {})}
            replicas = [replica for replica in config.members + config.learners if replica.name != name]
            if address and len(config.authorities) > 1:  # another organization could announce it to block the change
                replicas = [replica for replica in replicas if replica.authority == member.authority]
            taken = [used for replica in replicas for used in known.get(replica.name, ()) if used]
            first, second = (address, next_port(address)) if address else _free_addresses(taken)
            self.planned[name] = first, client_address or second
            check_addresses(name, *self.planned[name], taken)
        return member

    def _addresses_here(self, config: EpochConfig) -> dict[str, tuple[str, str]]:
        """Return the addresses configured in the local directories of learners."""
        return {
            each.name: _addresses_in(directory) for each in config.learners if (directory := self.node_dir(each.name))
        }

    def _public_key_of(self, name: str) -> bytes:
        if (directory := self.node_dir(name)) is not None and read_node_file(directory).signer.address:
            return bytes.fromhex(load_node_config(directory, load_engines()).signer.public_key)
        return self._key_of(name).public_key

    def _key_of(self, name: str) -> SigningKey:
        return self._keys.setdefault(name, consensus_key(self.where / name))

    def has_key_of(self, member: Member) -> bool:
        """Return whether a new member's private key is held locally."""
        return member.name in self._keys and self._keys[member.name].public_key == member.public_key

    # -- directories of nodes -------------------------------------------------------------------------

    def node_dir(self, name: str) -> Path | None:
        """Return the local directory of the node `name`, or None if the directory is missing or incomplete."""
        directory = self.where / name
        return directory if (directory / NODE_FILE).is_file() else None

    def keys_of(self, name: str) -> Path:
        """Return the key directory of the node `name`.

        Raises:
            ConfigurationError: The node has no local directory.
        """
        directory = self.node_dir(name)
        if directory is None:
            raise ConfigurationError(
                f"no node found in {self.where / name}: generate the key on the node's machine and pass it as "
                "--public-key"
            )
        return keys_dir(directory)

    def prepare(self, name: str) -> None:
        """Write the keys and the certificate of a new member, unless an earlier attempt has done so."""
        directory, authority = self.where / name, self.where / AUTHORITY_DIR
        if self.node_dir(name) is not None:
            raise ConfigurationError(f"{directory} belongs to another node: choose another name or move the directory")
        if has_run(directory):
            raise ConfigurationError(
                f"cannot reuse {directory}: its node has run before; choose another name or move the directory"
            )
        if not (authority / AUTHORITY_KEY_FILE).is_file():
            raise ConfigurationError(
                f"cannot issue the new member's certificate: there is no authority in {authority}; if the member's "
                "directory is on another machine, pass its --public-key"
            )
        write_identity(directory, name, self._key_of(name), read_authority(authority))

    def save_address(self, name: str, address: str) -> None:
        """Save a prepared member's peer address for the command that completes its directory."""
        replace_file(self.where / name / ADDRESS_FILE, f"{address}\n".encode())

    def admission(self, config: EpochConfig, member: Member) -> bytes:
        """Sign the local authority's consent that the application add `member`.

        The result is empty if the group has only one authority, or if the authority's key is kept elsewhere.
        """
        if len(config.authorities) < 2 or not (self.where / AUTHORITY_DIR / AUTHORITY_KEY_FILE).is_file():
            return b""
        issuer = read_authority(self.where / AUTHORITY_DIR).key
        return sign_admission(config, member, issuer, int(1_000 * time.time()))

    def write_node(self, name: str, operator: Operator) -> Path:
        """Complete and return the directory of a member that has been added to the group."""
        write_chain(self.where / name / CHAIN_FILE, operator.first, operator.links, operator.addresses())
        if len(operator.genesis.config.authorities) > 1 and not self.domains.get(name):
            self.domains[name] = organization_of(self.where)
        directory = self.where / name
        address, client_address = self.planned[name]
        # With the default, the client address follows when an operator changes `address`.
        client_address = "" if address_key(client_address) == address_key(next_port(address)) else client_address
        genesis = self._genesis_file.read_text(encoding="utf-8")
        write_node(
            directory,
            name,
            genesis,
            history=default_history(self.where, len(operator.genesis.config.authorities)),
            chain=CHAIN_FILE,
            failure_domain=self.domains.get(name, ""),
            insecure=self._client.insecure,
            address=address,
            listen=listen_for(address),
            client_address=client_address,
        )
        (directory / ADDRESS_FILE).unlink(missing_ok=True)
        return directory

    # -- after a change ---------------------------------------------------------------------------

    def update(self, operator: Operator) -> None:
        """Save the epoch chain in the client directory, and retire the directories of removed members.

        Without the chain, the client would look for the members of the first epoch, which may all be gone.
        """
        self._write_clients_chain(operator)
        self._retire_removed(operator)

    def update_if_possible(self, operator: Operator) -> None:
        """Like `update`, but collect errors in `problems`, because the reconfiguration itself has succeeded."""
        for step in (self._write_clients_chain, self._retire_removed):
            try:
                step(operator)
            except ConfigurationError as error:
                self.problems.append(f"the cluster has changed, but its local directory could not be updated: {error}")

    def _write_clients_chain(self, operator: Operator) -> None:
        chain = ChainFile(operator.first, tuple(operator.links), addresses=operator.addresses() | self.planned)
        advance_chain(self._client_dir / CHAIN_FILE, chain)

    def _retire_removed(self, operator: Operator) -> None:
        for directory in removed_dirs(self.where, operator.configs):
            retire(directory)


def _addresses_in(directory: Path) -> tuple[str, str]:
    node = load_node_config(directory, load_engines())
    own = own_addresses(node.node, node.genesis)
    return own.address, own.client_address


def check_addresses(name: str, address: str, client_address: str, taken: Collection[str]) -> None:
    """Raise Rejected if a new member's peer or client address is malformed or already in use."""
    for each in (address, client_address):
        if (problem := address_rule(each) or reachable_address_rule(each)) is not None:
            raise Rejected(f"invalid address {each!r}: {problem}")
        if address_key(each) in map(address_key, taken):
            raise Rejected(f"address {each} is already in use by another member: choose another host or port")
    if address_key(address) == address_key(client_address):
        raise Rejected(
            f"the peer and client addresses of {name} must differ, got {address} for both: pass a different "
            "--client-address"
        )


def _require_same_addresses(directory: Path, known: tuple[str, str], requested: tuple[str, str]) -> None:
    """Raise Rejected if the requested addresses differ from those in the member's existing configuration."""
    if any(new and address_key(new) != address_key(old) for new, old in zip(requested, known, strict=True)):
        raise Rejected(
            f"address mismatch: {directory.name} is configured with peer address {known[0]} and client address "
            f"{known[1]}; to move it, change `address` in {directory / NODE_FILE}"
        )


def _free_addresses(taken: Sequence[str]) -> tuple[str, str]:
    """Find two consecutive free local ports, and return their addresses.

    The ports directly after the highest port in `taken` are preferred.
    """
    places = [split_address(address) for address in taken]
    elsewhere = next((host for host, _ in places if host_key(host) not in (HOST, "localhost")), None)
    if elsewhere is not None:
        raise Rejected(f"--peer-address is required because the cluster has remote members (at {elsewhere})")
    start = max((port for _, port in places), default=FIRST_EPHEMERAL_PORT) + 1
    is_usable = start + 2 <= FIRST_EPHEMERAL_PORT and are_free(start, start + 1)
    ports = (start, start + 1) if is_usable else choose_ports(0, 2)
    return f"{HOST}:{ports[0]}", f"{HOST}:{ports[1]}"


def write_trust_anchor(where: Path, operator: Operator) -> Path:
    """Write the epoch chain to the client directory, and return the file's path.

    Raises:
        ConfigurationError: The client directory cannot be read or written.
    """
    path = find_client_file(where).parent / CHAIN_FILE
    advance_chain(path, ChainFile(operator.first, tuple(operator.links), addresses=operator.addresses()))
    return path
