"""`bftkit org`: found and change a cluster that several organizations share."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.cluster.new import genesis_options, member_option
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import EXISTING_FILE, Decorator, authority_option, emit, json_option, new_file, print_progress
from bftkit.cli.reconfiguration import (
    ChangeOptions,
    EpochChange,
    Printed,
    print_problems,
    reconfiguration_command,
    run_as_operator,
)
from bftkit.cli.signals import ends_on_signals
from bftkit.errors import Rejected

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.admin.organizations.founding import Founded
    from bftkit.admin.request_file import RequestFile
    from bftkit.client.reconfigure import ChangeConditions
    from bftkit.protocol.reconfig.change import Change

_threshold_option: Decorator = click.option(
    "--threshold",
    default=0,
    type=click.IntRange(0, 100),
    help="Number of operators who must sign later changes.",
    show_default="more than two thirds",
)


@click.group(cls=CommandGroup)
def org() -> None:
    """Share a cluster between organizations that keep their own keys."""


@org.command("new")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--id", "cluster_id", required=True, help="Name of the cluster.")
@click.option("--name", default="", help="Name of the organization.", show_default="name of DIRECTORY")
@member_option
@json_option
def new(directory: Path, cluster_id: str, name: str, members: tuple[str, ...], as_json: bool) -> None:
    """Create an organization's private keys and its public file in DIRECTORY.

    Repeat the command to publish other members or addresses. Existing keys are kept.
    """
    from bftkit.admin.organizations.founding import create_organization
    from bftkit.admin.testnet import parse_members

    file = create_organization(directory, cluster_id, parse_members(members), name)
    emit({"public_file": str(file)}, f"next: send {file} to the other organizations", as_json=as_json)


@org.command("assemble")
@click.argument("files", nargs=-1, required=True, type=EXISTING_FILE)
@click.option(
    "--out",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False),
    callback=new_file,
    help="Write the genesis to this file.",
)
@genesis_options
@_threshold_option
@json_option
@ends_on_signals()
def assemble(files: tuple[Path, ...], out: Path, as_json: bool, **settings: Any) -> None:
    """Build a genesis from the organizations' public FILES, and print its fingerprint.

    This needs no private key, and the order of the files does not matter.
    """
    from bftkit.admin.organizations.founding import assemble_genesis
    from bftkit.admin.testnet import NewCluster

    founded = assemble_genesis(files, out, NewCluster(**settings), print_progress)
    emit(_summarize(founded), founded.fingerprint, as_json=as_json)


@org.command("join")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("genesis", type=EXISTING_FILE)
@click.option("--fingerprint", required=True, metavar="HEX", help="The fingerprint that all organizations confirmed.")
@click.option("--chain", type=EXISTING_FILE, help="To join a running cluster: the file from `engine history --export`.")
@click.option("--initial-state", type=EXISTING_FILE, help="The export with which the genesis was assembled.")
@json_option
@ends_on_signals()
def join(directory: Path, genesis: Path, fingerprint: str, as_json: bool, **files: Any) -> None:
    """Check the GENESIS file, and complete the organization's DIRECTORY so that its nodes can start."""
    from bftkit.admin.deploy import PAGE_FILE
    from bftkit.admin.organizations.founding import join_cluster

    founded = join_cluster(directory, genesis, fingerprint, show=print_progress, **files)
    emit(_summarize(founded), f"next: follow {directory / PAGE_FILE}, or `bftkit up {directory}`", as_json=as_json)


def _summarize(founded: "Founded") -> dict[str, Any]:
    """Print a cluster's organizations and warnings to standard error, and return them as a JSON document."""
    from bftkit.admin.organizations.risks import trust_warnings
    from bftkit.protocol.wire.sanitize import printable

    config, warnings = founded.config, trust_warnings(founded.config)
    owners = {each.name: each.authority for each in config.members + config.learners}
    members = {each.name: [name for name in owners if owners[name] == each.name] for each in config.authorities}
    signers = f"{config.operators.threshold} of {len(config.operators.keys)} operators"
    lines = [f"{config.cluster} runs {config.engine}; {signers} must sign a change"]
    lines += [f"{name}: {', '.join(own) or 'no members'}" for name, own in members.items()]
    print_progress("\n".join(map(printable, lines + warnings)))
    return {"fingerprint": founded.fingerprint, "organizations": members, "warnings": warnings}


@org.command("add")
@click.argument("file", type=EXISTING_FILE)
@_threshold_option
@reconfiguration_command
def add(file: Path, threshold: int) -> EpochChange:
    """Admit the organization, or its further members, from the public FILE.

    The first change adds the authority, and the members as learners. Once they have joined and started, repeat the
    command to give the members and the operator their votes.
    """
    return _Admission(file, threshold)


@org.command("remove")
@click.argument("name")
@_threshold_option
@reconfiguration_command
def remove(name: str, threshold: int) -> EpochChange:
    """Expel the organization NAME with its members, operator, authority and clients."""
    return _Expulsion(name, threshold)


@org.command("rotate")
@click.option("--finish", is_flag=True, help="Drop the old key, which invalidates every certificate that it issued.")
@authority_option
@reconfiguration_command
def rotate(finish: bool, authority: Path | None) -> EpochChange:
    """Replace the key of your own authority while the cluster runs.

    This adds a second key. Then run `certs renew`, install the new certificates, and repeat the command with --finish.
    """
    return _KeyReplacement(authority, finish=finish)


@org.command("pause")
@click.option(
    "--hours", default=24, show_default=True, type=click.IntRange(0, 8_760), help="Length of the pause; 0 ends it."
)
@cluster_option
@json_option
def pause(hours: int, cluster: ClusterLocation, as_json: bool) -> None:
    """Stop your members from signing the reconfigurations that the application requests.

    Each new epoch invalidates the requests that operators are signing. Once f + 1 members pause, the application cannot
    start further epochs. A restart ends a member's pause.
    """
    from bftkit.admin.cluster_dir import ClusterDirectory

    async def request(operator: "Operator") -> Printed:
        await operator.refresh()
        name = ClusterDirectory(cluster.directory).organization(operator.genesis.config)
        await operator.pause_governing(name, 3_600 * hours)
        return {"hours": hours}, f"paused for {hours} h" if hours else "resumed"

    run_as_operator(cluster, request, as_json=as_json)


class _OrganizationChange(EpochChange):
    """A reconfiguration that updates the local directory, and names the operator's next step."""

    following = ""
    """The step that the operator takes after the change, if any."""

    async def prepare(self, operator: "Operator") -> None:
        """Run the checks that need more than the group's configuration."""

    async def plan(self, operator: "Operator", conditions: "ChangeConditions") -> "Change":
        await self.prepare(operator)
        return await super().plan(operator, conditions)

    async def draft(self, operator: "Operator", conditions: "ChangeConditions") -> "RequestFile":
        await self.prepare(operator)
        request = await super().draft(operator, conditions)
        if self.following:
            print_progress(f"after the change: {self.following}")
        return request

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        await self.prepare(operator)
        report = await super().make(operator, conditions, timeout)
        self.directory.update_if_possible(operator)
        print_problems(self.directory)
        return report

    def words(self, report: dict[str, Any]) -> str:
        return super().words(report) + (f"\nnext: {self.following}" if self.following else "")


class _Admission(_OrganizationChange):
    """The next step of admitting the organization or the members in a public file."""

    def __init__(self, file: Path, threshold: int) -> None:
        from bftkit.admin.organizations.changes import with_organization
        from bftkit.admin.organizations.public_file import read_public_file

        self._new = new = read_public_file(file)
        super().__init__(f"with {new.name}", partial(with_organization, organization=new, threshold=threshold))

    async def prepare(self, operator: "Operator") -> None:
        from bftkit.admin.cluster_dir import check_addresses
        from bftkit.admin.organizations.changes import require_current_file
        from bftkit.host.config.addresses import next_port

        await operator.refresh()
        require_current_file(operator.configs, self._new)
        if new := [each for each in self._new.members if each.name not in operator.genesis.config.names()]:
            taken = [address for pair in operator.addresses().values() for address in pair if address]
            for member in new:
                try:
                    check_addresses(member.name, member.peer_address, next_port(member.peer_address), taken)
                except Rejected as conflict:  # not a veto, because a Byzantine member can announce any address
                    print_progress(f"warning: {conflict}")
            self.second_step = self.next_config
            self.following = (
                f"send the genesis and the chain from `bftkit engine history --export` to {self._new.name}, and repeat "
                "this command once its nodes are running"
            )


class _Expulsion(_OrganizationChange):
    """A reconfiguration that removes an organization."""

    def __init__(self, name: str, threshold: int) -> None:
        self._name, self._threshold, self.what = name, threshold, f"without {name}"

    def run(self, options: ChangeOptions) -> int:
        from bftkit.admin.organizations.changes import without_organization

        arguments = self._name, self._threshold, self.directory.genesis.cluster.min_faults or 0
        self.next_config = lambda config: without_organization(config, *arguments)
        return super().run(options)


class _KeyReplacement(_OrganizationChange):
    """A reconfiguration that adds the second key of the local authority, or drops its first key."""

    def __init__(self, authority: Path | None, *, finish: bool) -> None:
        self._authority, self._finish, self._allow_missing = authority, finish, False
        self.what = "without the old authority key" if finish else "second authority key"
        if not finish:
            self.following = "bftkit certs renew; install the certificates; bftkit org rotate --finish"

    def run(self, options: ChangeOptions) -> int:
        from bftkit.admin.organizations.changes import adding_next_key, dropping_old_key
        from bftkit.admin.testnet import AUTHORITY_DIR

        authority = self._authority or self.where / AUTHORITY_DIR
        if self._finish:
            self.next_config = dropping_old_key(self.directory, authority)
            self._allow_missing = options.conditions.allow_missing
        else:
            self.next_config = adding_next_key(self.directory, authority, is_dry_run=options.dry_run)
        return super().run(options)

    async def prepare(self, operator: "Operator") -> None:
        from bftkit.admin.organizations.changes import require_installed

        if self._finish:
            await require_installed(operator, self.next_config, allow_missing=self._allow_missing)
