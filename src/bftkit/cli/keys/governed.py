"""The steps of a rotation that are calls of a class's governance."""

import time
from typing import Any

from bftkit.apps.replicated import Change, Governance
from bftkit.chain import read_private_key, write_private_key
from bftkit.cli.applications.clients import api_of, client_of
from bftkit.cli.applications.replicated import account_of, call_key_of
from bftkit.cli.replicated.approvals import Accounts
from bftkit.cli.replicated.changes import id_of, require_quorum
from bftkit.core.statement import PrivateKey
from bftkit.errors import BftkitError, NotReady, Rejected
from bftkit.ops import Home, rotation
from bftkit.ops.identity import Identity
from bftkit.plain_file import replace_file
from bftkit.signatures import SigningKey

NEXT_CALL_KEY_FILE = "next-call.key"
OLD_CALL_KEY_FILE = "old-call.public"
"""The public call key that the account must still lose, in hexadecimal."""

TIMEOUT_S = 60.0
"""How long each call may take, in seconds. The node may be reopening meanwhile."""


def require_own_call_key(home: Home) -> None:
    """Raise Rejected if a new vote key would cost the node its account, or disturb a rotation of its call key."""
    if (home.path / OLD_CALL_KEY_FILE).exists() or (account_of(home) and not home.call_key_file.exists()):
        raise Rejected("the node's call key is its vote key or is changing; run `bftkit keys rotate --call` first")


def approve_rotation(home: Home, next_key: bytes) -> tuple[dict[str, Any], list[str]] | None:
    """Approve the move of a node's power to its next key, and describe the change. Return None if the class governs."""
    key = home.public_key()
    with client_of(home) as client:
        accounts = Accounts([client.within(TIMEOUT_S)], {key: home.name, next_key: f"next of {home.name}"}, TIMEOUT_S)
        status = accounts.status
        if next_key in status.validators or (status.pending and status.pending.validators.get(next_key)):
            return {"state": "pending"}, ["the change is adopted"]
        if status.application_governs:
            return None
        if key not in status.validators:
            raise Rejected(f"{home.name} is not a validator; a full node simply gets another home")
        if status.pending is not None:
            raise Rejected("another change is pending, which this one would cancel; see `bftkit cluster status`")
        change = Change(validators={key: 0, next_key: status.validators[key]})
        require_quorum(change, status, accounts.node)
        if not accounts.approve(change):
            return {"state": "pending"}, ["the change is adopted"]
        document, lines = accounts.progress(change)
    return document, [*lines, f"the other accounts run: bftkit cluster approve {id_of(change)}"]


def rotate_call_key(home: Home, key: PrivateKey | None) -> bytes:
    """Add a new call key to the node's account, let the node use it, remove the old one, and return the new one.

    The account accepts the key that the node uses at every step. A rotation that has begun is finished.
    """
    api_of(home)
    if rotation.next_identity(home) is not None:
        raise Rejected("a rotation of the vote key is prepared; finish that first")
    if not (account := account_of(home)):
        raise Rejected(f"{home.name} does not belong to an account")
    next_file, old_file = home.path / NEXT_CALL_KEY_FILE, home.path / OLD_CALL_KEY_FILE
    if not old_file.exists():
        if key is not None and key.public_key in (call_key_of(home).public_key, home.public_key()):
            raise Rejected("the node already uses that key")
        home.edit(application=home.application() | {"account": account})  # the genesis will not know the new key
        next_file.unlink(missing_ok=True)  # the account gets it only after the next two lines
        write_private_key(next_file, key or SigningKey.generate())
        replace_file(old_file, call_key_of(home).public_key.hex().encode())
    old = bytes.fromhex(old_file.read_text(encoding="ascii"))
    new = read_private_key(next_file if next_file.exists() else home.call_key_file)
    current = Identity.read(home.public_file)
    identity = Identity.signed(current.name, current.address, home.key(), new, current.sentries)
    with client_of(home) as opened:
        client = opened.within(TIMEOUT_S)
        try:
            if next_file.exists():
                client.call(Governance.change_keys, [new.public_key], [])
                rotation.rename(next_file, home.call_key_file)
            replace_file(home.public_file, identity.text().encode())  # at which the node reopens
            deadline = time.monotonic() + TIMEOUT_S
            while client.status(timeout=TIMEOUT_S)["call_key"] != identity.call_key:
                if time.monotonic() > deadline:
                    raise NotReady("the node still uses its old call key; restart it")
                time.sleep(0.1)
            client.call(Governance.change_keys, [], [old])
        except BftkitError as error:
            error.add_note("repeat this command to finish the rotation")
            raise
    old_file.unlink()
    return new.public_key
