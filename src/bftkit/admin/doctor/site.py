"""What the checks examine: the folders on this machine, and the answers of running members."""

import time
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path

import anyio

from bftkit.admin.doctor.findings import CannotCheck
from bftkit.admin.each_group import groups_in, hosted_groups, through_machine
from bftkit.client.admin import read_answer
from bftkit.client.admin_messages import (
    GetMachine,
)
from bftkit.client.client import Client
from bftkit.client.config import CLIENT_FILE, CLIENT_FOLDER, ClientFile, cluster_of, find_client_file, read_client_file
from bftkit.client.status.machine_report import MachineReport
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.errors import BftkitError, ConfigurationError, NotReady
from bftkit.host.config.addresses import OwnAddresses, own_addresses
from bftkit.host.config.groups import group_genesis
from bftkit.host.config.hosts import is_loopback
from bftkit.host.config.loader import NODE_FILE, NodeConfig, load_node_config, split_address
from bftkit.host.config.observer_file import refuse_observer
from bftkit.host.storage.plain_file import reading_files
from bftkit.node.safety.first_start import FirstStart
from bftkit.plugins import load_engines

SECOND_LOOK_S = 1.0
"""Pause before the second request for statuses, which shows whether members that wait or lag make progress."""


@dataclass
class LocalNode:
    """The folder of one node. `config`, and all that follows from it, raises CannotCheck if its files have errors."""

    folder: Path
    is_named: bool
    """Whether the operator has named this folder, and not only the cluster's folder around it."""
    of_group: NodeConfig | None = None
    """The settings in one group, if this stands for a part of a machine of a sharded cluster."""

    def load(self) -> NodeConfig:
        """Return the settings, without examining the key files; raises ConfigurationError."""
        return load_node_config(self.folder, load_engines(), check_keys=False)

    @cached_property
    def config(self) -> NodeConfig:
        """The settings."""
        try:
            return self.of_group or self.load()
        except ConfigurationError as error:
            raise CannotCheck("its configuration has errors, see config") from error

    @cached_property
    def groups(self) -> "dict[int | None, LocalNode]":
        """The machine's node in each of its groups; without sharding, or with errors, this one under None."""
        with suppress(CannotCheck):
            if self.config.genesis.groups:
                return {group: replace(self, of_group=each) for group, each in hosted_groups(self.config).items()}
        return {None: self}

    @property
    def name(self) -> str:
        """The name of the member, or else of the folder."""
        try:
            return self.config.node.name
        except CannotCheck:
            return self.folder.resolve().name

    @property
    def addresses(self) -> OwnAddresses:
        """Where the node listens and is reached."""
        return own_addresses(self.config.node, self.config.genesis)

    @property
    def is_for_tests(self) -> bool:
        """Whether only this machine can reach the node, as in a testnet."""
        return bool(self.addresses.address) and is_loopback(split_address(self.addresses.address)[0])

    @property
    def has_started(self) -> bool:
        """Whether the node has ever run in its data folder."""
        return not all(FirstStart(Path(each.config.node.data)).is_allowed() for each in self.groups.values())

    def require_here(self) -> None:
        """Raise CannotCheck if this is a copy in the operator's folder, for a node on another machine."""
        if not (self.is_named or self.is_for_tests or self.has_started):
            raise CannotCheck("it runs on another machine: run `bftkit doctor FOLDER` there")

    @property
    def data(self) -> Path:
        """The data folder, which may not exist yet."""
        self.require_here()
        return Path(self.config.node.data).absolute()

    @property
    def disk(self) -> Path:
        """The data folder, or else the existing path in which the node would create it."""
        return next(path for path in (self.data, *self.data.parents) if path.exists())


@dataclass
class Answers:
    """What the members have answered."""

    statuses: list[NodeStatus | SilentNode] = field(default_factory=list)
    later: dict[str, NodeStatus] = field(default_factory=dict)
    """A second status of each member, if one has waited or lagged."""
    machines: dict[str, MachineReport] = field(default_factory=dict)
    asked_ms: tuple[float, float] = (0, 0)
    """This machine's wall clock before and after the request for `machines`."""
    problem: str = ""
    """Why no member could be asked."""

    @property
    def answering(self) -> list[NodeStatus]:
        """The statuses of the members that have answered."""
        return [status for status in self.statuses if isinstance(status, NodeStatus)]


class Site:
    """A node's folder, a cluster's folder, or both."""

    @reading_files()
    def __init__(
        self, folder: Path | None, cluster: Path | None, timeout: float, address: str = "", group: int | None = None
    ) -> None:
        """`folder` is of either kind. Raises ConfigurationError for a path that is neither.

        `address` is that of `Client.open`. With `group`, the other groups of a sharded cluster are left out.
        """
        self.group = group
        self._answers: dict[int | None, Answers] = {}
        """Shared with the sites in `groups`."""
        self._timeout = timeout
        self._address = address
        self.nodes: list[LocalNode] = []
        if folder is not None and folder.name == NODE_FILE:
            folder = folder.parent
        if folder is not None and (folder / NODE_FILE).is_file():
            self.nodes = [LocalNode(folder, is_named=True)]
            around = folder.resolve().parent
            cluster = cluster or (around if _is_cluster(around) else None)
        elif folder is not None:
            cluster = folder
        if cluster is not None and not _is_cluster(cluster):
            refuse_observer(cluster)
            raise ConfigurationError(
                f"{cluster} has no {NODE_FILE} and no {CLIENT_FILE}: name the folder of a node, or of a cluster"
            )
        self.cluster = cluster
        self.folders: list[LocalNode] = (
            [LocalNode(file.parent, False) for file in sorted(cluster.glob(f"*/{NODE_FILE}"))] if cluster else []
        )
        """The nodes in the cluster's folder."""
        self.nodes = self.nodes or self.folders
        """The nodes to examine."""
        self._numbers: list[int] = [] if group is None else [group]
        if group is not None:
            group_genesis(cluster_of(cluster) if cluster else self.nodes[0].load().genesis, group)
        elif cluster is not None:
            with suppress(BftkitError):  # the check `client` reports it
                self._numbers = list(groups_in(cluster))

    def groups(self) -> "list[Site]":
        """Return a site for each group to examine; this one if the cluster is not sharded."""
        sites = [copy(self) for _ in self._numbers]
        for site, group in zip(sites, self._numbers, strict=True):
            site.group = group
        return sites or [self]

    def require_cluster(self) -> Path:
        """Return the cluster's folder; raises CannotCheck if there is none."""
        if self.cluster is None:
            raise CannotCheck(f"it needs a client's folder: pass {'--client' if self._address else '--cluster'}")
        return self.cluster

    def client(self) -> tuple[Path, ClientFile]:
        """Return the client's folder and its settings; raises CannotCheck or ConfigurationError."""
        file = find_client_file(self.require_cluster())
        return file.parent, read_client_file(file)

    @cached_property
    def answers(self) -> Answers:
        """Ask the members, once and in all groups together; raises CannotCheck without a cluster's folder."""
        ask = partial(self._ask, self.require_cluster())
        if not self._answers and not self._numbers:
            try:
                self._answers[None] = anyio.run(ask, None, self._address)
            except NotReady as error:
                self._answers[None] = Answers(problem=str(error))
        elif not self._answers:
            for group, result in anyio.run(through_machine, self._address, self._numbers, ask).items():
                self._answers[group] = result if isinstance(result, Answers) else Answers(problem=str(result))
        return self._answers[self.group]

    def running(self) -> Answers:
        """Return the answers; raises CannotCheck if no member has given one."""
        if not self.answers.answering:
            raise CannotCheck("no member answers")
        return self.answers

    async def _ask(self, cluster: Path, group: int | None, address: str) -> Answers:
        """Raises NotReady if the group is not reached."""
        answers, timeout = Answers(), self._timeout
        try:
            async with Client.open(
                cluster, address=address, group=group, as_operator=True, sessions=0, open_timeout_s=timeout
            ) as client:
                answers.statuses = await client.admin.status(timeout=timeout)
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
            if isinstance(error, NotReady) and not answers.statuses:
                raise
            answers.problem = str(error)
        return answers


def _is_cluster(folder: Path) -> bool:
    try:
        return (folder / CLIENT_FILE).is_file() or (folder / CLIENT_FOLDER / CLIENT_FILE).is_file()
    except PermissionError:
        return False
