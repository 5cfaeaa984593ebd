"""The time that the application takes to judge each validator's extensions.

What a judgement takes beyond twice the usual time is a debt, which its sender pays off by waiting. Until then it is a
*suspect*, whose extensions are judged only if the quorum needs them. So all hostile data together takes a few percent
of a leader's time, and a correct validator's hiccup is forgiven soon.
"""

from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.protocol.context import Context

DEBT_FACTOR = 10
"""How long a validator waits for each millisecond of excess, times the number of validators."""

FORGIVEN_DIVISOR = 20
"""The excess that makes no suspect, as a fraction (1/N) of the leader timeout. The node itself may have paused."""

LIMIT_DIVISOR = 4
"""The least time after which a judgement is cancelled, as a fraction (1/N) of the leader timeout."""


class Costs:
    """Who is a suspect, and how long a judgement may take."""

    def __init__(self, context: Context) -> None:
        self._own = context.settings.key
        self._clock = context.clock
        self._pace = context.pace
        self.last_ms: dict[bytes, int] = {}
        """How long the last judgement of each validator's extension has taken."""
        self._usual_ms = 0
        """A time that the extension of a correct validator has needed."""
        self._paid_at: dict[bytes, int] = {}
        self._factor = DEBT_FACTOR
        self._cancelled: bytes | None = None
        """Whose judgement was just cancelled. An application in another process may still be busy with it."""

    def advance(self, validators: ValidatorSet) -> None:
        """Derive the usual time, and forget the validators that have left."""
        if self.last_ms:
            self.last_ms = {key: ms for key, ms in self.last_ms.items() if key in validators}
            self._paid_at = {key: at for key, at in self._paid_at.items() if key in validators}
            self._usual_ms = validators.quorum.reached_by_correct([self.last_ms.get(key, 0) for key in validators.keys])
        self._factor = DEBT_FACTOR * len(validators.keys)

    def is_suspect(self, key: bytes) -> bool:
        """Return whether a validator has yet to pay for slow data."""
        debt_ms = self._paid_at.get(key, self._clock.now) - self._clock.now
        return debt_ms > self._factor * self._pace.timeout_ms // FORGIVEN_DIVISOR

    @property
    def _fair_ms(self) -> int:
        return 2 * max(1, self._usual_ms, self.last_ms.get(self._own, 0))

    def limit_ms(self, key: bytes) -> int | None:
        """Return how long the judgement of a validator's extension may take, or None if as long as any call."""
        if key == self._own or self.is_suspect(key) or self._cancelled is not None:
            return None
        return max(self._pace.timeout_ms // LIMIT_DIVISOR, self._fair_ms)

    def charge(self, key: bytes, took_ms: int, *, was_cancelled: bool) -> None:
        """Note a judgement. One that follows a cancelled one counts for that."""
        payer = self._cancelled or key
        self._cancelled = key if was_cancelled else None
        if payer == key:
            self.last_ms[key] = took_ms
        if payer != self._own and (excess_ms := took_ms - self._fair_ms) > 0:
            self._paid_at[payer] = max(self._paid_at.get(payer, 0), self._clock.now) + self._factor * excess_ms
