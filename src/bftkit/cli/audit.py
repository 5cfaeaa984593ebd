"""`bftkit audit`: show and verify the audit logs of nodes."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, optional_cluster
from bftkit.cli.main import CHECK_FAILED, FINE, CommandGroup
from bftkit.cli.options import EXISTING_FILE, Decorator, emit, json_option, wrapped
from bftkit.errors import ConfigurationError
from bftkit.node.audit.entry import AuditAction

if TYPE_CHECKING:
    from bftkit.host.config.chain_file import ChainFile
    from bftkit.node.audit.entry import AuditEntry
    from bftkit.node.audit.verify import LogVerdict

KEY_DIGITS = 16
"""The number of public key digits that `audit show` prints."""


@click.group(cls=CommandGroup)
def audit() -> None:
    """Show and verify the audit logs of nodes."""


paths_argument: Decorator = click.argument(
    "paths", nargs=-1, required=True, type=click.Path(path_type=Path, exists=True)
)


# --- `audit verify` -------------------------------------------------------------------------------------------------


@audit.command("verify")
@paths_argument
@click.option(
    "--chain",
    "chain_path",
    type=EXISTING_FILE,
    help="Also compare with the epochs in this file, as written by `engine history --export`.",
)
@optional_cluster("Also compare with the epochs of this running cluster: its directory, or HOST:PORT of any member.")
@click.option(
    "--noted", multiple=True, metavar="DIGEST", help="A previously printed digest that the logs must still contain."
)
@json_option
def verify(
    paths: tuple[Path, ...],
    chain_path: Path | None,
    cluster: ClusterLocation | None,
    noted: tuple[str, ...],
    as_json: bool,
) -> int:
    """Verify the audit logs in PATHS, and compare them with each other.

    PATHS are cluster, node or data directories, or single files. For each log, the first invalid line is reported.
    """
    import msgspec

    from bftkit.node.audit.reader import read_log
    from bftkit.node.audit.verify import History, verify_log

    missing = {digest.lower() for digest in noted}
    logs, history = _logs(paths), History()
    for chain in _chains(chain_path, cluster):
        history.add_chain(chain.genesis, chain.links)
    verdicts = [verify_log(str(log), read_log(log), history, missing) for log in logs]
    is_fine = all(verdict.ok for verdict in verdicts) and not missing
    document = {"ok": is_fine, "logs": msgspec.to_builtins(verdicts), "missing": sorted(missing)}
    lines = [*map(_verdict_text, verdicts), *(f"no line has the digest {digest}" for digest in sorted(missing))]
    emit(document, "\n".join(lines), as_json=as_json)
    return FINE if is_fine else CHECK_FAILED


def _logs(paths: Sequence[Path]) -> list[Path]:
    """Return the audit logs under `paths`, each once even if the paths overlap."""
    from bftkit.node.audit.reader import audit_logs

    return list(dict.fromkeys(log for path in paths for log in audit_logs(path)))


def _chains(chain_path: Path | None, cluster: ClusterLocation | None) -> "list[ChainFile]":
    from bftkit.host.config.chain_file import GENESIS_FILE, read_chain, verify_chain_file

    chains = [] if cluster is None else [anyio.run(cluster.chain)]
    if chain_path is not None:
        chain, beside = read_chain(chain_path), chain_path.parent / GENESIS_FILE
        verdict = verify_chain_file(chain, beside if beside.is_file() else None)
        if not verdict.ok:
            raise ConfigurationError(f"{chain_path}: {verdict.problem}")
        chains.append(chain)
    return chains


def _verdict_text(verdict: "LogVerdict") -> str:
    entries = f"{verdict.entries} entries" if verdict.entries != 1 else "1 entry"
    if not verdict.ok:
        place = f"{verdict.file}, line {verdict.line}"
        return f"{verdict.log}: invalid at {place}: {verdict.problem} ({entries} valid before it)"
    older = f", starting at entry {verdict.first}" if verdict.first not in (None, 1) else ""
    torn = f"; {verdict.unfinished_bytes} bytes of an unfinished line ignored" if verdict.unfinished_bytes else ""
    return f"{verdict.log}: {entries} of {verdict.node} valid{older}, last digest {verdict.digest}{torn}"


# --- `audit show` ---------------------------------------------------------------------------------------------------


@audit.command("show")
@paths_argument
@click.option(
    "--action",
    "actions",
    multiple=True,
    type=click.Choice([action.value for action in AuditAction]),
    metavar="ACTION",
    help="Show only this kind of entry, such as epoch.begun.",
)
@json_option
def show(paths: tuple[Path, ...], actions: tuple[str, ...], as_json: bool) -> int:
    """Print the entries of the audit logs in PATHS, sorted by time.

    Invalid lines are skipped and counted.
    """
    import msgspec

    from bftkit.node.audit.entry import BrokenLine, decode_line
    from bftkit.node.audit.reader import read_log

    entries, broken = [], 0
    for log in _logs(paths):
        for _, data in read_log(log):
            # The part after the last line break is empty, or a line that a crash cut short.
            for line in data.split(b"\n")[:-1]:
                try:
                    entries.append(decode_line(line).entry)
                except BrokenLine:
                    broken += 1
    chosen = [entry for entry in entries if not actions or entry.action.value in actions]
    chosen.sort(key=lambda entry: entry.time)
    lines = [*map(_entry_text, chosen)]
    if broken:
        lines.append(f"{'1 line is' if broken == 1 else f'{broken} lines are'} invalid: run `bftkit audit verify`")
    emit({"entries": msgspec.to_builtins(chosen), "broken": broken}, "\n".join(lines), as_json=as_json)
    return CHECK_FAILED if broken else FINE


def _entry_text(entry: "AuditEntry") -> str:
    from bftkit.protocol.wire.sanitize import printable

    actors = ", ".join(f"{actor.kind} {actor.name or actor.key[:KEY_DIGITS]}" for actor in entry.actors)
    outcome = entry.outcome + (f": {entry.reason}" if entry.reason else "")
    by = f"  by {actors}" if actors else ""
    text = f"{entry.time:%Y-%m-%d %H:%M:%S}Z  {entry.node}  {entry.action.value:<16} {entry.object}  {outcome}{by}"
    differences = entry.details.get("differences", []) if entry.action.value == "epoch.begun" else []
    return "\n".join(
        wrapped(map(printable, [text, *(f"    {line}" for line in _difference_lines(differences))]), indent=22)
    )


def _difference_lines(differences: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a summary line for each difference between two epochs."""
    has_engine = any(each["object"] == "engine" for each in differences)
    for name, before, after in ((each["object"], each["before"], each["after"]) for each in differences):
        if name.startswith("option ") and has_engine:
            continue  # options of different engines are not comparable
        if isinstance(before, dict) and isinstance(after, dict):
            yield f"{name}: new {' and '.join(key for key in after if before.get(key) != after[key])}"
        elif name.startswith(("member ", "learner ")):
            yield f"{name} {'leaves' if after is None else 'joins'}"
        else:
            yield f"{name}: {before} -> {after}"
