"""What the operators tell a node about its chain: the first accounts, and the calls that all nodes skip."""

import re
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from bftkit.apps.replicated.model.governance import Change
from bftkit.chain import Genesis
from bftkit.errors import ConfigurationError

_SKIP = re.compile(r"(\d{1,16})(?:-(\d{1,16}))?/(.+)")


class _AppState(msgspec.Struct, forbid_unknown_fields=True):
    accounts: dict[str, list[str]] | None = None
    threshold: int = 0
    application_governs: bool = False


def first_change(genesis: Genesis) -> Change:
    """Return the accounts and the rules in a genesis. By default, each validator is an account with its own key.

    Raises:
        ConfigurationError: The `app_state` is malformed.
    """
    try:
        state = msgspec.convert(genesis.app_state, _AppState)
        accounts = {key.hex()[:16]: [key] for key in genesis.validator_set.keys}
        if state.accounts is not None:
            accounts = {name: [*map(bytes.fromhex, keys)] for name, keys in sorted(state.accounts.items())}
        fields = {"accounts": accounts, "threshold": state.threshold, "application_governs": state.application_governs}
        return msgspec.convert(fields, Change)
    except (msgspec.ValidationError, ValueError) as error:
        raise ConfigurationError(f"invalid app_state in the genesis, whose keys are hexadecimal: {error}") from None


class Skip(NamedTuple):
    """A command, hook or timer that does not run in some blocks."""

    first: int
    last: int
    name: str


def parse_skip(entries: Iterable[object]) -> list[Skip]:
    """Parse entries such as "17/deposit" and "17-40/deposit".

    Raises:
        ConfigurationError: An entry is malformed.
    """
    skip = []
    for entry in [entries] if isinstance(entries, str) else entries:
        if not isinstance(entry, str) or (match := _SKIP.fullmatch(entry)) is None:
            raise ConfigurationError(f'an entry of skip must be "HEIGHT/NAME" or "FIRST-LAST/NAME", not {entry!r:.80}')
        skip.append(Skip(int(match[1]), int(match[2] or match[1]), match[3]))
    return skip
