"""Options, steps and output shared by all commands that reconfigure a cluster."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.cluster.status import print_warnings, replica_documents
from bftkit.cli.main import CHECK_FAILED, FINE
from bftkit.cli.options import SECONDS, Decorator, add_options, emit, json_option, new_file, print_progress
from bftkit.cli.signals import CHANGE_INTERRUPTED, explain_interruption
from bftkit.errors import ConfigurationError
from bftkit.protocol.wire.sanitize import printable

if TYPE_CHECKING:
    from bftkit.admin.cluster_dir import ClusterDirectory
    from bftkit.admin.operator import Operator
    from bftkit.admin.request_file import RequestFile
    from bftkit.client.reconfigure import ChangeConditions, EpochRecord, NextConfig
    from bftkit.protocol.reconfig.change import Change


Printed = tuple[dict[str, Any], str]
"""A command's outcome in both JSON and text form."""


@dataclass(frozen=True)
class ChangeOptions:
    """Values of the options that all reconfiguration commands share."""

    cluster: ClusterLocation
    conditions: "ChangeConditions"
    timeout: float
    dry_run: bool
    out: Path | None
    as_json: bool


class EpochChange:
    """A reconfiguration that can be dry-run, written to a file for signing, or applied.

    This class changes only the epoch configuration. Subclasses also write related files.
    """

    where: Path
    """The cluster or client directory, which is set before any method is called."""
    conditions: Mapping[str, Any] = {}
    """Additional `ChangeConditions` fields, beyond those set by the shared options."""
    second_step: "NextConfig | None" = None
    """An optional follow-up reconfiguration, set by `plan`."""

    def __init__(self, what: str, next_config: "NextConfig", **conditions: Any) -> None:
        """Create a reconfiguration that is labelled `what` in the output."""
        self.what = what
        self.next_config = next_config
        self.conditions = conditions

    @cached_property
    def directory(self) -> "ClusterDirectory":
        """The cluster directory at `where`, opened on first use."""
        from bftkit.admin.cluster_dir import ClusterDirectory

        return ClusterDirectory(self.where)

    def run(self, options: ChangeOptions) -> int:
        """Run the reconfiguration, print the outcome, and return the exit code."""
        changes = not options.dry_run and options.out is None
        with explain_interruption(CHANGE_INTERRUPTED) if changes else nullcontext():
            report = run_as_operator(options.cluster, partial(self._run, options), as_json=options.as_json)
        return FINE if report.get("possible", True) else CHECK_FAILED

    async def _run(self, options: ChangeOptions, operator: "Operator") -> Printed:
        import msgspec

        from bftkit.admin.request_file import describe_request
        from bftkit.client.reconfigure import ApprovalsMissing

        if options.dry_run:
            change = await self.plan(operator, options.conditions)
            tried = await try_change(operator, change, self.second_step)
            return tried, dry_run_text(tried)
        if options.out is not None:
            request = await self.draft(operator, options.conditions)
            if len(request.genesis.config.authorities) + len(request.change.config.authorities) > 2:
                print_progress("\n".join(describe_request(request)))  # it may contain another organization's keys
            return saved_draft(options.out, request)
        try:
            report = await self.make(operator, options.conditions, options.timeout)
        except ApprovalsMissing as waiting:
            return {"live": False, **msgspec.to_builtins(waiting.approval)}, printable(str(waiting.approval))
        return await with_tolerance(operator, self.where, report, self.words(report))

    async def plan(self, operator: "Operator", conditions: "ChangeConditions") -> "Change":
        """Return the change to test in a dry run.

        Raises:
            Rejected: The change is invalid for this cluster.
        """
        return await operator.plan(self.next_config, conditions)

    async def draft(self, operator: "Operator", conditions: "ChangeConditions") -> "RequestFile":
        """Return the request for other operators to sign."""
        return await operator.draft(self.next_config, conditions)

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        """Apply the reconfiguration and return the outcome as a JSON document."""
        return await reported(operator, await operator.change(self.next_config, conditions, timeout=timeout))

    def words(self, report: dict[str, Any]) -> str:
        """Format the report from `make` as text."""
        return live_text(self.what, report)


change_timeout_option: Decorator = click.option(
    "--timeout",
    default=30.0,
    show_default=True,
    type=SECONDS,
    help="Cancel the reconfiguration if it is not live after this many seconds. A lodged approval remains.",
)

_OPTIONS = (
    click.option("--dry-run", is_flag=True, help="Check that your members are ready, without changing anything."),
    click.option("--allow-missing", is_flag=True, help="Proceed even if up to f replicas are not ready."),
    change_timeout_option,
    click.option(
        "--lasts",
        type=click.IntRange(1, 10**12),
        help="Number of blocks until the request expires.",
        show_default="100000, or a billion with several organizations",
    ),
    click.option(
        "--out",
        type=click.Path(path_type=Path, dir_okay=False),
        callback=new_file,
        help="Write the request to this file for other operators to sign, instead of submitting it.",
    ),
    cluster_option,
    json_option,
)
"""Options shared by all reconfiguration commands."""


def reconfiguration_command(function: Callable[..., EpochChange]) -> Callable[..., int]:
    """Turn a function that returns an `EpochChange` into a command.

    The command has `--dry-run`, `--allow-missing`, `--timeout`, `--lasts`, `--out`, `--cluster` and `--json` besides
    the options of the function.
    """

    @wraps(function)
    def verb(
        *,
        dry_run: bool,
        allow_missing: bool,
        timeout: float,
        lasts: int | None,
        out: Path | None,
        cluster: ClusterLocation,
        as_json: bool,
        **others: Any,
    ) -> int:
        from bftkit.client.reconfigure import ChangeConditions

        if dry_run and out is not None:
            raise click.UsageError("--dry-run cannot be combined with --out")
        change = function(**others)
        change.where = cluster.directory
        chosen: dict[str, Any] = {"allow_missing": allow_missing, "lasts": lasts, **change.conditions}
        return change.run(ChangeOptions(cluster, ChangeConditions(**chosen), timeout, dry_run, out, as_json))

    return add_options(verb, _OPTIONS)


def run_as_operator(
    cluster: ClusterLocation,
    work: Callable[["Operator"], Awaitable[Printed]],
    *,
    as_json: bool,
    open_timeout: float = 10.0,
) -> dict[str, Any]:
    """Run `work` with a connected operator, and then print and return the outcome."""

    async def run() -> Printed:
        async with cluster.operator(open_timeout) as operator:
            return await work(operator)

    document, text = anyio.run(run)
    emit(document, text, as_json=as_json)
    return document


async def reported(operator: "Operator", record: "EpochRecord") -> dict[str, Any]:
    """Return a JSON document with a new epoch's record and the current replica statuses."""
    import msgspec

    report: dict[str, Any] = msgspec.to_builtins(await operator.with_pause(record))
    return {**report, "replicas": replica_documents(await operator.status())}


async def with_tolerance(operator: "Operator", where: Path, report: dict[str, Any], text: str) -> Printed:
    """Add the group's new fault tolerance to a report, and write a trust anchor if necessary."""
    import msgspec

    from bftkit.admin.cluster_dir import write_trust_anchor

    tolerance, pending = await operator.tolerance(), operator.requested
    lines = tolerance.sentences()
    print_warnings(pending or operator.genesis.config)
    if pending is not None and pending.epoch > operator.genesis.config.epoch:
        tolerance = operator.tolerance_after([pending], pending.names(), tolerance)
        lines = [f"afterwards: {line}" for line in tolerance.sentences()]
    report = report | {"tolerance": msgspec.to_builtins(tolerance)}
    if tolerance.anchor_epoch:
        try:
            path = report["trust_anchor"] = str(write_trust_anchor(where, operator))
            is_current = tolerance.anchor_epoch <= len(operator.links)
            first = "" if is_current else "then update it with `bftkit cluster status`, and "
            lines.append(f"the trust anchor is {path}: {first}distribute it; each party reads it at startup")
        except ConfigurationError as error:
            lines.append(f"the trust anchor was not written: {error}; use `bftkit engine history --export FILE`")
    is_news = "from" in report or tolerance.remaining_ms or tolerance.anchor_epoch  # always shown for a hot swap
    return report, "\n".join([text, *map(printable, lines)]) if is_news else text


def print_problems(directory: "ClusterDirectory") -> None:
    """Print to standard error any failures to update the cluster directory after a reconfiguration."""
    for problem in directory.problems:
        print_progress(problem)


async def try_change(operator: "Operator", change: "Change", second_step: "NextConfig | None") -> dict[str, Any]:
    """Dry-run a change on the operator's own members, and return the results as a JSON document."""
    import msgspec

    from bftkit.protocol.reconfig.commands import ready_needed, ready_voters

    answers = await operator.dry_run(change)
    voters = ready_voters(operator.genesis.config, change)
    ready = [answer for name, answer in answers.items() if name in voters and not answer["problem"]]
    present = [name for name, answer in answers.items() if not answer["problem"]]
    steps = [change.config, *([second_step(change.config)] if second_step else [])]
    print_warnings(steps[-1])
    tolerance = operator.tolerance_after(steps, present, await operator.tolerance())
    return {
        "tolerance": msgspec.to_builtins(tolerance),
        "dry_run": True,
        "engine": change.config.engine,
        "epoch": change.config.epoch,
        "possible": len(ready) >= ready_needed(operator.genesis.config, change),
        "predicted_pause_ms": max(
            (answer["predicted_pause_ms"] for answer in ready if "engine" in answer), default=None
        ),
        "replicas": [{"id": name, **answer} for name, answer in sorted(answers.items())],
    }


def dry_run_text(document: dict[str, Any]) -> str:
    """Return the results of a dry run as text."""
    import msgspec

    from bftkit.protocol.reconfig.tolerance import Tolerance

    lines = [f"{answer['id']}: {answer['problem'] or _readiness(answer)}" for answer in document["replicas"]]
    if document["possible"]:
        lines += [f"afterwards: {line}" for line in msgspec.convert(document["tolerance"], Tolerance).sentences()]
        pause_ms = document["predicted_pause_ms"]
        verdict = f"possible, with a pause of about {pause_ms} ms"
        if pause_ms is None:
            verdict = "enough members respond, but no member has tried the change"
        elif not all(answer["problem"] or "engine" in answer for answer in document["replicas"]):
            verdict += ", if the members of the other organizations are ready too"
        return "\n".join([*lines, verdict])
    return "\n".join([*lines, "not possible now"])


def _readiness(answer: dict[str, Any]) -> str:
    if "engine" not in answer:
        return "not tried, because it belongs to another organization"
    size = f", with {answer['state_bytes']:,} bytes of state" if answer["state_bytes"] else ""
    return f"{answer['engine']} {answer['version']} is ready{size}"


def live_text(what: str, report: dict[str, Any]) -> str:
    """Return a message that states when an epoch began or will begin."""
    if not report["live"]:
        when = f"at {report['from_time']}" if report["from_time"] else f"after height {report['sealed_at']}"
        return f"{what}: ordered; epoch {report['epoch']} begins {when}"
    pause = "" if report["pause_ms"] is None else f" · pause {report['pause_ms']} ms"
    return f"{what}: live after height {report['sealed_at']}{pause}"


def swap_text(report: dict[str, Any]) -> str:
    """Format the outcome of a hot swap as one line."""
    return live_text(f"{report['from']} -> {report['engine']}", report)


def write_draft(file: Path, request: "RequestFile", *, as_json: bool) -> int:
    """Write a change request to `file`, and print the signing status and the next step."""
    emit(*saved_draft(file, request), as_json=as_json)
    return FINE


def saved_draft(file: Path, request: "RequestFile") -> Printed:
    """Write a change request to `file`, and return a report with the signing status and the next step."""
    from bftkit.admin.request_file import describe_request
    from bftkit.host.storage.plain_file import write_json

    write_json(file, request)
    document = {
        "file": str(file),
        "engine": request.change.config.engine,
        "epoch": request.change.config.epoch,
        "changes": describe_request(request),
        "signed_by": sorted(request.signatures),
        "missing": request.missing,
    }
    signed = f"signed by {len(request.signatures)} of {request.genesis.config.operators.threshold} operators"
    following = f"bftkit engine {'sign' if request.missing else 'submit'} {file}"
    return document, f"{file}: {signed}; next: {following}"
