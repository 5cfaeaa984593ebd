"""Limits for connections: how much each member may have this node receive, verify and answer.

What a member causes is charged to it after the work. A member in debt waits: its connection is not read (backpressure).
What becomes of the batches that it has sent has limits of its own, in `bftkit.member.limits.batch_limiter`.

A limit must never silence a correct member:

* Invalid messages never lead to a disconnect: around a reconfiguration a correct member may send some.
* A member in debt waits only while others need this node. If nearly all clients are connected to one member, it may
  take all the time that there is, as long as execution keeps up.
* A debt does not count while the member causes at most twice what others do. So correct members share a slow node,
  however much they need.
* Short messages, such as votes, requests and their answers, take from a second, smaller allowance as well, where they
  are compared with the short messages of others. The batches of a busy group must not excuse a flood of votes.
* Votes and requests that have waited for a while are dropped, or they would delay the proposals and answers behind them
  in the same connection. Their sender repeats them like those that a broken connection has lost, or newer ones have
  replaced them. They cost as much as a signature each, so a member that keeps flooding gets next to nothing through.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from operator import attrgetter

from bftkit.member.context import MemberContext, MonotonicClock, Verifier
from bftkit.member.limits.allowance import SAVED_US, Allowance, correct_work_us, relative_speed, trusts_members
from bftkit.member.limits.batch_allowances import BatchAllowances
from bftkit.member.limits.batch_limiter import BatchLimiter
from bftkit.member.limits.contention import Backlog, Contention
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.message_cost import SIGNATURE_US
from bftkit.replica.replica import Replica
from bftkit.replica.settings import ReplicaSettings
from bftkit.wire.framing import Frame, FrameType

SHORT_WEIGHT = 2
"""Factor on the prices in the allowance for short messages: they get half of the share and of the savings."""

PORTION_FRAMES = 32
"""Most frames that pass before their work is charged. One read may bring thousands, and the debt is limited."""
PORTION_BYTES = 8_192
"""Most bytes of these frames if the member has little left; a longer frame passes alone."""
PLENTY_PORTION_BYTES = 65_536
"""Bytes of these frames after which no further batch is added, also if the member has much left."""
PATIENCE = 50
"""Pauses after which waiting votes and requests are dropped. Not sooner, because it costs time to read them, too."""


class _Account:
    """What one member has caused."""

    def __init__(self, now_ms: int) -> None:
        self.all = Allowance(now_ms)
        self.short = Allowance(now_ms)


_KINDS: tuple[Callable[[_Account], Allowance], ...] = (attrgetter("all"), attrgetter("short"))


class RateLimiter:
    """The allowances of all members."""

    def __init__(
        self,
        clock: MonotonicClock,
        settings: Callable[[], ReplicaSettings],
        bodies: BodyIndex,
        backlog: Callable[[], Backlog],
        verifier: Verifier,
    ) -> None:
        """`settings` returns those of the current epoch; `verifier` measures how long a signature takes."""
        self._clock = clock
        self._settings = settings
        self._contention = Contention(clock, settings, backlog)
        self._verifier = verifier
        self._accounts = defaultdict[str, _Account](lambda: _Account(clock.now_ms()))
        allowances = BatchAllowances(clock, settings, self._contention, verifier)
        self.batches: BatchLimiter = BatchLimiter(settings, bodies, allowances)
        self.applies: bool = not trusts_members(settings())
        """Whether members are limited at all in this epoch."""

    @classmethod
    def of(cls, replica: Replica, context: MemberContext, verifier: Verifier) -> "RateLimiter":
        """Return the limiter of a member."""

        def backlog() -> Backlog:
            mempool, lags = replica.mempool, replica.dissemination.execution_lags()
            return Backlog(mempool.batches_by_member, mempool.bytes_by_member, len(mempool), lags)

        return cls(context, lambda: replica.settings, replica.bodies, backlog, verifier)

    def enter_epoch(self) -> None:
        """Limit the members if the new epoch tolerates Byzantine ones."""
        self.applies = not trusts_members(self._settings())

    def charge(self, peer: str, us: int, is_short: bool = False) -> None:
        """Charge a member for work that it has caused; `us` is its price in microseconds.

        `is_short` is whether the work was to receive or to send a short message, see `message_cost.SHORT_BYTES`.
        """
        account = self._accounts[peer]
        account.all.spend(us)
        if is_short:
            account.short.spend(SHORT_WEIGHT * us)

    def portion(self, peer: str, frames: Sequence[Frame]) -> int:
        """Return how many of a member's frames may pass before their work is charged; 0 while it has to wait."""
        account = self._accounts[peer]
        if not (self._can_pay(account) or self._contention.is_alone(peer)) or not self.batches.has_room(peer):
            return 0
        return _portion(frames, has_plenty=min(account.all.left_us, account.short.left_us) > SAVED_US // 2)

    def after_pause(self, peer: str, frames: list[Frame], pauses: int) -> list[Frame]:
        """Return the frames that still wait after a member's `pauses`-th pause, in the order in which they may pass."""
        if pauses == 1:
            return sorted(frames, key=_may_be_lost)  # a flood must not delay the proposals behind it
        if pauses != PATIENCE:
            return frames
        others = [frame for frame in frames if not _may_be_lost(frame)]
        if dropped := len(frames) - len(others):  # even a charge of nothing would count as its last piece of work
            self.charge(peer, dropped * SIGNATURE_US, is_short=True)
        self.batches.report_costly(peer)  # as leader, it would keep the group waiting as long
        return others

    def _can_pay(self, account: _Account) -> bool:
        """Return whether a member has no debt, or at most twice a correct member's recent work of the same kind."""
        now, part = self._clock.now_ms(), relative_speed(self._verifier)
        in_debt = [kind for kind in _KINDS if kind(account).grow(now, part) < 0]
        return all(kind(account).midpoint_us(now) <= 2 * self._usual_us(kind) for kind in in_debt)

    def _usual_us(self, kind: Callable[[_Account], Allowance]) -> float:
        """Return the recent work of a busy, correct member."""
        now, settings = self._clock.now_ms(), self._settings()
        names = (member.name for member in settings.membership.members if member.name != settings.name)
        work = (kind(self._accounts[name]).recent_us(now) for name in names)
        return correct_work_us(work, settings.membership.quorum)


def _may_be_lost(frame: Frame) -> bool:
    return frame.type in (FrameType.VOTE, FrameType.CONTROL)


def _portion(frames: Sequence[Frame], *, has_plenty: bool) -> int:
    """Return how many frames from the first on to pass before their work is charged.

    A request ends a portion, because its answer may cost a thousand times as much.
    """
    size = 0
    for place, frame in enumerate(frames[:PORTION_FRAMES]):
        if frame.type is FrameType.CONTROL:
            return place + 1
        if frame.type is FrameType.BODY and size > PLENTY_PORTION_BYTES:
            return place
        size += len(frame.payload)
        if not has_plenty and size > PORTION_BYTES:
            return max(1, place)
    return min(len(frames), PORTION_FRAMES)
