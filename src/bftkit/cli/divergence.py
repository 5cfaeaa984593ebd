"""`bftkit divergence`: find out why a frozen node's state differs from the certified state."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.main import CHECK_FAILED, FINE, CommandGroup
from bftkit.cli.options import emit, json_option

if TYPE_CHECKING:
    from bftkit.node.safety.divergence_bundle import DivergenceReport
    from bftkit.node.safety.reexecution import StateComparison

ROOT_DIGITS = 12
"""The number of state root digits to display."""
KEYS_SHOWN = 10


@click.group(cls=CommandGroup)
def divergence() -> None:
    """Examine nodes that froze because their state differs from the certified state."""


@divergence.command("compare")
@click.argument("bundle", type=click.Path(path_type=Path))
@click.option("--application", metavar="MODULE:CLASS", help="The state machine (default: the node's).")
@json_option
def compare(bundle: Path, application: str | None, as_json: bool) -> int:
    """Replay the commands in BUNDLE, and report the first height and key that differ.

    BUNDLE is the directory shown in a frozen node's status. Run this on any machine that has the application installed.
    """
    from bftkit.node.load_application import load_application
    from bftkit.node.safety import reexecution
    from bftkit.node.safety.divergence_bundle import Bundle

    opened = Bundle.open(bundle)
    name = application or opened.report.application
    found = reexecution.compare(opened, lambda: load_application(name))
    emit(_document(opened.report, found), "\n".join(_lines(opened.report, found, name)), as_json=as_json)
    return FINE if found.outcome == "certified" else CHECK_FAILED


def _document(report: "DivergenceReport", found: "StateComparison") -> dict[str, Any]:
    keys = [
        {"key": _text(key.key), "first_height": key.first_height, "last_height": key.last_height} for key in found.keys
    ]
    return {
        "node": report.node,
        "position": report.certified.position,
        "height": report.certified.height,
        "state_root": report.own.state_root,
        "certified_state_root": report.certified.state_root,
        "outcome": found.outcome,
        "first_height": found.first_height,
        "last_height": found.last_height,
        "keys": keys,
    }


def _lines(report: "DivergenceReport", found: "StateComparison", application: str) -> list[str]:
    own, certified = report.own, report.certified
    lines = [
        f"{report.node} froze at height {certified.height}: "
        f"its state is {own.state_root[:ROOT_DIGITS]}, but a quorum certified {certified.state_root[:ROOT_DIGITS]}"
    ]
    if found.outcome == "frozen":
        return [
            *lines,
            f"the same commands lead to the state of {report.node} here too, so the error is repeatable: it is in this",
            f"version of {application}, or in this machine; run the comparison on the machine of a healthy member",
        ]
    if found.outcome == "other":
        return [
            *lines,
            f"the same commands lead to a third state here: {application} is not deterministic, or the members run",
            f"another version of it; `bftkit check-app {application}` searches for the cause",
        ]
    lines.append("the same commands lead to the certified state here")
    key = f", key {_text(found.keys[0].key)}" if found.keys else ""
    lines.append(f"first difference: {_heights(found.first_height, found.last_height)}{key}")
    for other in found.keys[1:KEYS_SHOWN]:
        lines.append(f"  also differs: {_heights(other.first_height, other.last_height)}, key {_text(other.key)}")
    if len(found.keys) > KEYS_SHOWN:
        lines.append(f"  and {len(found.keys) - KEYS_SHOWN} more keys")
    return lines


def _heights(first: int, last: int) -> str:
    return f"height {first}" if first == last else f"between heights {first} and {last}"


def _text(key: bytes) -> str:

    return key.decode("utf-8", "backslashreplace")
