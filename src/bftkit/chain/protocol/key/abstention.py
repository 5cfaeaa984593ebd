"""Keep a key from signing where it may have signed before.

A log is *lost* if it lacks something that its key has signed. A node learns that in four ways:

* It was restored from a backup.
* The log is older than the blocks beside it, or than the watermark in the home (`chain/storage/store.py`).
* Its signer has served another node, or has a later watermark (`seat.py`).
* A block or a peer shows it a vote of its own that the log does not explain. It looks for one at each start, and signs
  nothing meanwhile (`inquiry.py`).

The node then passes a barrier in which its own answer does not count. No block above that barrier's height was final
when the log was lost. So the key has voted for no result above the next height, and has run the engine of no epoch
that begins after the barrier's height. The node follows the chain as a full node until such an epoch begins. If the
other validators are too few for that, it stops, and only its operator can decide to sign again.

The right directory may only be unmounted, or in use on another machine. Its log counts as lost too, once this node has
taken the signer's seat or moved the watermark. So it does neither until a barrier has shown that the others can go on
without the key. With a signer, that makes two barriers: one before it takes the seat, and one after.

Its status names that epoch, so that the leader of an idle chain ends its term with an empty block. A false claim must
cost little: it shortens no term, and it makes no block due, or a validator could have any correct leader replaced.
"""

from collections.abc import Callable, Collection, Iterable

from bftkit.chain.formats.block import Certificate, FinalBlock, vote_bytes
from bftkit.chain.formats.messages import FetchChanges, SeenVote
from bftkit.chain.formats.records import AcceptedRisk, LiveRecords, LostLog
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.formats.watermark import Watermark
from bftkit.chain.protocol.barrier import Barriers
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Occupant, Write
from bftkit.chain.protocol.finality.votes import Votes
from bftkit.chain.protocol.key.inquiry import Inquiry
from bftkit.chain.protocol.key.seat import Phase, Seat
from bftkit.chain.protocol.sync.fetching import Fetcher, Want
from bftkit.core.engine import EngineSpec
from bftkit.errors import LogLost

UNKNOWN = 1 << 62
"""Stands for a height that may be any."""


def is_indispensable(key: bytes, validators: ValidatorSet, engine: EngineSpec | None = None) -> bool:
    """Return whether the other validators are too few to certify a block, or to order one with an engine."""
    return not validators.can_make_blocks((other for other in validators.keys if other != key), engine)


def announcement(reason: str) -> str:
    """Return what a validator tells its operator, given how it knows that its log is lost."""
    return f"this key could sign twice, because {reason}; the node follows the chain, and votes again in a later term"


def _logged_height(lost: LostLog | None) -> int:
    if lost is None:
        return -1
    return UNKNOWN if lost.height is None else lost.height


class Abstention:
    """Whether this key may vote and run its engine.

    Args:
        context: The node's surroundings.
        state: The state after the last stored block.
        saved: The records in the write-ahead log.
        barriers: The node's barriers.
        votes: Its votes.
        watermark: How far the key has signed according to its home.
        is_restored: Whether the data directory comes from a backup.
    """

    def __init__(
        self,
        context: Context,
        state: ChainState,
        saved: LiveRecords,
        barriers: Barriers,
        votes: Votes,
        watermark: Watermark | None,
        *,
        is_restored: bool,
    ) -> None:
        self._settings = context.settings
        self._outputs = context.outputs
        self._barriers = barriers
        self._votes = votes
        self._seat: Seat | None = context.signing.seat
        self._home_watermark = watermark
        self._is_restored = is_restored
        self.inquiry: Inquiry = Inquiry(context)
        self.lost_height: int = _logged_height(saved.lost)
        """The highest height at which the key may have voted without a record, and then only in epochs below it."""
        self._reason = "its log is lost"
        self._floor = watermark.abstains_until if watermark else 0
        """What the home or the signer knows of that height, whatever the peers say."""
        self._ticket: int | None = None
        """The barrier for which the node is waiting. It was requested after the loss was noticed."""
        self._answerers: set[bytes] = set()
        """The validators that have answered a barrier since then, at a time when they did not abstain."""
        self._may_take_seat = False
        """Whether a barrier has shown that they can go on without this key."""
        self._watermark_at_start = saved.watermark(state)
        self._accepts_risk = saved.accepted is not None and saved.accepted.height is None
        """Whether the operator has declared the log complete, which holds until the key may sign."""
        # A vote for a block that is already final is not logged, unless it is the key's first.
        has_history = saved.vote is not None or bool(saved.steps)
        self._explained = state.height if has_history else 0
        """The height up to which votes from earlier runs are no sign of a lost log."""
        if saved.accepted is not None and saved.accepted.height is not None:
            self._explained = max(self._explained, saved.accepted.height)

    # --- What the key may do ---------------------------------------------------------------------------------------

    @property
    def is_clear(self) -> bool:
        """Whether the key may sign in every epoch, and nothing is left to find out or to log about that."""
        return self.inquiry.is_over and self.lost_height < 0 and self._seat is None and not self._accepts_risk

    @property
    def is_checking(self) -> bool:
        """Whether the peers or the signer may yet show that the log is lost."""
        return not self.inquiry.is_over or self._lacks_seat

    @property
    def _lacks_seat(self) -> bool:
        return self._seat is not None and self._seat.phase is not Phase.SEATED

    @property
    def height(self) -> int:
        """The highest height at which the key must not vote."""
        return UNKNOWN if self.is_checking else self.lost_height

    @property
    def signed_height(self) -> int | None:
        """A height above which this key has signed no vote, or None while that is unknown."""
        height = self.height
        return None if height == UNKNOWN else max(self._votes.signed_height, height)

    def may_vote(self, height: int) -> bool:
        """Return whether the key cannot have voted at a height without a record."""
        return height > self.height

    def holds(self, state: ChainState) -> bool:
        """Return whether the key must stay out of the epoch after a state."""
        return state.epoch < self.height or self._lacks_grant(state.epoch)

    def _lacks_grant(self, epoch: int) -> bool:
        """Return whether the signer does not know yet that this node enters an epoch."""
        return self._seat is not None and self._seat.granted_epoch < epoch

    def is_lost(self, state: ChainState) -> bool:
        """Return whether a lost log is a reason for that."""
        return state.epoch < self.lost_height

    def first_epoch(self, state: ChainState) -> int:
        """Return the lowest epoch in which the key may vote, or 0 if that has begun or is not known yet."""
        return self.lost_height if state.epoch < self.lost_height < UNKNOWN else 0

    # --- Signs of a lost log ---------------------------------------------------------------------------------------

    def _is_unexplained(self, height: int) -> bool:
        own = self._votes.own
        return height > max(self._explained, self.lost_height, own.height if own else 0)

    def on_own_vote(self, vote: SeenVote) -> None:
        """Examine what a peer claims to be a vote of this key."""
        if self._is_unexplained(vote.height) and self._is_genuine(vote):
            reason = f"it has voted at height {vote.height}, but its log lacks that vote"
            self._lose(reason, vote.height)

    def _is_genuine(self, vote: SeenVote) -> bool:
        settings = self._settings
        data = vote_bytes(settings.genesis.hash, vote.height, vote.result_hash)
        return settings.verify(settings.key, data, vote.signature)

    def on_blocks(self, blocks: Iterable[FinalBlock]) -> None:
        """Look for votes of this key in final blocks, before they are stored."""
        for final in blocks:
            self._on_certificate(final.block.last_certificate)
            self._on_certificate(final.certificate)

    def on_changes(self, certificates: Iterable[Certificate]) -> None:
        """Examine the last change of the validators that names this key. A peer may lack the earlier ones."""
        if own := [each for each in certificates if self._settings.key in each.signers]:
            self._on_certificate(own[-1])

    def _on_certificate(self, certificate: Certificate) -> None:
        """Look for a vote of this key in a certificate, which need not be verified."""
        key = self._settings.key
        if self._is_unexplained(certificate.height) and key in certificate.signers:
            signature = dict(certificate.votes)[key]
            self.on_own_vote(SeenVote(certificate.height, certificate.result.hash, signature))

    def wants(self, state: ChainState, fetcher: Fetcher) -> list[Want]:
        """Ask the peers that are ahead for the next change of the validators, whose certificate would show a lost log.

        A key that is a quorum by itself ends its inquiry if peers only claim to be ahead. They may have pruned those
        blocks, and forgotten its votes. But it must have voted for that change, and pruning keeps the certificate.
        """
        is_open = not (self.inquiry.is_over or self._accepts_risk or self.lost_height == UNKNOWN)
        if not is_open or not state.validators.is_quorum([self._settings.key]):
            return []
        ahead = self.inquiry.peers_ahead(state.height)
        return [Want(FetchChanges(state.height + 1), fetcher.draw(ahead, state.validators))] if ahead else []

    def on_signer(self, occupant: Occupant, signed_height: int) -> None:
        """Compare the log with what the signer knows, and go on with the claim of its seat."""
        seat = self._seat
        if seat is None:
            return
        if seat.phase in (Phase.ASKING, Phase.HELD, Phase.CLAIMING):
            floor = max(occupant.watermark.abstains_until, signed_height + 1)
            if seat.is_foreign(occupant):
                self._lose("its signer has served another node", floor)
            elif self._is_older_than_signer(occupant.watermark, signed_height):
                self._lose("its log is older than what its signer has signed", floor)
        if self._lacks_seat and self.lost_height == UNKNOWN and not self._may_take_seat:
            seat.hold()
        elif session := seat.on_answer(occupant, signed_height):
            self._outputs.append(Write(session))

    def _is_older_than_signer(self, noted: Watermark, signed_height: int) -> bool:
        """Return whether the log lacks something that the signer has noted or signed.

        A node may have crashed between a signature and its record, and then asks for the same one again.
        """
        own = self._watermark_at_start
        return own is None or not own.covers(noted) or signed_height > own.height + 1

    def _is_hopeless(self, state: ChainState) -> bool:
        """Return whether the log is lost, and the other validators cannot end an epoch."""
        if self.lost_height != UNKNOWN:
            return False
        return is_indispensable(self._settings.key, state.validators, self._settings.installed(state.engine.name))

    def _lose(self, reason: str, floor: int) -> None:
        """Stop signing, given a height up to which the key must abstain at least."""
        if self._accepts_risk:
            return
        self._floor = max(self._floor, floor)
        if self.lost_height != UNKNOWN:
            self.lost_height = UNKNOWN
            self._reason = reason
            self._ticket = None
            self._answerers = set()
            self._votes.withhold()
            self._outputs.append(Write(LostLog(None)))
            self._outputs.report("lost-log", announcement(reason))

    # --- The way back ----------------------------------------------------------------------------------------------

    def advance(self, state: ChainState, connected: Collection[bytes]) -> None:
        """End the inquiry if the node has caught up with the connected peers that are no strangers.

        Raises:
            LogLost: The key could never vote again.
        """
        self.inquiry.advance(state, connected, is_patient=self.lost_height == UNKNOWN)
        if self._accepts_risk and not self.is_checking:
            self._accepts_risk = False
            self._explained = state.height + 1
            self._outputs.append(Write(AcceptedRisk(self._explained)))
        # A restored node must run, because its application restores its state only then. And the store has refused to
        # open if the key was indispensable at its watermark, so the validators before that height say nothing.
        is_behind = self._home_watermark is not None and state.height + 1 < self._home_watermark.height
        must_run = self._is_restored or is_behind
        if self.inquiry.is_over and not must_run and self._is_hopeless(state):
            raise LogLost.because(self._reason)

    def ask(self, state: ChainState, connected: Collection[bytes]) -> None:
        """Repeat the inquiry, and request the barrier if it is needed and a quorum can answer."""
        self.inquiry.ask(state, connected)
        if self.lost_height != UNKNOWN or not state.validators.is_quorum(connected):
            return
        if self._lacks_seat and self._may_take_seat:
            return  # another node may still be signing
        if self._is_hopeless(state):
            return  # the others could answer the barrier, but could never end the epoch
        if self._ticket is None:
            self._ticket = self._barriers.request()
        elif self._barriers.is_idle:  # a full node gives up its barriers while it is cut off
            self._barriers.request()

    def on_answer(self, validator: bytes) -> None:
        """Take note that another validator, which does not abstain, has answered a barrier.

        Of several nodes with lost logs, the last thus relies on none of the others. A later status would not tell
        that: a validator that is started on another directory stops naming an epoch, although it still abstains.
        """
        if self.lost_height == UNKNOWN:
            self._answerers.add(validator)

    def on_barrier(self, state: ChainState, takes_part: Callable[[bytes], bool]) -> None:
        """Take note that a barrier has passed at the last block of a state.

        Args:
            state: That state.
            takes_part: Returns whether another validator is still in its epoch. A status may follow an answer.
        """
        has_passed = self._ticket is not None and self._ticket <= self._barriers.passed
        if self.lost_height != UNKNOWN or not has_passed:
            return
        self._ticket = None
        able = [key for key in self._answerers if takes_part(key)]
        if not state.validators.can_make_blocks(able, self._settings.installed(state.engine.name)):
            return  # the engine needs more of them, so the node asks again
        if self._lacks_seat:
            self._may_take_seat = True
        else:
            self.lost_height = self._highest_possible_vote(state.height)
            self._outputs.append(Write(LostLog(self.lost_height)))

    def _highest_possible_vote(self, barrier_height: int) -> int:
        """Return how far the key may have voted: for the block after the barrier's, or as far as is known here."""
        return max(barrier_height + 1, self._floor)
