"""The inputs of the checks: local directories and the responses of running members."""

import time
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import anyio

from bftkit.admin.doctor.findings import CannotCheck
from bftkit.client.admin import read_answer
from bftkit.client.admin_messages import (
    GetMachine,
)
from bftkit.client.client import Client
from bftkit.client.config import CLIENT_DIR, CLIENT_FILE, ClientFile, find_client_file, read_client_file
from bftkit.client.internals import ClientInternals
from bftkit.client.status.machine_report import MachineReport
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.epoch import EpochConfig
from bftkit.errors import BftkitError, ConfigurationError
from bftkit.host.config.addresses import OwnAddresses, own_addresses
from bftkit.host.config.hosts import is_loopback
from bftkit.host.config.loader import NODE_FILE, NodeConfig, load_node_config, refuse_unjoined, split_address
from bftkit.host.config.observer_file import refuse_observer
from bftkit.host.storage.plain_file import reading_files
from bftkit.node.safety.first_start import FirstStart
from bftkit.plugins import load_engines

SECOND_LOOK_S = 1.0
"""Delay before the second status request, which shows whether waiting or lagging members are making progress."""


@dataclass
class LocalNode:
    """A node directory under examination.

    If the node's files are invalid, `config` and the properties derived from `config` raise CannotCheck.
    """

    directory: Path
    is_named: bool
    """Whether the operator specified this directory itself, rather than the enclosing cluster directory."""

    def load(self) -> NodeConfig:
        """Load the node's configuration without checking the key files.

        Raises:
            ConfigurationError: The configuration is invalid.
        """
        return load_node_config(self.directory, load_engines(), check_keys=False)

    @cached_property
    def config(self) -> NodeConfig:
        """The node's configuration."""
        try:
            return self.load()
        except ConfigurationError as error:
            raise CannotCheck("the node's configuration has errors; see the config check") from error

    @property
    def name(self) -> str:
        """The member's name, or the directory name if the configuration is invalid."""
        try:
            return self.config.node.name
        except CannotCheck:
            return self.directory.resolve().name

    @property
    def addresses(self) -> OwnAddresses:
        """The node's listen addresses and advertised addresses."""
        return own_addresses(self.config.node, self.config.genesis)

    @property
    def is_for_tests(self) -> bool:
        """Whether only this machine can reach the node, as in a testnet."""
        return bool(self.addresses.address) and is_loopback(split_address(self.addresses.address)[0])

    @property
    def has_started(self) -> bool:
        """Whether the node has ever run in its data directory."""
        return not FirstStart(Path(self.config.node.data)).is_allowed()

    def require_here(self) -> None:
        """Raise CannotCheck if this directory is only the operator's copy of a remote node."""
        if not (self.is_named or self.is_for_tests or self.has_started):
            raise CannotCheck("the node runs on another machine: run `bftkit doctor DIRECTORY` there")

    @property
    def data(self) -> Path:
        """The data directory, which may not exist yet."""
        self.require_here()
        return Path(self.config.node.data).absolute()

    @property
    def disk(self) -> Path:
        """The data directory, or its nearest existing ancestor."""
        return next(path for path in (self.data, *self.data.parents) if path.exists())


@dataclass
class Answers:
    """The responses collected from the members."""

    statuses: list[NodeStatus | SilentNode] = field(default_factory=list)
    later: dict[str, NodeStatus] = field(default_factory=dict)
    """A second status from each member, requested only if some member was waiting or lagging."""
    machines: dict[str, MachineReport] = field(default_factory=dict)
    asked_ms: tuple[float, float] = (0, 0)
    """The local wall-clock times before and after the machine reports were requested."""
    config: EpochConfig | None = None
    """The configuration of the newest verified epoch."""
    problem: str = ""
    """The error that occurred while querying the members, if any."""

    @property
    def answering(self) -> list[NodeStatus]:
        """The statuses of the members that responded."""
        return [status for status in self.statuses if isinstance(status, NodeStatus)]


class Site:
    """The target of a `doctor` run: a node directory, a cluster directory, or both."""

    @reading_files()
    def __init__(self, directory: Path | None, cluster: Path | None, timeout: float, address: str = "") -> None:
        """Find the nodes to examine.

        Args:
            directory: A node or cluster directory.
            cluster: The cluster directory. Defaults to the node directory's parent, if that holds a cluster.
            timeout: Seconds to wait for each response.
            address: See `Client.open`.

        Raises:
            ConfigurationError: A path is neither a node directory nor a cluster directory.
        """
        self._timeout = timeout
        self._address = address
        self.nodes: list[LocalNode] = []
        if directory is not None and directory.name == NODE_FILE:
            directory = directory.parent
        if directory is not None and (directory / NODE_FILE).is_file():
            self.nodes = [LocalNode(directory, is_named=True)]
            around = directory.resolve().parent
            cluster = cluster or (around if _is_cluster(around) else None)
        elif directory is not None:
            cluster = directory
        if cluster is not None and not _is_cluster(cluster):
            refuse_observer(cluster)
            refuse_unjoined(cluster)
            raise ConfigurationError(
                f"{cluster} has no {NODE_FILE} and no {CLIENT_FILE}: pass a node or cluster directory"
            )
        self.cluster = cluster
        self.directories: list[LocalNode] = (
            [LocalNode(file.parent, False) for file in sorted(cluster.glob(f"*/{NODE_FILE}"))] if cluster else []
        )
        """The nodes in the cluster's directory."""
        self.nodes = self.nodes or self.directories
        """The nodes to examine."""

    def require_cluster(self) -> Path:
        """Return the cluster directory.

        Raises:
            CannotCheck: No cluster directory was given or found.
        """
        if self.cluster is None:
            raise CannotCheck(
                f"the check needs a client directory: pass {'--client' if self._address else '--cluster'}"
            )
        return self.cluster

    def client(self) -> tuple[Path, ClientFile]:
        """Return the client's directory and settings.

        Raises:
            CannotCheck: No cluster directory was given or found.
            ConfigurationError: The client file is missing or invalid.
        """
        file = find_client_file(self.require_cluster())
        return file.parent, read_client_file(file)

    @cached_property
    def answers(self) -> Answers:
        """The members' responses, fetched once.

        Raises:
            CannotCheck: No cluster directory was given or found.
        """
        return anyio.run(self._ask, self.require_cluster())

    def running(self) -> Answers:
        """Return the members' responses.

        Raises:
            CannotCheck: No member responded.
        """
        if not self.answers.answering:
            raise CannotCheck("no member responded")
        return self.answers

    async def _ask(self, cluster: Path) -> Answers:
        """Collect the members' status and machine reports."""
        answers, timeout = Answers(), self._timeout
        try:
            async with Client.open(
                cluster, address=self._address, as_operator=True, sessions=0, open_timeout_s=timeout
            ) as client:
                answers.statuses = await client.admin.status(timeout=timeout)
                answers.config = ClientInternals(client).config
                before = time.time()
                replies = await client.admin.ask(
                    GetMachine(), timeout=timeout, expected=[each.id for each in answers.answering]
                )
                answers.asked_ms = 1000 * before, 1000 * time.time()
                for name, reply in sorted(replies.items()):
                    if (report := read_answer(reply, MachineReport)[0]) is not None:
                        answers.machines[name] = report
                first = answers.answering
                if any(status.waiting_for or status.applied != first[0].height for status in first):
                    await anyio.sleep(SECOND_LOOK_S)
                    later = await client.admin.status(timeout=timeout)
                    answers.later = {status.id: status for status in later if isinstance(status, NodeStatus)}
        except BftkitError as error:
            answers.problem = str(error)
        return answers


def _is_cluster(directory: Path) -> bool:
    try:
        return (directory / CLIENT_FILE).is_file() or (directory / CLIENT_DIR / CLIENT_FILE).is_file()
    except PermissionError:
        return False
