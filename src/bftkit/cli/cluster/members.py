"""`bftkit cluster add`, `prepare`, `remove`, `replace`, `leader-share` and `operators`: change the group."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import Integer, add_options, emit, json_option, print_progress
from bftkit.cli.reconfiguration import (
    ChangeOptions,
    EpochChange,
    live_text,
    print_problems,
    reconfiguration_command,
    reported,
)

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.admin.request_file import RequestFile
    from bftkit.client.reconfigure import ChangeConditions
    from bftkit.core.epoch import EpochConfig
    from bftkit.core.membership import Member
    from bftkit.protocol.reconfig.change import Change

F = TypeVar("F", bound=Callable[..., Any])


def public_key_of(_: click.Context, __: click.Parameter, value: str) -> bytes:
    """Parse a public key given as 64 hexadecimal digits."""
    try:
        key = bytes.fromhex(value)
    except ValueError:
        key = b""
    if value and len(key) != 32:
        raise click.BadParameter(
            f"a public key must have 64 hexadecimal digits, as printed by `bftkit keys new` (got {len(value)} "
            f"characters)"
        )
    return key


def _domain(_: click.Context, __: click.Parameter, value: str) -> str:
    from bftkit.core.membership import name_problem

    if value and (problem := name_problem(value)):
        raise click.BadParameter(problem)
    return value


def _new_member_options(function: F) -> F:
    options = (
        click.option(
            "--peer-address",
            default="",
            metavar="HOST[:PORT]",
            help="Address for connections from other members (default port: 27100).",
        ),
        click.option(
            "--client-address",
            default="",
            metavar="HOST[:PORT]",
            help="Address for client connections (default: the next port).",
        ),
        click.option(
            "--public-key",
            default="",
            callback=public_key_of,
            metavar="HEX",
            help="Public key of a member that was set up elsewhere. If omitted, a node directory is created here.",
        ),
        click.option("--failure-domain", default="", callback=_domain, metavar="NAME", help="Its rack or zone name."),
    )
    return add_options(function, options)


@click.command("add")
@click.argument("name")
@_new_member_options
@reconfiguration_command
def add(name: str, peer_address: str, client_address: str, public_key: bytes, failure_domain: str) -> EpochChange:
    """Add NAME to the cluster as a learner, and create its node directory.

    Once started, the learner fetches the state and then becomes a voting member. If you omit the addresses, it uses
    free ports on this machine.
    """
    return _Joining(name, "", peer_address, client_address, public_key, failure_domain)


@click.command("prepare")
@click.argument("name")
@click.option("--peer-address", default="", metavar="HOST[:PORT]", help="As for `cluster add`.")
@cluster_option
@json_option
def prepare(name: str, peer_address: str, cluster: ClusterLocation, as_json: bool) -> int:
    """Generate keys for NAME, for an application that manages its own members.

    Prints the public key. After the application adds NAME, run this command again to complete the node directory. It
    does not change the cluster and needs no operator key.
    """
    joining = _Joining(name, "", peer_address, "", b"")
    joining.where = cluster.directory

    async def run() -> dict[str, Any]:
        async with cluster.operator() as operator:
            return await joining.prepare(operator)

    report = anyio.run(run)
    following = "let the application add it, and repeat this command"
    if report["directory"] is not None:
        following = f"bftkit node run {report['directory']}"
    admission = f"\nadmission: {report['admission']}" if report["admission"] else ""
    emit(report, f"{name} has the public key {report['public_key']}{admission}\nnext: {following}", as_json=as_json)
    return FINE


@click.command("replace")
@click.argument("old")
@click.argument("new")
@_new_member_options
@reconfiguration_command
def replace(
    old: str, new: str, peer_address: str, client_address: str, public_key: bytes, failure_domain: str
) -> EpochChange:
    """Replace the member OLD with NEW once NEW has caught up.

    This works even if OLD has lost its disk.
    """
    return _Joining(new, old, peer_address, client_address, public_key, failure_domain)


@click.command("remove")
@click.argument("name")
@reconfiguration_command
def remove(name: str) -> EpochChange:
    """Remove the member NAME, which stops its node."""
    return _Leaving(name)


@click.command("leader-share")
@click.argument("name")
@click.argument("share", type=Integer(0))
@reconfiguration_command
def leader_share(name: str, share: int) -> EpochChange:
    """Make the member NAME lead SHARE times as often as a member with share 1.

    Each member still has one vote. With Raft, shares only decide which member leads first in an epoch.
    """
    from bftkit.admin.member_changes import with_leader_share

    return EpochChange(f"leader share {share} of {name}", lambda config: with_leader_share(config, name, share))


def _operator_keys(
    context: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> list[tuple[str, bytes]]:
    parts = (value.rpartition("=") for value in values)
    return [(name, public_key_of(context, parameter, key)) for name, _, key in parts]


@click.command("operators")
@click.argument("keys", nargs=-1, required=True, callback=_operator_keys)
@click.option(
    "--threshold",
    default=0,
    type=Integer(0),
    help="Number of signatures required.",
    show_default="all, or more than two thirds with several organizations",
)
@reconfiguration_command
def operators(keys: list[tuple[str, bytes]], threshold: int) -> EpochChange:
    """Replace the cluster's operators with the given public KEYS.

    Use this to revoke a lost or stolen key. The current operators must sign the change. If the cluster has several
    organizations, write a new key as ORGANIZATION=KEY.
    """
    from bftkit.admin.member_changes import with_operators

    return EpochChange("new operators", lambda config: with_operators(config, keys, threshold))


def _remote_host(address: str | None) -> str:
    """Return the host part of an address, or an empty string if the address is loopback or missing."""
    from bftkit.host.config.hosts import is_loopback
    from bftkit.host.config.schema import split_address

    host = split_address(address)[0] if address else ""
    return "" if is_loopback(host) else host


class _Joining(EpochChange):
    """A reconfiguration that adds a learner, which becomes a voting member after catching up."""

    def __init__(
        self, name: str, old: str, address: str, client_address: str, public_key: bytes, domain: str = ""
    ) -> None:
        from bftkit.admin.testnet import DEFAULT_BASE_PORT, with_port

        self.name, self.old, self.domain = name, old, domain
        address = with_port(address)
        port = address.rpartition(":")[2]
        client_port = 1 + (int(port) if port.isdecimal() else DEFAULT_BASE_PORT)
        self.place = address, with_port(client_address, client_port), public_key
        """The new member's peer address, client address and public key, each empty if not given."""

    def run(self, options: ChangeOptions) -> int:
        self.directory.domains[self.name] = self.domain
        return super().run(options)

    async def _member(self, operator: "Operator") -> "Member":
        await operator.refresh()
        others = operator.addresses()
        if self.place[0] and self.old:
            others[self.old] = ("", "")  # a replacement may run on the same machine
        member = self.directory.new_member(operator.genesis.config, self.name, *self.place, others=others)
        if _remote_host(self.place[0]) and not any(_remote_host(one) for one, _ in operator.addresses().values()):
            print_progress(
                f"warning: all members have loopback addresses, which {self.name} cannot reach from another machine: "
                "set `address` in the bftkit.toml of each, and restart them"
            )
        return member

    async def prepare(self, operator: "Operator") -> dict[str, Any]:
        from bftkit.admin.member_changes import prepare_joining

        member = await self._member(operator)
        prepare_joining(operator, self.directory, member)
        directory = self.directory.node_dir(self.name)
        if directory is None and self.place[0]:
            self.directory.save_address(self.name, self.place[0])
        return {
            "member": self.name,
            "public_key": member.public_key.hex(),
            "admission": self.directory.admission(operator.genesis.config, member).hex() or None,
            "directory": str(directory) if directory is not None else None,
        }

    async def plan(self, operator: "Operator", conditions: "ChangeConditions") -> "Change":
        from bftkit.admin.member_changes import LEARNING, joining, learning

        member = await self._member(operator)
        self.second_step = joining(member, self.old)
        return await operator.plan(learning(member, self.old), LEARNING)

    async def draft(self, operator: "Operator", conditions: "ChangeConditions") -> "RequestFile":
        from bftkit.admin.member_changes import draft_joining

        member = await self._member(operator)
        request = await draft_joining(operator, self.directory, member, self.old, conditions)
        if member in request.change.config.learners:
            print_progress("after the change: repeat this command with the same options and another --out")
        else:
            print_progress(f"before you submit the request: start {self.directory.node_dir(self.name) or self.name}")
        return request

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        from bftkit.admin.member_changes import join, learn

        member = await self._member(operator)
        # The pending change is the one that waits for this learner to start, unless another operator requested it.
        was_in_progress = member in operator.genesis.config.learners and await operator.is_changing()
        if was_in_progress:
            record = await learn(operator, self.directory, member, self.old, timeout)
        else:
            record = await join(operator, self.directory, member, self.old, conditions, timeout)
        directory = self.directory.node_dir(self.name)
        address, client_address = self.directory.planned.get(self.name, (None, None))
        return {
            "member": self.name,
            "replaced": self.old or None,
            "was_in_progress": was_in_progress,
            "directory": str(directory) if directory is not None else None,
            "peer_address": address,
            "client_address": client_address,
            "public_key": member.public_key.hex(),
            **await reported(operator, record),
        }

    def words(self, report: dict[str, Any]) -> str:
        if report["directory"] is None:
            following = (
                "next: copy the chain from `bftkit engine history --export` into its directory, set `address` in "
                "its bftkit.toml, and start it"
            )
        elif _remote_host(report["peer_address"]).endswith(".svc"):
            following = f"next: bftkit cluster kubernetes {self.directory.where}"
        elif host := _remote_host(report["peer_address"]):
            following = f"next: copy {report['directory']} to {host}, and run there: bftkit node run {self.name}"
        else:
            following = f"next: bftkit node run {report['directory']}"
        if report["was_in_progress"]:
            learns = f"{self.name} is already a learner, and a reconfiguration is in progress"
            return (
                f"{learns}\n{following}\nif it is not a member when the reconfiguration finishes, repeat this command"
            )
        becomes = f"replaces {self.old}" if self.old else "becomes a member"
        lines = (live_text(f"learner {self.name}", report), following, f"it {becomes} as soon as it holds the state")
        return "\n".join(lines)


class _Leaving(EpochChange):
    """A reconfiguration that removes a member and retires the member's local directory, if any."""

    def __init__(self, name: str) -> None:
        super().__init__(f"without {name}", self._without)
        self.name = name

    def _without(self, config: "EpochConfig") -> "EpochConfig":
        from bftkit.admin.member_changes import leaving

        return leaving(self.directory, self.name)(config)

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        from bftkit.admin.member_changes import leave

        answered = self.name in await operator.refresh(by_all=True)
        record = await leave(operator, self.directory, self.name, conditions, timeout)
        print_problems(self.directory)
        return {"member": self.name, "answered": answered, **await reported(operator, record)}

    def words(self, report: dict[str, Any]) -> str:
        if report["answered"]:
            return super().words(report)
        unaware = f"{self.name} did not answer and is unaware of its removal: if its node is still running, stop it"
        return f"{super().words(report)}\n{unaware}"
