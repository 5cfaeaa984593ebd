"""An operator's folder of a cluster: a client's files, the certificate authority, and the folders of nodes."""

import socket
from collections.abc import Collection, Sequence
from pathlib import Path

from bftkit.admin.node_folder import consensus_key, has_run, keys_folder, write_identity, write_node
from bftkit.admin.operator import Operator
from bftkit.admin.retirement import removed_folders, retire
from bftkit.admin.testnet import AUTHORITY_FOLDER, HOST, choose_ports
from bftkit.client.config import find_client_file, read_client_file
from bftkit.config.chain_file import CHAIN_FILE, read_chain, write_chain
from bftkit.config.loader import NODE_FILE, GenesisConfig, load_genesis, split_address
from bftkit.core.epoch import EpochConfig
from bftkit.core.membership import Member
from bftkit.errors import ConfigurationError, Rejected
from bftkit.network.credentials import AUTHORITY_KEY_FILE, read_authority
from bftkit.plugins import load_engines
from bftkit.wire.auth import SigningKey

FIRST_EPHEMERAL_PORT = 32_768
"""From here on, Linux gives ports to outgoing connections: one that is free now may not be when a node starts."""


class ClusterFolder:
    """The folder that `testnet new` wrote, or one with the same layout."""

    def __init__(self, where: Path) -> None:
        """Read the client's files; raises ConfigurationError where there are none."""
        self.where = where
        self._keys: dict[str, SigningKey] = {}
        """Keys of new members by name; they may not be written yet."""
        self.problems: list[str] = []
        """What `update_if_possible` could not write, as messages for the operator."""
        client = find_client_file(where)
        self._client = read_client_file(client)
        self._client_folder = client.parent
        self._genesis_file = client.parent / self._client.genesis
        self.genesis: GenesisConfig = load_genesis(self._genesis_file, load_engines())
        """The cluster as it was in its first epoch."""

    # -- members ----------------------------------------------------------------------------------

    def addresses(self, config: EpochConfig) -> dict[str, tuple[str, str]]:
        """Return the peer address and the client address of each member and learner of an epoch."""
        first = {member.name: (member.peer_address, member.client_address) for member in self.genesis.members}
        return {
            member.name: (member.address, member.client_address) if member.address else first.get(member.name, ("", ""))
            for member in config.members + config.learners
        }

    def new_member(
        self, config: EpochConfig, name: str, address: str = "", client_address: str = "", public_key: bytes = b""
    ) -> Member:
        """Describe a member that is to join, or that the group already knows while its folder here is incomplete.

        Without a public key, the member gets a folder here, with a key of its own. Without addresses, it gets free
        ports of this machine, if all others are here, too. Raises Rejected if an address is taken, or differs from the
        one that the group has for this member.
        """
        key = public_key or self._key_of(name).public_key
        # An interrupted attempt may have added the member to the group before its folder here was complete.
        incomplete = config.members if self.node_folder(name) is None else ()
        for member in config.learners + incomplete:
            if (member.name, member.public_key) == (name, key):
                _require_same_addresses(name, self.addresses(config)[name], (address, client_address))
                return member
        taken = [used for pair in self.addresses(config).values() for used in pair if used]
        if not (address and client_address):
            free = _free_addresses(taken)
            address, client_address = address or free[0], client_address or free[1]
        member = Member(name, key, address=address, client_address=client_address)
        check_addresses(member, taken)
        return member

    def _key_of(self, name: str) -> SigningKey:
        return self._keys.setdefault(name, consensus_key(self.where / name))

    def has_key_of(self, member: Member) -> bool:
        """Return whether the private key of a new member is here, and so its folder."""
        return member.name in self._keys and self._keys[member.name].public_key == member.public_key

    # -- folders of nodes -------------------------------------------------------------------------

    def node_folder(self, name: str) -> Path | None:
        """Return the folder of a node if it is here and complete, else None."""
        folder = self.where / name
        return folder if (folder / NODE_FILE).is_file() else None

    def keys_of(self, name: str) -> Path:
        """Return the folder with a node's keys; raises ConfigurationError if the node is on another machine."""
        folder = self.node_folder(name)
        if folder is None:
            raise ConfigurationError(
                f"{self.where / name} holds no node: create the key on its machine, and pass it as --public-key"
            )
        return keys_folder(folder)

    def prepare(self, name: str) -> None:
        """Write the keys and the certificate of a new member, unless an earlier attempt has done so."""
        folder, authority = self.where / name, self.where / AUTHORITY_FOLDER
        if self.node_folder(name) is not None:
            raise ConfigurationError(f"{folder} is the folder of another node: choose another name, or move it away")
        if has_run(folder):
            raise ConfigurationError(
                f"{folder} is of an identity that has run before: choose another name, or move it away"
            )
        if not (authority / AUTHORITY_KEY_FILE).is_file():
            raise ConfigurationError(
                f"there is no authority in {authority}, which issues certificates for new members. If the "
                "member's folder is on another machine, pass its --public-key"
            )
        write_identity(folder, name, self._key_of(name), read_authority(authority))

    def write_node(self, name: str, operator: Operator) -> Path:
        """Complete the folder of a member that the group knows now; return it."""
        folder = self.where / name
        write_chain(folder / CHAIN_FILE, operator.first, operator.links)
        genesis = self._genesis_file.read_text(encoding="utf-8")
        write_node(folder, name, genesis, chain=CHAIN_FILE, insecure=self._client.insecure)
        return folder

    # -- after a change ---------------------------------------------------------------------------

    def update(self, operator: Operator) -> None:
        """Write the chain of epochs for the client of this folder, and retire the nodes of removed members.

        Without the chain, the client would look for the members of the first epoch, which may all be gone.
        """
        self._write_clients_chain(operator)
        self._retire_removed(operator)

    def update_if_possible(self, operator: Operator) -> None:
        """Do as `update`, but add errors to `problems`: the cluster has changed in any case."""
        for step in (self._write_clients_chain, self._retire_removed):
            try:
                step(operator)
            except ConfigurationError as error:
                self.problems.append(f"the cluster has changed, but its folder here could not be updated: {error}")

    def _write_clients_chain(self, operator: Operator) -> None:
        path = self._client_folder / CHAIN_FILE
        # The members that have answered may be behind the file.
        if not path.is_file() or len(read_chain(path).links) <= len(operator.links):
            write_chain(path, operator.first, operator.links)

    def _retire_removed(self, operator: Operator) -> None:
        for folder in removed_folders(self.where, operator.configs):
            retire(folder)


def check_addresses(member: Member, taken: Collection[str]) -> None:
    """Raise Rejected if an address of a new member is malformed, or another member has it."""
    for address in (member.address, member.client_address):
        try:
            split_address(address)
        except ValueError as error:
            raise Rejected(f"{address!r}: {error}") from error
        if address in taken:
            raise Rejected(f"another member has the address {address}")
    if member.address == member.client_address:
        raise Rejected(f"other members and clients cannot both reach {member.name} at {member.address}")


def _require_same_addresses(name: str, known: tuple[str, str], requested: tuple[str, str]) -> None:
    """Raise Rejected if other addresses are requested for a member than the group has: those cannot change."""
    if any(new not in ("", old) for new, old in zip(requested, known, strict=True)):
        raise Rejected(
            f"the group knows {name} already, at {known[0]} and for clients at {known[1]}: "
            f"`bftkit cluster remove {name}` comes first"
        )


def _free_addresses(taken: Sequence[str]) -> tuple[str, str]:
    """Return two free addresses of this machine: the ports after the cluster's own, if possible."""
    places = [split_address(address) for address in taken]
    elsewhere = next((host for host, _ in places if host != HOST), None)
    if elsewhere is not None:
        raise Rejected(f"other members are at {elsewhere}: pass --peer-address and --client-address for the new one")
    behind = max(port for _, port in places) + 1
    is_usable = behind + 1 < FIRST_EPHEMERAL_PORT and _are_free(behind, behind + 1)
    ports = (behind, behind + 1) if is_usable else choose_ports(0, 2)
    return f"{HOST}:{ports[0]}", f"{HOST}:{ports[1]}"


def _are_free(*ports: int) -> bool:
    for port in ports:
        with socket.socket() as probe:
            # Without this option, a port counts as used for a while after its last connection has ended (TIME_WAIT).
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError:
                return False
    return True
