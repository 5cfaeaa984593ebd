"""Ask the peers, at each start, whether this key has signed something that its log lacks.

A directory that was emptied or set back looks like that of a node that is new or behind. The peers know better: each
answers with its height, and with the latest vote of this key that it has seen. That vote is signed, so a Byzantine peer
cannot make a validator abstain. The inquiry is over when the node has the blocks that a quorum, itself included, has
reported. It has then also seen every vote of its own in the certificates of those blocks.

The answers are final heights, not signed ones as in a barrier. Otherwise validators that all restart between their
votes and the certificate would wait for each other.

A key that has just lost its power asks too, so that it can sign for its last block. Those answers say nothing about a
later set in which it has power again, so it then asks anew.
"""

from collections.abc import Collection, Iterable

from bftkit.chain.formats.encoding import hash_of
from bftkit.chain.formats.messages import FetchLastVote, LastVote
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context

SILENCE_MS = 5_000
"""How long a validator that is a quorum by itself listens. A peer needs up to three seconds to dial it again."""

UNPROVED_MS = 60_000
"""How long it waits for the next block of a peer that claims to be ahead. A false claim delays its start so long."""


class Inquiry:
    """The question of one start, and its answers."""

    def __init__(self, context: Context) -> None:
        clock = context.clock
        self._settings = context.settings
        self._outputs = context.outputs
        self._own = context.settings.key
        self.question: FetchLastVote = FetchLastVote(hash_of("inquiry", self._own, clock.wall_ms, clock.now))
        self._own_height = -1
        self._waited_ms = 0
        """How long the node has listened at that height. Only that counts, because the key may just have got power."""
        self._heights: dict[bytes, int] = {}
        """The height in each peer's first answer."""
        self.is_over: bool = False
        self._has_ended_without_power = False

    def on_new_epoch(self, state: ChainState) -> None:
        """Begin again if the key has power for the first time since the inquiry has ended without any."""
        if self._has_ended_without_power and self._own in state.validators:
            self.is_over = self._has_ended_without_power = False

    def unanswered(self, peers: Iterable[bytes]) -> list[bytes]:
        """List those of some peers that have not answered."""
        return [key for key in peers if key not in self._heights and key != self._own]

    def _may_be_needed(self, state: ChainState) -> bool:
        """Return whether the key has power, or has just lost it: the next block may need its vote extension."""
        return self._own in state.validators or self._own in state.last_validators

    def ask(self, state: ChainState, peers: Iterable[bytes]) -> None:
        """Send the question to those of some peers that have not answered it, if the key may be needed."""
        if not self.is_over and self._may_be_needed(state):
            self._outputs.send(self.unanswered(peers), self.question)

    def on_answer(self, peer: bytes, answer: LastVote) -> None:
        """Note the height of a validator, or of another peer that is not a stranger."""
        if not self.is_over and answer.nonce == self.question.nonce:
            self._heights.setdefault(peer, answer.height)

    def tick(self, *, is_online: bool) -> None:
        """Count the wait in ticks, so that it omits a pause of the process, and the time before the transport runs."""
        if is_online and not self.is_over:
            self._waited_ms += self._settings.tick_ms

    def advance(self, state: ChainState, connected: Collection[bytes], *, is_patient: bool) -> None:
        """End the inquiry if the answers suffice.

        Args:
            state: The state after the last final block.
            connected: The connected peers whose answers count.
            is_patient: Whether to wait for answers and blocks without a limit, because the key could not sign anyway.
        """
        if self.is_over:
            return
        validators = state.validators
        if not self._may_be_needed(state):
            return
        if self._own_height != state.height:
            self._own_height = state.height
            self._waited_ms = 0
        if not validators.is_quorum([self._own, *self._level_peers(state.height)]):
            return
        wait_ms = self._wait_alone_ms(state, connected) if validators.is_quorum([self._own]) else 0
        if wait_ms and (self._waited_ms <= wait_ms or (is_patient and self._lacks_news(state, connected))):
            return
        self.is_over = True
        self._has_ended_without_power = self._own not in validators
        self._heights = {}

    def peers_ahead(self, own_height: int) -> list[bytes]:
        """List the peers that have reported blocks that this node lacks."""
        return [key for key, height in self._heights.items() if height > own_height]

    def _level_peers(self, own_height: int) -> list[bytes]:
        """List the peers that have reported no block that this node lacks."""
        return [key for key, height in self._heights.items() if height <= own_height]

    def _lacks_news(self, state: ChainState, connected: Collection[bytes]) -> bool:
        """Return whether no peer has answered yet, or an answer or a block is still to come."""
        return not self._heights or bool(self.unanswered(connected) or self.peers_ahead(state.height))

    def _wait_alone_ms(self, state: ChainState, connected: Collection[bytes]) -> int:
        """Return how long a validator that is a quorum by itself waits for its peers, or 0 if it has heard them all.

        It may have been a quorum only at the beginning of the chain, so it believes any peer that claims to be ahead.
        A peer that is level proves nothing, because it may have been set back too. And a node with configured peers
        cannot tell when it has heard them all, because a seed names no key.
        """
        if self.peers_ahead(state.height):
            return max(UNPROVED_MS, self._settings.timeout_ms)
        if self._settings.expects_peers or self.unanswered([*state.validators.keys, *connected]):
            return max(SILENCE_MS, self._settings.timeout_ms)
        return 0
