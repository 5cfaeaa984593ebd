"""Whom a node admits, and which share of the event loop's time each peer gets.

A node admits the validators and the keys that its operator lists, and talks to the nodes that answer at its seeds. Each
of these *known* peers has a budget of its own. Any other peer is a *stranger*, as is every accepted socket until it has
shown a key. All strangers share one budget.

A validator's share follows its power, because keys with almost no power are cheap, and equal shares would give them
most of the time. No limit depends on an IP address: an attacker has many, and may share one with a validator.
"""

from collections.abc import Collection, Mapping
from typing import Final

from bftkit.chain.network.budget import Budget
from bftkit.chain.network.connection import WINDOW_BYTES
from bftkit.chain.network.tls_stream import SHORT_READ_BYTES
from bftkit.core.ids import MAX_MEMBERS

SHARE: Final = 0.25
"""The fraction of the event loop's time for each of these groups: strangers; listed keys and seeds; wards; borrowers.

A validator has its fraction of the power. A known peer that has spent its own time borrows, so all Byzantine validators
together get less than a third of the time and this fraction, whatever their number.
"""

FORMER_TICKS: Final = 20
"""Number of ticks for which a key stays admitted at least, so that it gets the block that has removed it."""


def _newest(entries: dict[bytes, int]) -> dict[bytes, int]:
    return dict([*entries.items()][-MAX_MEMBERS:])


class Roster:
    """The admitted keys and the budgets. A change takes effect with the next `review`.

    Args:
        own: This node's key.
        stranger_places: The number of strangers' sockets in each stage.
    """

    def __init__(self, own: bytes, stranger_places: int) -> None:
        self._own = own
        self.allowed: frozenset[bytes] = frozenset()
        """The keys that the operator lists."""
        self.wards: frozenset[bytes] = frozenset()
        """The keys for which this node is a sentry."""
        self.guests: dict[bytes, Collection[bytes]] = {}
        """The keys that each of those admits. They learn here where its sentries are."""
        self.seeds: frozenset[str] = frozenset()
        """The addresses of its seeds and sentries."""
        self.former_s: int = 0
        """How long a validator stays admitted after it has lost its power."""
        self.former: dict[bytes, int] = {}
        """When each of the last `MAX_MEMBERS` former validators has lost its power, in Unix seconds, oldest first."""
        self._leaving: dict[bytes, int] = {}
        """The tick until which each of the last `MAX_MEMBERS` former or once expected validators is admitted."""
        self.validators: dict[bytes, float] = {}
        """Each validator's fraction of the power."""
        self.admitted: dict[bytes, None] = {}
        """The admitted keys, the validators first."""
        self.located: frozenset[bytes] = frozenset()
        """The keys whose records and routes are passed on. A sentry that is behind may not know its ward's power."""
        self.budgets: dict[bytes | str, Budget] = {}
        """The budget of each known key and of each seed's dials, which outlasts their connections."""
        self.strangers: Budget = Budget(SHARE, stranger_places)
        self.lender: Budget = Budget(SHARE)
        """Lends to a known peer that has spent its own time, such as a light leader or a full node's only source."""

    def set_validators(self, powers: Mapping[bytes, int], tick: int, changed_at: int) -> None:
        """Replace the validators, as the chain has at a time in Unix seconds. Those that have left stay admitted."""
        leaving = self._leaving | dict.fromkeys(self.validators, tick + FORMER_TICKS)
        self._leaving = _newest({key: until for key, until in leaving.items() if key not in powers})
        former = self.former | {key: changed_at for key, share in self.validators.items() if share}
        self.former = _newest({key: lost_at for key, lost_at in former.items() if not powers.get(key)})
        total = sum(powers.values())
        self.validators = {key: power / total for key, power in powers.items()}

    def review(self, tick: int, now: float, at_seeds: set[bytes]) -> None:
        """Derive who is admitted and who is known, given the Unix time and the connected keys at seeds."""
        self._leaving = {key: until for key, until in self._leaving.items() if until > tick}
        self.former = {key: lost_at for key, lost_at in self.former.items() if lost_at + self.former_s > now}
        listed = self.allowed | self.wards
        self.guests = {ward: keys for ward, keys in self.guests.items() if ward in self.wards}
        guests = [key for keys in self.guests.values() for key in keys]
        self.admitted = dict.fromkeys([*self.validators, *self._leaving, *self.former, *listed, *guests, self._own])
        self.located = self.wards.union(self.validators)
        named = listed | at_seeds
        old = self.budgets
        self.budgets = {}
        for key in self.admitted.keys() | named:
            budget = self.budgets[key] = old.get(key) or Budget(0, 1, self.lender)
            shares = [SHARE / len(group) for group in (named, self.wards) if key in group]
            budget.share = max([self.validators.get(key, 0), *shares])
        for seed in self.seeds:
            budget = self.budgets[seed] = old.get(seed) or Budget(0, 0, self.lender)
            budget.share = SHARE / len(self.seeds)
        for forgotten in old.keys() - self.budgets.keys():
            for place in list(old[forgotten].handshakes):
                place.cancel()

    def is_known(self, key: bytes) -> bool:
        """Return whether a peer has a budget of its own."""
        return key in self.budgets

    def budget_of(self, key: bytes) -> Budget:
        """Return the budget that pays for a peer."""
        return self.budgets.get(key, self.strangers)

    def window_of(self, key: bytes) -> int:
        """Return how many bytes one read from a peer may have. A small budget cannot pay for a large read."""
        if key not in self.budgets:
            return SHORT_READ_BYTES
        fraction = min(1, self.budgets[key].share / SHARE)
        return max(SHORT_READ_BYTES, int(WINDOW_BYTES * fraction))
