"""Describe what a block has done to the governance, for the validator's events and so for the audit log."""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.model.governance import Change, approval_in, changes_keys
from bftkit.apps.replicated.node.summary import Summary

MAX_CHARACTERS = 1_500
"""Length from which a change is cut in a sentence. The block has all of it."""


class Note(NamedTuple):
    """The arguments of `Validator.record`."""

    kind: str
    text: str
    details: dict[str, Any]


def notes_of(
    height: int,
    calls: Iterable[tuple[Caller, bytes]],
    before: Summary,
    after: Summary,
    concluded: Change | None = None,
) -> Iterator[Note]:
    """Describe a block, given its successful calls of built-in commands, the states around it, and `Effects.change`.

    The audit log keeps every `change-adopted`, so that kind is only for what a quorum of the accounts has caused.
    """
    rekeyed: dict[str, None] = {}
    for caller, command in calls:
        if changes_keys(command):
            rekeyed[caller.account] = None
        elif approval := approval_in(command):
            what = "withdraws its approval" if approval[0] is None else f"approves: {_described(approval[0])}"
            details = {"block": height, "account": caller.account, "name": caller.name}
            yield Note("approval", f"account {caller.account} {what}", details)
    if before.revision != after.revision:
        old, new = _rules(before), _rules(after)
        for account in rekeyed:
            if old.pop(name := f"account {account}", None) != (keys := new.pop(name, None)):
                text = f"account {account} has set its keys to {_value(keys)}"
                yield Note("keys-changed", text, {"block": height, "account": account})
        pending = after.charter.pending
        is_by_class = before.charter.application_governs and after.charter.application_governs
        kind = "change-by-class" if is_by_class else "change-adopted"
        if (failed := after.charter.failed_upgrade) is not None and failed.height == height:
            yield Note("upgrade-failed", str(failed), {"block": height, "version": failed.version})
        if concluded is not None:
            yield Note(kind, f"confirmed by the validators, and in effect: {_described(concluded)}", {"block": height})
        elif pending is None and before.charter.pending is not None:
            yield Note(kind, f"cancelled without effect: {_described(before.charter.pending)}", {"block": height})
        if pending is not None and (concluded is not None or pending != before.charter.pending):
            yield Note(kind, f"adopted, and waits for the validators: {_described(pending)}", {"block": height})
        if changed := [name for name in old | new if old.get(name) != new.get(name)]:
            parts = (f"{name} is {_value(new[name])}" if name in new else f"{name} is removed" for name in changed)
            yield Note(kind, f"now in effect: {_joined(parts)}", {"block": height})
    if (version := after.program.version) != before.program.version:
        text = f"the class runs version {version} in place of version {before.program.version}"
        yield Note("upgrade", text, {"block": height, "version": version})


def _rules(state: Summary) -> dict[str, Any]:
    charter = state.charter
    rules = {"threshold": charter.threshold, "application_governs": charter.application_governs}
    accounts = {f"account {name}": keys for name, keys in state.accounts.items()}
    return rules | msgspec.structs.asdict(charter.limits) | accounts


def _described(change: Change) -> str:
    """List the parts of a change, with whole keys. The strings that an account can choose freely are quoted."""
    parts = [
        f"give the validator {key.hex()} power {power}" if power else f"remove the validator {key.hex()}"
        for key, power in change.validators.items()
    ]
    for name, keys in change.accounts.items():
        parts.append(f"give the account {name} the keys {_value(keys)}" if keys else f"remove the account {name}")
    rules = {"threshold": change.threshold, "application_governs": change.application_governs, **change.limits}
    parts += [f"set {name} to {_value(value)}" for name, value in rules.items() if value is not None]
    if change.engine is not None:
        options = f" with options {_value(change.engine_options)}" if change.engine_options else ""
        parts.append(f"swap the engine to {_value(change.engine)}{options}")
    if change.version is not None:
        parts.append(f"upgrade the class to version {change.version}")
    parts += [f"do not wait for {key.hex()}" for key in change.without]
    return _joined(parts) or "cancel the pending change"


def _value(value: Any) -> str:
    return ", ".join(key.hex() for key in value) if isinstance(value, list) else msgspec.json.encode(value).decode()


def _joined(parts: Iterable[str]) -> str:
    text = "; ".join(parts)
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}..."
