"""Build, check and describe the changes of a chain. These functions have no I/O."""

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec.structs import asdict

from bftkit.apps.replicated import Change, GovernanceStatus
from bftkit.apps.replicated.model.governance import digest_of_change
from bftkit.chain import Genesis, ValidatorSet, check_genesis
from bftkit.errors import ConfigurationError, Rejected
from bftkit.ops import Home
from bftkit.ops.identity import Identity
from bftkit.ops.peers import known_peers, names_of
from bftkit.plugins import engine_if_installed

ID_DIGITS = 32


def id_of(change: Change) -> str:
    """Return the name of a change. It has 128 bits, so that a proposer cannot find two changes with one name."""
    return digest_of_change(change).hex()[:ID_DIGITS]


def proposals_in(status: GovernanceStatus) -> dict[str, tuple[Change, list[str]]]:
    """Return each change that is approved but not adopted, with the accounts that approve it."""
    proposals: dict[str, tuple[Change, list[str]]] = {}
    for account, change in status.approvals.items():
        proposals.setdefault(id_of(change), (change, []))[1].append(account)
    return proposals


def membership(
    status: GovernanceStatus, leaving: Collection[Identity], joining: Collection[Identity]
) -> dict[str, Any]:
    """Return the `validators` and `accounts` of a change in which nodes leave and join. What is done is omitted.

    A node that leaves takes its call key out of its account, and an account without keys is removed. A node that joins
    gets the power 1, and an account with its name.

    Raises:
        Rejected: A node would join an account that has other keys, and could then act for that account.
    """
    gone = {bytes.fromhex(each.call_key) for each in leaving} - {bytes.fromhex(each.call_key) for each in joining}
    accounts = {name: [key for key in keys if key not in gone] for name, keys in status.accounts.items()}
    for each in joining:
        if each.call_key and not any(bytes.fromhex(each.call_key) in keys for keys in accounts.values()):
            if accounts.get(each.name):
                raise Rejected(
                    f"the new node's name {each.name} is that of an account with other keys; if the node is its own, "
                    "that account first adds the call key with `bftkit call bftkit.change_keys`"
                )
            accounts[each.name] = [bytes.fromhex(each.call_key)]
    validators = {each.public_key: 0 for each in leaving if each.public_key in status.validators}
    validators |= {each.public_key: 1 for each in joining if each.public_key not in status.validators}
    changed = {name: keys for name, keys in accounts.items() if keys != status.accounts.get(name)}
    return {"validators": validators, "accounts": changed}


def replacement(status: GovernanceStatus, old: Identity, new: Identity, *, is_local: bool = False) -> Change | None:
    """Return the change that moves a member's power and account to another, or None if that has happened.

    Raises:
        Rejected: The old node is not a validator, or the new one is. Or the member would gain an account, which does
            not matter in a local network, because one operator has all accounts there.
    """
    is_old_in, is_new_in = (each.public_key in status.validators for each in (old, new))
    if is_new_in and not is_old_in:
        return None
    if is_new_in or not is_old_in:
        raise Rejected(f"{new.name} is already a validator" if is_new_in else not_a_validator(old))
    validators = {old.public_key: 0, new.public_key: status.validators[old.public_key]}
    accounts = membership(status, [old], [new])["accounts"]
    if sum(map(bool, (status.accounts | accounts).values())) > len(status.accounts) and not is_local:
        raise Rejected(
            f"{new.name} would be a further account, because that of {old.name} has other keys and stays; that account "
            "first adds the new call key with `bftkit call bftkit.change_keys`, or use `bftkit cluster approve`"
        )
    return Change(validators=validators, accounts=accounts)


def not_a_validator(node: Identity) -> str:
    """Say that a public file names a key without power."""
    return (
        f"{node.name} is not a validator with the key {node.key}; if it has rotated its key, this public.toml is stale"
    )


def surprises(status: GovernanceStatus, leaving: Collection[Identity], joining: Collection[Identity]) -> list[str]:
    """Return a warning for each account that does not leave or come with its node, and each node that cannot leave.

    An account can list any key, and a node signs its own public file, so another organization can arrange both.
    """
    changed = membership(status, leaving, joining)["accounts"]

    def accounts_of(node: Identity) -> list[str]:
        return [name for name, keys in status.accounts.items() if bytes.fromhex(node.call_key) in keys]

    passed_on = {names[0] for names in map(accounts_of, leaving) if len(names) == 1}
    warnings = [
        f"{each.name} gets no account, because its call key is in the account {', '.join(accounts_of(each))}"
        for each in joining
        if each.public_key not in status.validators and set(accounts_of(each)) - {each.name} - passed_on
    ]
    new_keys = {bytes.fromhex(each.call_key) for each in joining}

    def stays(name: str) -> bool:
        keys = changed.get(name, status.accounts[name])
        return bool(keys) and new_keys.isdisjoint(keys)

    warnings += [not_a_validator(each) for each in leaving if each.public_key not in status.validators]
    return warnings + [
        f"no account is removed with {each.name}, so its organization may still approve changes"
        for each in leaving
        if each.public_key in status.validators and all(map(stays, accounts_of(each)))
    ]


def is_in_effect(change: Change, status: GovernanceStatus, node: Mapping[str, Any]) -> bool:
    """Return whether a chain already is as a change would make it. `node` is the status of one of its nodes."""
    if change == Change():
        return status.pending is None
    options = json.loads(node["engine_options"]) if change.engine else {}
    return (
        all(status.validators.get(key, 0) == power for key, power in change.validators.items())
        and all(status.accounts.get(name, []) == keys for name, keys in change.accounts.items())
        and change.threshold is None  # the status does not show whether its threshold is the default
        and change.application_governs in (None, status.application_governs)
        and change.limits.items() <= asdict(status.limits).items()
        and (change.engine or node["engine"], change.engine_options) == (node["engine"], options)
        and (change.version or 0) <= status.version
    )


def silent_in(node: Mapping[str, Any]) -> list[bytes]:
    """Return the validators that a node does not hear. A full node cannot know, because it needs only one peer."""
    peers = node["nodes"] if node["power"] else ()
    return [bytes.fromhex(each["key"]) for each in peers if each["power"] and not each["is_heard"]]


def require_quorum(change: Change, status: GovernanceStatus, node: Mapping[str, Any]) -> None:
    """Raise Rejected if the validators after a change do not suit the engine, or would have no quorum."""
    if not (change.validators or change.engine):
        return
    try:
        after = ValidatorSet(ValidatorSet.of(status.validators | change.validators).stakes, node["trusts_validators"])
    except ValueError as error:
        raise Rejected(f"the change is invalid: {error}") from None
    silent = [key for key in silent_in(node) if key in after]
    engine = engine_if_installed(change.engine or node["engine"])
    if engine is not None:
        _require_suitable(
            engine.name, change.engine_options if change.engine else json.loads(node["engine_options"]), after
        )
    if not after.can_make_blocks((key for key in after.keys if key not in silent), engine):
        raise Rejected(
            "the chain would have no quorum after this change, because this node does not hear "
            f"{', '.join(key.hex() for key in silent)}; start or replace those validators first"
        )


def _require_suitable(engine: str, options: Mapping[str, Any], validators: ValidatorSet) -> None:
    """Raise Rejected if no validator would confirm a change, because the engine refuses the new set."""
    try:
        check_genesis(Genesis("change", validators.powers, engine=engine, engine_options=options))
    except ConfigurationError as error:
        raise Rejected(f"{error}; --engine can swap the engine in the same change") from None


def described(change: Change, status: GovernanceStatus, names: Mapping[bytes, str]) -> list[str]:
    """Return one line for each effect of a change. Another account may have chosen its strings."""
    lines = []
    for key, power in sorted(change.validators.items(), key=lambda item: (item[1], item[0])):
        before, who = status.validators.get(key, 0), label(key, names)
        if power and before:
            lines.append(f"change the power of {who} from {before} to {power}")
        else:
            lines.append(f"add the validator {who} with power {power}" if power else f"remove the validator {who}")
    for name, keys in sorted(change.accounts.items(), key=lambda item: (bool(item[1]), item[0])):
        verb = "replace the keys of the account" if name in status.accounts else "add the account"
        lines.append(f"{verb} {name} with {labels(keys, {})}" if keys else f"remove the account {name}")
    if change.threshold is not None:
        lines.append(f"require {change.threshold or 'the default number of'} approvals")
    if change.application_governs is not None:
        lines.append(f"let {'the class alone' if change.application_governs else 'the accounts'} govern the chain")
    lines += [f"set the limit {name} to {value}" for name, value in change.limits.items()]
    if change.engine is not None:
        lines.append(f"swap the engine to {json.dumps(change.engine)} with options {json.dumps(change.engine_options)}")
    if change.version is not None:
        lines.append(f"upgrade the class to version {change.version}")
    lines += [f"do not wait for {label(key, names)}" for key in change.without]
    return lines or ["cancel the pending change"]


def names_in(status: GovernanceStatus, homes: Collection[Home], given: Iterable[Identity]) -> dict[bytes, str]:
    """Return the names of the operator's nodes, of the files in the command, and of the known validators.

    A node chooses its own name. A kept file therefore never names a key that a proposal would add, and does not give a
    node the name of an account that lacks its call key.
    """
    kept = [
        each
        for each in known_peers(homes)
        if each.public_key in status.validators
        and (each.name not in status.accounts or bytes.fromhex(each.call_key) in status.accounts[each.name])
    ]
    return {bytes.fromhex(key): name for key, name in names_of(homes, [*kept, *given]).items()}


def label(key: bytes, names: Mapping[bytes, str]) -> str:
    """Return a whole key, with its node's name if that is known."""
    return f"{key.hex()} ({names[key]})" if key in names else key.hex()


def labels(keys: Iterable[bytes], names: Mapping[bytes, str]) -> str:
    """Return the labels of some keys."""
    return ", ".join(label(key, names) for key in keys)
