"""Describe what a block has done to the governance, for the validator's events and so for the audit log."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.model.governance import approval_in, changes_keys

if TYPE_CHECKING:
    from bftkit.apps.replicated.node.state import Summary

MAX_CHARACTERS = 1_500
"""Length from which a change is cut in a sentence. The block has all of it."""


class Note(NamedTuple):
    """The arguments of `Validator.record`."""

    kind: str
    text: str
    details: dict[str, Any]


def notes_of(height: int, calls: Iterable[tuple[Caller, bytes]], before: "Summary", after: "Summary") -> Iterator[Note]:
    """Describe a block, given its successful calls of built-in commands and the states around it.

    The audit log keeps every `change-adopted`, so that kind is only for what a quorum of the accounts has caused.
    """
    rekeyed: dict[str, None] = {}
    for caller, command in calls:
        if changes_keys(command):
            rekeyed[caller.account] = None
        elif approval := approval_in(command):
            change = _plain(approval[0])
            what = "withdraws its approval" if change is None else f"approves {_json(change)}"
            details = {"block": height, "account": caller.account, "name": caller.name}
            yield Note("approval", f"account {caller.account} {what}", details)
    if before.revision != after.revision:
        old, new = _rules(before), _rules(after)
        for account in rekeyed:
            if old.pop(name := f"account {account}", None) != (keys := new.pop(name, None)):
                text = f"account {account} has set its keys to {_json(keys)}"
                yield Note("keys-changed", text, {"block": height, "account": account})
        pending = after.charter.pending
        is_by_class = before.charter.application_governs and after.charter.application_governs
        kind = "change-by-class" if is_by_class else "change-adopted"
        if pending is not None and pending != before.charter.pending:
            text = f"adopted {_json(_plain(pending))}, which waits for the validators' confirmation"
            yield Note(kind, text, {"block": height})
        if changed := {name: new.get(name) for name in old | new if old.get(name) != new.get(name)}:
            yield Note(kind, f"now in effect: {_json(changed)}", {"block": height})
        if pending is None and before.charter.pending is not None:
            text = f"no longer pending: {_json(_plain(before.charter.pending))}"
            yield Note(kind, text, {"block": height})
    if (version := after.program.version) != before.program.version:
        text = f"the class runs version {version} in place of version {before.program.version}"
        yield Note("upgrade", text, {"block": height, "version": version})


def _rules(state: "Summary") -> dict[str, Any]:
    charter = state.charter
    rules = {"threshold": charter.threshold, "application_governs": charter.application_governs}
    accounts = {f"account {name}": _plain(keys) for name, keys in state.accounts.items()}
    return rules | msgspec.structs.asdict(charter.limits) | accounts


def _plain(value: Any) -> Any:
    """Convert a value for JSON, with keys in hexadecimal and without the attributes that have their defaults."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.asdict(value).items()
        return {name: _plain(each) for name, each in fields if each not in (None, {}, [])}
    if isinstance(value, dict):
        return {_plain(name): _plain(each) for name, each in value.items()}
    if isinstance(value, list):
        return [*map(_plain, value)]
    return value.hex() if isinstance(value, bytes) else value


def _json(value: Any) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}..."
