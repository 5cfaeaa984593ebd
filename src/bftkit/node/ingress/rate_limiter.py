"""Allowances: the processor time that each member may cause here, so that a faulty one cannot exhaust this node.

What a member causes is charged to it after the work, at the prices of `bftkit.replica.message_cost`: receiving its
messages, verifying signatures, and sending what it requests. `bftkit.node.ingress.pipeline` decides who pays for a
message. Each member may cause `SHARE_US_PER_MS`. A member in debt waits: its connection is not read (backpressure). The
prices are those of one processor; on a slower or busier one, where verifying a signature takes longer, allowances grow
more slowly.

An allowance must never silence a correct member. It only acts like a slow link, which every protocol survives:

* The debt is limited, and time always pays it back. Invalid messages never lead to a disconnect: around a
  reconfiguration a correct member may send some.
* A member in debt waits only while others need this node. If nearly all clients are connected to one member, its
  batches may take all the time that there is, as long as execution keeps up.
* A debt does not count while the member causes at most twice what others do. So correct members share a slow node,
  however much they need, and one of them can take over the clients of a failed one. While every member is busy, a
  quarter of that is reserved for fetching.
* Fetching is not part of the work that others are compared with. Correct members fetch the batches of a
  flood from each other, and the flood would raise its own limit.
* Short messages, such as votes, requests and their answers, take from a second, smaller allowance as well, where they
  are compared with the short messages of others. Batches are most of the work of a busy group: they must not excuse a
  flood of votes.
* Batches that are fetched because a member proposes or offers them are charged to allowances of their own. A correct
  member must pass on what faulty ones send to it alone. That must neither put it into debt, nor raise what the faulty
  ones are compared with. A debt for offers does not stop a member's connection: only the offered batches are dropped.
* Votes and requests that have waited for a while are dropped, or they would delay the proposals and answers behind them
  in the same connection. Their sender repeats them like those that a broken connection has lost, or newer ones have
  replaced them. They cost as much as a signature each, so a member that keeps flooding gets next to nothing through.

There are no allowances in a group that tolerates no Byzantine member: there, one could do worse than flood.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import anyio
import anyio.lowlevel

from bftkit.clock import Clock
from bftkit.core.quorum import FaultModel
from bftkit.replica.message_cost import DEAREST_BATCH_US, SIGNATURE_US
from bftkit.replica.settings import ReplicaSettings
from bftkit.wire.auth import SignatureVerifier
from bftkit.wire.framing import Frame, FrameType

SHARE_US_PER_MS = 100
"""Processor time that each member may cause, in microseconds for each millisecond: a tenth of a core. At the prices of
`message_cost`, a member may fetch 30 MB in a second, or have 10 MB ordered."""
SAVED_US = 160_000
"""Most that a member can save up: the price of about two batches of 1,024 requests."""
OWED_US = DEAREST_BATCH_US
"""Greatest debt: a member waits for a second at most, on a slower processor longer."""
SHORT_WEIGHT = 2
"""Factor on the prices in the allowance for short messages: they get half of the share and of the savings."""
RESERVED = 0.5
"""Of the doubled work that a member may cause, so many times that of the least busy member is reserved for fetching."""
OFFER_WEIGHT = 16
"""Factor on the price of a batch that a member offers within `SUSPECTED_MS` after a wait."""

PORTION_FRAMES = 32
"""Most frames that pass before their work is charged. One read may bring thousands, and the debt is limited."""
PORTION_BYTES = 8_192
"""Most bytes of these frames if the member has little left; a longer frame passes alone."""
PLENTY_PORTION_BYTES = 65_536
"""Bytes of these frames after which no further batch is added, also if the member has much left."""
HALVED_MS = 1_000
"""Time after which work counts half as much when members are compared."""
CONTENDED = 0.125
"""Share of the time in which batches of others may wait before a member in debt must. Up to that, a client of theirs
that sends one request after the other loses little more than this share of its throughput."""
CONTENTION_MS = 1_000
"""Time over which that share is averaged."""
ALONE_BATCHES = 16
"""Most waiting batches while a member in debt need not wait: a correct one has only a few undecided."""
BUSY_BYTES = 65_536
"""Length of the waiting batches of others from which on a member pays in full for the length of its own."""
LENGTH_DISCOUNT = 8
"""Divisor of that price otherwise. A slowed leader delays the proposals behind its batches, so the few requests of
others would wait far longer than they do behind a busy one."""
SUSPECTED_MS = 5_000
"""Time after a wait for its own debt in which a member pays more for the batches that it proposes or offers."""
PAUSE_S = 0.01
"""Pause before a member in debt is looked at again."""
PATIENCE = 50
"""Pauses after which waiting votes and requests are dropped. Not sooner, because it costs time to read them, too."""

Submit = Callable[[str, Sequence[Frame]], Awaitable[None]]
"""Passes frames of a member to the verification pipeline."""


class Allowance:
    """What one member may still cause, in microseconds; negative while it is in debt."""

    __slots__ = ("_now_ms", "_peak_us", "_recent_us", "left_us")

    def __init__(self, now_ms: int) -> None:
        self.left_us: float = SAVED_US
        self._recent_us = 0.0
        """The recent work at the time of the last `grow`, and all work since."""
        self._peak_us = 0.0
        """The recent work just after the last piece."""
        self._now_ms = now_ms

    def grow(self, now_ms: int, slowdown: float = 1.0) -> float:
        """Add what the time since the last call is worth; return what is left.

        `slowdown` is how many times as long as its price work takes on this processor.
        """
        self.left_us = min(SAVED_US, self.left_us + (now_ms - self._now_ms) * SHARE_US_PER_MS / slowdown)
        self._recent_us, self._now_ms = self.recent_us(now_ms), now_ms
        return self.left_us

    def spend(self, us: int) -> None:
        """Charge some work, even if it is more than what is left."""
        self.left_us = max(self.left_us - us, -OWED_US)
        self._peak_us = self._recent_us = self._recent_us + us

    def recent_us(self, now_ms: int) -> float:
        """Return the recent work of the member: each piece counts half as much after `HALVED_MS`."""
        return float(self._recent_us * 0.5 ** ((now_ms - self._now_ms) / HALVED_MS))

    def midpoint_us(self, now_ms: int) -> float:
        """Return the recent work halfway between its last peak and now. Its value now would favour large pieces."""
        return (self._peak_us + self.recent_us(now_ms)) / 2


class Backlog(NamedTuple):
    """What waits at this node."""

    batches: Sequence[int]
    """For each member, the number of its batches that wait to be ordered."""
    execution_lags: bool
    """Whether so much waits for execution that correct members hold back their batches."""
    lengths: Sequence[int] = ()
    """For each member, the bytes of its batches that wait."""


class _Account:
    """What one member has caused."""

    def __init__(self, now_ms: int) -> None:
        self.own = Allowance(now_ms)
        self.short = Allowance(now_ms)
        self.fetched = Allowance(now_ms)
        """The part of `own` for long answers, to the member or from it. Only its recent work is used."""
        self.proposed = Allowance(now_ms)
        self.offered = Allowance(now_ms)
        self.contention = CONTENDED
        """Share of the time in which batches of others have waited, while this member was in debt."""
        self.sampled_at = now_ms - CONTENTION_MS * 2
        self.full_price_until = self.suspected_until = 0
        self.disconnects = 0

    def compared_us(self, now_ms: int, is_short: bool) -> float:
        """Return the recent work that other members are compared with: for short messages, or all but fetching."""
        if is_short:
            return self.short.recent_us(now_ms)
        return max(0, self.own.recent_us(now_ms) - self.fetched.recent_us(now_ms))

    def sample(self, now_ms: int, others_wait: bool) -> None:
        """Add the time since the last call to `contention`."""
        elapsed, self.sampled_at = now_ms - self.sampled_at, now_ms
        if elapsed > CONTENTION_MS / 4:
            # One sample says little about so long a time. Begin at the threshold, where the next few samples decide;
            # but a member must not get rid of what was seen shortly before by pausing.
            is_old = elapsed >= CONTENTION_MS * 2
            self.contention, elapsed = CONTENDED if is_old else max(CONTENDED, self.contention), 1
        self.contention += (others_wait - self.contention) * elapsed / CONTENTION_MS


class RateLimiter:
    """The allowances of all members."""

    def __init__(
        self,
        clock: Clock,
        settings: Callable[[], ReplicaSettings],
        backlog: Callable[[], Backlog],
        verifier: SignatureVerifier,
    ) -> None:
        """`settings` returns those of the current epoch; `verifier` measures how long a signature takes."""
        self._clock = clock
        self._settings = settings
        self._backlog = backlog
        self._verifier = verifier
        self._accounts = defaultdict[str, _Account](lambda: _Account(clock.now_ms()))
        self.dropped: int = 0
        """Votes and requests dropped because their sender was in debt."""

    def charge(self, peer: str, us: int, is_short: bool = False) -> None:
        """Charge a member for work that it has caused; `us` is its price in microseconds.

        `is_short` is whether the work was to receive or to send a short message, see `message_cost.SHORT_BYTES`.
        """
        account = self._accounts[peer]
        account.own.spend(us)
        if is_short:
            account.short.spend(SHORT_WEIGHT * us)

    def charge_answer(self, peer: str, us: int, is_short: bool = False) -> None:
        """Charge a member as `charge` does, for a message to it alone, or for a batch that it sends on request."""
        self.charge(peer, us, is_short)
        if not is_short:
            self._accounts[peer].fetched.spend(us)

    def charge_relayed(self, peer: str, us: int, is_proposed: bool) -> None:
        """Charge a member for a batch that was fetched because it has proposed it, or else offered it.

        It pays one part in f + 1, so it can afford to pass on what f faulty members send to it. A member that has
        waited for its own debt lately pays more. As proposer it pays in full: else its own batches and those in its
        proposals would together be more than a correct leader can afford to propose again. Its offers cost
        `OFFER_WEIGHT` times that part, because correct members must pass on each batch that they take from it.
        """
        account, parts = self._accounts[peer], self._settings().membership.quorum.weak
        is_suspected = self._clock.now_ms() < account.suspected_until
        if is_proposed:
            account.proposed.spend(us if is_suspected else us // parts)
        else:
            account.offered.spend((OFFER_WEIGHT if is_suspected else 1) * us // parts)

    def on_disconnected(self, peer: str) -> None:
        """Drop the frames of a member that wait for its debt: they would keep its next connection from being read."""
        self._accounts[peer].disconnects += 1

    def length_discount(self, peer: str) -> int:
        """Return the divisor of the price for the length of a batch that a member sends now."""
        now, account, own = self._clock.now_ms(), self._accounts[peer], self._settings().membership.index(peer)
        if sum(length for one, length in enumerate(self._backlog().lengths) if one != own) >= BUSY_BYTES:
            account.full_price_until = now + CONTENTION_MS
        return 1 if now < account.full_price_until else LENGTH_DISCOUNT

    def may_offer(self, peer: str) -> bool:
        """Return whether a member can pay for another batch that it offers."""
        return self._trusts_members() or self._can_relay(peer, self._accounts[peer].offered)

    async def admit(self, peer: str, frames: Sequence[Frame], submit: Submit) -> None:
        """Pass a member's frames on as soon as it has no debt.

        The caller reads from the connection again only when this returns: that slows the sender down.
        """
        if self._trusts_members():
            await submit(peer, frames)
            return
        account = self._accounts[peer]
        own, short, disconnects, pauses = account.own, account.short, account.disconnects, 0
        while frames:
            if not self._can_pay(account) and not self._is_alone(peer):
                account.suspected_until = self._clock.now_ms() + SUSPECTED_MS
            elif self._can_relay(peer, account.proposed):
                passing = _portion(frames, has_plenty=min(own.left_us, short.left_us) > SAVED_US // 2)
                await submit(peer, frames[:passing])
                frames = frames[passing:]
                if frames:
                    # The pipeline may charge for these frames only now. Besides, other connections have their turn: one
                    # read may bring hundreds of requests that take a millisecond each.
                    await anyio.lowlevel.checkpoint()
                continue
            if not pauses:
                frames = sorted(frames, key=_may_be_lost)  # a flood must not delay the proposals behind it
            await anyio.sleep(PAUSE_S)
            if account.disconnects != disconnects:
                return
            pauses += 1
            if pauses == PATIENCE:
                others = [frame for frame in frames if not _may_be_lost(frame)]
                self.dropped += len(frames) - len(others)
                self.charge(peer, (len(frames) - len(others)) * SIGNATURE_US, is_short=True)
                frames = others

    def _trusts_members(self) -> bool:
        settings = self._settings()
        return settings.spec.fault_model is FaultModel.CRASH or not settings.membership.quorum.faults

    def _is_alone(self, peer: str) -> bool:
        """Return whether batches of other members have hardly waited to be ordered for a while."""
        account, own, backlog = self._accounts[peer], self._settings().membership.index(peer), self._backlog()
        account.sample(self._clock.now_ms(), any(count for one, count in enumerate(backlog.batches) if one != own))
        # While execution lags, the others' commands wait in their mempools, where this node does not see them.
        is_congested = backlog.execution_lags or sum(backlog.batches) > ALONE_BATCHES
        return not is_congested and account.contention < CONTENDED

    def _can_pay(self, account: _Account) -> bool:
        """Return whether a member has no debt, or at most twice a correct member's recent work of the same kind."""
        now, faults = self._clock.now_ms(), self._settings().membership.quorum.faults
        # All three grow together, so that their recent work is of the same age.
        own_us, short_us, _ = (self._grow(one) for one in (account.own, account.short, account.fetched))
        # The f members with the most work may be faulty.
        if short_us < 0 and account.short.midpoint_us(now) > 2 * self._caused(is_short=True)[faults]:
            return False
        if own_us >= 0:
            return True
        caused = self._caused()
        reserved = max(0, RESERVED * caused[-1] - account.fetched.recent_us(now))
        return account.own.midpoint_us(now) + reserved <= 2 * caused[faults]

    def _can_relay(self, peer: str, allowance: Allowance) -> bool:
        """Return whether a member has no debt for relayed batches, or at most twice the work of the busiest other one.

        A leader's proposals may overtake all batches of that member.
        """
        if self._grow(allowance) >= 0:
            return True
        return allowance.midpoint_us(self._clock.now_ms()) <= 2 * self._caused(without=peer)[0]

    def _grow(self, allowance: Allowance) -> float:
        return allowance.grow(self._clock.now_ms(), self._verifier.average_us / SIGNATURE_US)

    def _caused(self, *, is_short: bool = False, without: str = "") -> list[float]:
        """Return the recent work of the other members, the greatest first."""
        now, settings = self._clock.now_ms(), self._settings()
        names = (member.name for member in settings.membership.members if member.name not in (settings.name, without))
        return sorted((self._accounts[name].compared_us(now, is_short) for name in names), reverse=True)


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
