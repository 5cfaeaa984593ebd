"""The editions of the rules by which blocks are executed. Only this module knows how they differ.

A block must give the same result whenever it is replayed, so a release cannot simply change what a call does. The
edition is part of the state instead. A node whose chain has an earlier one proposes a block that names the latest, and
accepts no calls before that block. Other modules ask `active_rules` for one attribute, and never compare numbers.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from bftkit.errors import ConfigurationError


@dataclass(frozen=True)
class Rules:
    """One edition. Each default is that of the latest one."""

    number: int

    guards_code: bool = True
    """Whether a call fails if it takes too many steps or reads a clock, randomness or the environment."""

    has_owners: bool = True
    """Whether a lease, a job or a waiter's place in the batteries belongs to the account that has taken it."""

    orders_name_chain: bool = True
    """Whether the issuer in a `Ledger`'s orders includes the hash of the genesis."""

    rehearses_upgrades: bool = True
    """Whether an upgrade waits for a verdict on its migration. Otherwise it takes effect even if that fails."""

    migrates_large_tables: bool = True
    """Whether a migration may use more than 10,000 rows and 16 MiB."""

    describes_later_attributes: bool = True
    """Whether a new schema has the attributes that the library's own types have gained since release 0.5."""

    limits_refusals_after_restart: bool = True
    """Whether a block that names the rules ends the refusal of calls whose expiries a wrong clock has once used."""

    exempts_short_results: bool = True
    """Whether an account's short results are free of `max_lane_bytes`, which would otherwise limit its rate."""


FIRST_RULES: Final = Rules(
    1,
    guards_code=False,
    has_owners=False,
    orders_name_chain=False,
    rehearses_upgrades=False,
    migrates_large_tables=False,
    describes_later_attributes=False,
    limits_refusals_after_restart=False,
    exempts_short_results=False,
)
"""The rules of release 0.5, whose states and blocks name none."""

LATEST_RULES: Final = Rules(2)

_active: ContextVar[Rules] = ContextVar("bftkit_rules", default=LATEST_RULES)

active_rules: Callable[[], Rules] = _active.get
"""Return the rules of the running block or query. Outside a node, they are the latest."""


def rules_numbered(number: int) -> Rules:
    """Return an edition.

    Raises:
        ConfigurationError: A later release has introduced it.
    """
    for rules in (FIRST_RULES, LATEST_RULES):
        if rules.number == number:
            return rules
    raise ConfigurationError(f"the chain follows edition {number} of the rules for classes; upgrade bftkit")


@contextmanager
def following(rules: Rules) -> Iterator[None]:
    """Make an edition the active one for the duration of a `with` block."""
    token = _active.set(rules)
    try:
        yield
    finally:
        _active.reset(token)
