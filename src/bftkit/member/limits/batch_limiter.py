"""Admission of batches: which ones this node verifies, stores and executes now, and which member pays.

A batch that its origin cannot pay for waits here, unverified. Votes and proposals of that member pass meanwhile, so the
limit can be tight: it slows the clients of one member, and not the group. A waiting batch is released at once if a
proposal or a commit names it. Then a leader has taken it, under the same limit.

The origin of a batch is not signed, so a member pays as origin only for what came over its own connection. For other
batches the member pays that has proposed or offered them, from further allowances: a correct member must pass on what
faulty ones send to it alone, and that must not delay its own batches.

A faulty origin could send other batches to each member, and have an allowance of each executed. So a member that has to
supply a batch to others charges the origin in their place (decision 0064).
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from bftkit.core.batch import BatchBody, BatchRef
from bftkit.member.limits.allowance import trusts_members
from bftkit.member.limits.batch_allowances import PENALTY_US, BatchAllowances, Payer, PayerRole
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.messages import FetchBodies, OfferBodies
from bftkit.replica.settings import ReplicaSettings

MOST_WAITING = 16
"""Waiting batches of a member at which its connection is not read. A correct member has 6 undecided ones."""
FLOOD_SURCHARGE = 3
"""Prices that a member pays in addition for a batch while that many wait."""
OFFER_SURCHARGE = 7
"""The same for a batch that this node has to offer to a leader. So a correct member needs only half of its allowance
as offerer for the batches of faulty ones."""
OWN_PROPOSED_WEIGHT = 2
"""Factor on the price of a leader's own batch that only its proposal releases: that allowance is meant for others."""
REMEMBERED = 1_024
"""Newest batches of which it is remembered who has paid for them."""


class Arrival(NamedTuple):
    """A batch, and the member that has sent it."""

    peer: str
    body: BatchBody


class Polled(NamedTuple):
    """What the limiter has decided since it was last polled."""

    released: list[Arrival]
    """Waiting batches that are paid for or needed now."""
    costly: list[str]
    """Members whose proposals are delayed by a debt."""
    pauses_batches: bool | None
    """True if this member cannot pay for its own batches any more, False if it can again; None without a change."""


@dataclass
class _Paid:
    """What a member has paid for a batch, and which others have lacked it."""

    payer: Payer
    us: int
    offered_to: set[str] = field(default_factory=set)
    fetched_by: set[str] = field(default_factory=set)


class BatchLimiter:
    """Charges for batches, and keeps those that their origin cannot pay for yet."""

    def __init__(self, settings: Callable[[], ReplicaSettings], bodies: BodyIndex, allowances: BatchAllowances) -> None:
        """`settings` returns those of the current epoch."""
        self._settings = settings
        self._bodies = bodies
        self._allowances = allowances
        self._waiting = defaultdict[str, list[BatchBody]](list)
        """The batches that each member has sent unasked and cannot pay for yet, the oldest first."""
        self._paid: dict[bytes, _Paid] = {}
        self._costly: set[str] = set()
        """Members whose proposals are delayed by a debt, until `poll` has reported them."""
        self._is_paused = False
        self.has_news: bool = False
        """Whether `poll` has something to do at once."""
        self.delayed: int = 0
        """Batches that had to wait."""

    # -- what members send ------------------------------------------------------------------------

    def admit(self, peer: str, body: BatchBody) -> bool:
        """Return whether to verify a batch now, and charge for it, valid or not. If not, it waits or is dropped."""
        if trusts_members(self._settings()):
            return True
        if self._is_unasked(peer, body.ref):
            return self._admit_unasked(Payer(peer, PayerRole.ORIGIN), body)
        if (relayer := self._relayer(peer, body.ref.digest)) is not None:
            return self._admit_relayed(peer, body, relayer)
        return True  # it is committed, and this replica lags; or else it is dropped before it is verified

    def _admit_relayed(self, peer: str, body: BatchBody, relayer: Payer) -> bool:
        digest, origin = body.ref.digest, Payer(peer, PayerRole.ORIGIN)
        # Only the proposer was asked so far. So this is no answer: the proposal has overtaken the origin's message.
        is_overtaken = relayer.role is PayerRole.PROPOSER and peer != relayer.name and self._is_origin(peer, body.ref)
        if is_overtaken and not self._bodies.is_requested_again(digest) and self._allowances.can_pay(origin):
            self._charge(origin, body)
        elif self._is_refused(peer, digest):
            return False
        else:
            self._charge(relayer, body)
        return True

    def _admit_unasked(self, origin: Payer, body: BatchBody) -> bool:
        digest, waiting = body.ref.digest, self._waiting[origin.name]
        if self._bodies.is_known(digest):
            # A copy never waits: it would fill the queue of a member whose batches the proposals overtake.
            paid = self._paid.get(digest)
            if paid is not None and paid.payer.role is PayerRole.PROPOSER and self._allowances.can_pay(origin):
                self._allowances.refund(paid.payer, self._paid.pop(digest).us)
        elif waiting or not self._allowances.can_pay(origin):
            if not waiting:
                self.has_news = True
            if all(one.ref.digest != digest for one in waiting):  # a proposer would pay for each copy
                waiting.append(body)
                self.delayed += 1
            return False
        self._charge(origin, body)
        return True

    def would_admit(self, peer: str) -> bool:
        """Return whether a new batch in a member's own name would be admitted now, whether it offers it or not."""
        can_pay = (self._allowances.can_pay(Payer(peer, role)) for role in (PayerRole.ORIGIN, PayerRole.OFFERER))
        return not self._waiting[peer] and all(can_pay)

    def has_room(self, peer: str) -> bool:
        """Return whether more batches of a member may wait; if not, its connection is not read."""
        return len(self._waiting[peer]) < MOST_WAITING

    def transfer_discount(self, peer: str, ref: BatchRef) -> int | None:
        """Return the divisor of the price for receiving the bytes of a batch; None if they are of no use."""
        if trusts_members(self._settings()):
            return 1
        if self._bodies.is_wanted(ref.digest):
            is_useful = self._is_unasked(peer, ref) or not self._is_refused(peer, ref.digest)
        else:
            is_useful = self._is_origin(peer, ref) and not self._bodies.is_known(ref.digest)
        return self._allowances.length_discount(peer) if is_useful else None

    def on_fetch(self, peer: str, message: FetchBodies) -> None:
        """Charge more for the undecided batches that a member requests, if that shows that they were kept from it."""
        if self._settings().membership.voter(peer) is None:
            return  # a learner is sent no batch unasked
        for digest in message.digests:
            paid = self._paid.get(digest)
            if paid is not None and peer != paid.payer.name and not self._bodies.is_committed(digest):
                self._charge_for_supply(peer, digest, paid)

    def _charge_for_supply(self, peer: str, digest: bytes, paid: _Paid) -> None:
        """Charge for a request after this node has offered the batch, or once f + 1 members have requested it.

        Other requests must cost the payer nothing, or faulty members could slow any correct one down. A node offers a
        batch only if a leader is late with it, or is idle and seems not to be reached by the origin.
        """
        weak = self._settings().membership.quorum.weak
        if peer in paid.offered_to and paid.payer.role is not PayerRole.PROPOSER:
            del self._paid[digest]
            self._allowances.penalise(paid.payer, OFFER_SURCHARGE * paid.us)
        elif peer not in paid.fetched_by and paid.payer.role is PayerRole.ORIGIN:
            paid.fetched_by.add(peer)
            if (count := len(paid.fetched_by)) >= weak:
                # One price for each of them. The first f were not charged when they asked.
                self._allowances.penalise(paid.payer, (count if count == weak else 1) * paid.us)

    def report_costly(self, peer: str) -> None:
        """Have `poll` report a member whose proposals are delayed by a debt."""
        self._costly.add(peer)
        self.has_news = True

    def on_disconnected(self, peer: str) -> None:
        """Drop the waiting batches of a member, like those that its connection has lost; keep the needed ones."""
        self._waiting[peer] = [body for body in self._waiting[peer] if self._bodies.is_wanted(body.ref.digest)]

    # -- what this node sends ---------------------------------------------------------------------

    def before_send(self, peer: str, message: Any) -> Any:
        """Note an offer; remove from a request the batches that are released now, or that would be dropped.

        Return what is left to send, or None.
        """
        if type(message) is OfferBodies:
            for ref in message.refs:
                if ref.digest in self._paid:
                    self._paid[ref.digest].offered_to.add(peer)
        elif type(message) is FetchBodies:
            waiting = ((origin, body.ref.digest) for origin, bodies in self._waiting.items() for body in bodies)
            here = {digest for origin, digest in waiting if self._is_needed(origin, digest)}
            if not here.isdisjoint(message.digests):
                self.has_news = True
            missing = tuple(one for one in message.digests if one not in here and not self._is_refused(peer, one))
            return FetchBodies(missing) if missing else None
        return message

    def on_own_batch(self, body: BatchBody) -> None:
        """Charge this node for a batch of its own: the others do, and they are compared with it."""
        settings = self._settings()
        if not trusts_members(settings):
            self._allowances.spend(Payer(settings.name, PayerRole.ORIGIN), self._allowances.price(settings.name, body))
            if not self._may_make_batches():
                self.has_news = True

    def _may_make_batches(self) -> bool:
        return self._allowances.can_pay(Payer(self._settings().name, PayerRole.ORIGIN))

    # -- waiting batches --------------------------------------------------------------------------

    @property
    def is_waiting(self) -> bool:
        """Return whether time alone may change something: `poll` is then due every `PAUSE_MS`."""
        return self._is_paused or any(self._waiting.values())

    def poll(self) -> Polled:
        """Release what may pass now; call it when there is news, and while something waits."""
        has_changed = self._is_paused == self._may_make_batches()
        self._is_paused ^= has_changed
        released = self.release()
        costly, self._costly, self.has_news = sorted(self._costly), set(), False
        return Polled(released, costly, self._is_paused if has_changed else None)

    def release(self) -> list[Arrival]:
        """Remove and return the waiting batches that are paid for or needed now."""
        released: list[Arrival] = []
        for peer, waiting in self._waiting.items():
            kept: list[BatchBody] = []
            for body in waiting:
                if self._pay_for_waiting(peer, body, is_oldest=not kept):
                    released.append(Arrival(peer, body))
                else:
                    kept.append(body)
            waiting[:] = kept
        return released

    def _pay_for_waiting(self, peer: str, body: BatchBody, *, is_oldest: bool) -> bool:
        """Charge for a waiting batch if it may pass; return whether it may."""
        origin = Payer(peer, PayerRole.ORIGIN)
        is_copy = self._bodies.is_known(body.ref.digest)  # another member has supplied it meanwhile
        is_paid = is_copy or (is_oldest and self._allowances.can_pay(origin))
        if not is_paid and not self._is_needed(peer, body.ref.digest):
            return False
        price = self._allowances.price(peer, body)
        relayer = None if is_paid else self._relayer(peer, body.ref.digest)
        if relayer == Payer(peer, PayerRole.PROPOSER):
            self._spend(relayer, OWN_PROPOSED_WEIGHT * price)
            if not self._allowances.can_pay(relayer):
                self._allowances.penalise(origin, PENALTY_US)  # a correct one pauses its batches long before
            return True
        if relayer is not None:
            self._spend(relayer, price)
        self._charge(origin, body)
        if not self.has_room(peer):
            self._allowances.penalise(origin, FLOOD_SURCHARGE * price)
        return True

    def _is_needed(self, origin: str, digest: bytes) -> bool:
        """Return whether the replica requests a waiting batch, and may have it."""
        return self._bodies.is_wanted(digest) and not self._is_refused(origin, digest)

    # -- who pays ---------------------------------------------------------------------------------

    def _is_origin(self, peer: str, ref: BatchRef) -> bool:
        return self._settings().membership.index(peer) == ref.origin

    def _is_unasked(self, peer: str, ref: BatchRef) -> bool:
        """Return whether a member sends a batch as its origin. That name means nothing in an answer to a request."""
        if not self._is_origin(peer, ref):
            return False
        # Only offerers are asked for an offered batch. An offerer in debt must not hold up the origin's copy.
        offerer = self._bodies.offered_by(ref.digest, ref.origin)
        return not self._bodies.is_requested(ref.digest) if offerer is None else offerer != ref.origin

    def _relayer(self, peer: str, digest: bytes) -> Payer | None:
        """Return the member whose proposal or offer makes this replica take an undecided batch, if there is one."""
        membership = self._settings().membership
        if (proposer := self._bodies.named_by(digest)) is not None:
            return Payer(membership.name(proposer), PayerRole.PROPOSER)
        if (offerer := self._bodies.offered_by(digest, membership.index(peer))) is not None:
            return Payer(membership.name(offerer), PayerRole.OFFERER)
        return None

    def _is_refused(self, peer: str, digest: bytes) -> bool:
        """Return whether a requested batch is not taken from this member, because of a debt.

        One that a proposal names is always taken from others than the proposer: they have limited it themselves.
        """
        relayer = self._relayer(peer, digest)
        if relayer is None or (relayer.role is PayerRole.PROPOSER and peer != relayer.name):
            return False
        return not self._allowances.can_pay(relayer)

    def _charge(self, payer: Payer, body: BatchBody) -> None:
        """Charge for a batch; remember who has paid for a new one."""
        us = self._allowances.price(payer.name, body)
        self._spend(payer, us)
        if not self._bodies.is_known(body.ref.digest):
            self._paid[body.ref.digest] = _Paid(payer, us)
            if len(self._paid) > REMEMBERED:
                del self._paid[next(iter(self._paid))]

    def _spend(self, payer: Payer, us: int) -> None:
        was_solvent = payer.role is PayerRole.PROPOSER and self._allowances.can_pay(payer)
        self._allowances.spend(payer, us)
        if payer.role is PayerRole.PROPOSER and not self._allowances.can_pay(payer):
            # A leader that is slowed down slows the group. It is better replaced, and given no new chance at once.
            if was_solvent:
                self._allowances.penalise(payer, PENALTY_US)
            self.report_costly(payer.name)  # each time, because a suspicion expires
