"""Find a snapshot of the application's state that peers offer, and download it.

An offer comes with the certificate of the block after the snapshot, whose result states the hash of the consensus
state, and so the app hash. The result is genuine if more than a third of the trusted validators' power has signed it,
because a correct validator has then computed it itself. The snapshot must not be older than the trusted header, or
validators that have left could sign the blocks after it.

Only the snapshot's bytes are a claim, until the application has restored them. So the node prefers what validators
offer, and suspends every source that fails it for twice as long as before.

The peers that offer a snapshot when it is chosen are its *sponsors*. Later sources may help, but the node chooses again
when the last sponsor has failed, or when a rival has better `_Support`. So an attempt ends either at the cost of its
sponsors' rank, or in favour of more trustworthy sources.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from hashlib import sha256
from itertools import chain
from math import inf
from typing import NamedTuple

import msgspec

from bftkit.chain.protocol.application import DeferredResult, Executed
from bftkit.chain.protocol.block import Header, body_hashes, certificate_problem
from bftkit.chain.protocol.context import Context, StateSync
from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.events import KeepChunk, KeepOffer, KeepSuspects, Report
from bftkit.chain.protocol.execution import divergence
from bftkit.chain.protocol.messages import Chunk, FetchChunk, FetchSnapshot, SnapshotOffer
from bftkit.chain.protocol.peers import MAX_OTHER_PEERS, RETRY_TIMEOUTS, SERVING_TIMEOUTS, Peers
from bftkit.chain.protocol.state import ChainState
from bftkit.chain.protocol.validator_set import ValidatorSet, short
from bftkit.core.ids import DECODE_ERRORS, DIGEST_BYTES
from bftkit.errors import ApplicationError, TrustExpired

COLLECTING_TIMEOUTS = 3
"""How long offers are collected unless more than a third of the power agrees, in leader timeouts."""

SUSPENDED_TIMEOUTS = 2 * SERVING_TIMEOUTS
"""How long a source is ignored after its first failure, in leader timeouts."""

MAX_OTHER_OFFERS = 16
"""Maximum number of offers from peers that are not trusted validators. Half as many are asked at a time."""

MAX_REQUESTS = 8
"""Number of chunks in flight, of which one is reserved for a validator. Each source has at most one."""

CHUNK_TIMEOUTS = 1
"""The average time for a chunk at which a snapshot that is not agreed gives way to a rival. It doubles each time."""

_states = msgspec.msgpack.Decoder(ChainState)


@dataclass(frozen=True)
class Snapshot:
    """An offer whose header and consensus state are verified."""

    offer: SnapshotOffer
    state: ChainState
    name: bytes
    """The same for all offers of the same bytes."""


@dataclass(frozen=True)
class Saved:
    """What an earlier run has left of its state sync."""

    offer: SnapshotOffer | None = None
    chunks: tuple[int, ...] = ()
    """The indices of the offer's intact chunks."""
    suspects: tuple[bytes, ...] = ()
    """The sources of each snapshot that `restore` was given without success. The application's state is then void."""


def lacks_state(settings: StateSync | None, state: ChainState, saved: Saved) -> bool:
    """Return whether a node must restore a snapshot before it does anything else."""
    return settings is not None and (state.height < settings.trusted_height or bool(saved.suspects))


class _Support(IntEnum):
    """Who offers a snapshot."""

    STRANGERS = 0
    VALIDATOR = 1
    CORRECT_VALIDATOR = 2
    """More than a third of the power, so the snapshot is genuine."""


class _Rank(NamedTuple):
    """How much speaks for a snapshot."""

    support: _Support
    minus_failures: int = 0
    height: int = 0
    """The blocks after a newer snapshot are kept for longer."""
    is_begun: bool = False
    power: int = 0


class Download:
    """The search for a snapshot, and its chunks.

    Args:
        context: The node's surroundings.
        settings: The trusted header and the limits.
        peers: The known peers.
        state: The node's consensus state.
        signed: The height up to which its log shows that it has had the blocks.
        saved: What an earlier run has left.
    """

    def __init__(
        self, context: Context, settings: StateSync, peers: Peers, state: ChainState, signed: int, saved: Saved
    ) -> None:
        self._context, self._settings, self._peers = context, settings, peers
        self._trusted: tuple[Header, ValidatorSet] | None = None
        self.validators: ValidatorSet | None = None
        """The trusted validators, once a peer has sent their header."""
        self._lowest = max(settings.trusted_height, state.height + 1, signed)
        self.offers: dict[bytes, Snapshot] = {}
        self._asked: set[bytes] = set()
        self._next_round = context.now
        self._choose_at: int | None = None
        self._suspects = saved.suspects
        # One interrupted `restore` may have been bad luck, so it only lowers its sources' rank.
        self._suspended: dict[bytes, tuple[int, int]] = {
            key: (count, self._suspended_until(count - 2) if count > 1 else 0)
            for key, count in Counter(saved.suspects).items()
        }
        """The number of each peer's failures, and when it is asked again."""
        self.current: Snapshot | None = None
        self._sponsors: list[bytes] = []
        self._backers: dict[bytes, None] = {}
        """The first peers that have offered the current snapshot, also if they no longer do."""
        self._missing: dict[int, None] = {}
        self._patience = self._slow_at = 0
        self.requests: dict[bytes, tuple[int, int]] = {}
        """The chunk that each source owes, and since when."""
        self._turns: Counter[bytes] = Counter()
        """The number of chunks that each validator has been asked for."""
        self._problem = ""
        self._kept: tuple[bytes, tuple[int, ...]] = b"", ()
        """The name of the snapshot on the disk, with its chunks."""
        if saved.offer is not None and isinstance(snapshot := self._verified(saved.offer), Snapshot):
            self._kept = snapshot.name, saved.chunks
            if not saved.suspects:  # otherwise it may have ended the process, so it must be chosen again
                self._begin(snapshot)

    def hand_over(self) -> None:
        """Note durably that `restore` is about to get the current snapshot."""
        self._suspects = (*(self._backers or [self._context.key]), *self._suspects)[:MAX_OTHER_PEERS]
        self._context.outputs.append(KeepSuspects(self._suspects))

    @property
    def is_complete(self) -> bool:
        """Whether all chunks of the current snapshot are stored."""
        return self.current is not None and not self._missing

    def progress(self) -> tuple[int, int]:
        """Return how many bytes of the current snapshot are here, and its size."""
        size = self.current.offer.size if self.current else 0
        return max(0, size - len(self._missing) * self._context.chunk_bytes), size

    def waiting_for(self) -> tuple[str, list[bytes]]:
        """Say what is missing, and from whom."""
        if self.current is not None and self.requests:
            return f"{len(self._missing):,} chunks of the snapshot at height {self.current.state.height}", [
                *self.requests
            ]
        return f"a peer with a snapshot at height {self._lowest} or later{self._problem}", []

    def is_asked(self, peer: bytes) -> bool:
        """Return whether a peer owes an offer or a chunk."""
        return peer in self._asked or peer in self.requests

    # --- Offers ------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Ask for offers and repeat the requests for chunks, at intervals."""
        context = self._context
        if context.now < self._next_round or self.is_complete:
            return
        self._next_round = context.now + RETRY_TIMEOUTS * context.timeout_ms
        for peer, (index, since) in list(self.requests.items()):
            if context.now >= since + SERVING_TIMEOUTS * context.timeout_ms:
                self._suspend(peer, f"it does not send chunk {index}")
            elif self.current is not None and context.now >= since + RETRY_TIMEOUTS * context.timeout_ms:
                context.send([peer], FetchChunk(self.current.state.height, index))
        idle = [key for key in self._peers.heard() if not self._is_source(key) and not self._is_suspended(key)]
        others = [key for key in idle if key not in (self.validators or ())]
        # New keys cost nothing, so the oldest peers are always asked.
        count = MAX_OTHER_OFFERS // 4
        drawn = sorted(others[count:], key=lambda key: hash_of("offers", context.now, context.key, key))[:count]
        asked = [key for key in idle if key in (self.validators or ())] + others[:count] + drawn
        self._asked = set(asked)
        context.send(asked, FetchSnapshot(self._settings.trusted_height))
        self._advance()

    def on_offer(self, peer: bytes, offer: SnapshotOffer) -> None:
        """Verify a requested offer, and choose among the offers."""
        if peer not in self._asked or self._is_source(peer):
            return
        self._asked.remove(peer)
        snapshot = self._verified(offer)
        if isinstance(snapshot, str):
            self._problem = f"; the offer of {short(peer)} is unusable, because {snapshot}"
            return
        self.offers[peer] = snapshot
        heard = self._peers.heard()
        others = [key for key in self.offers if key not in (self.validators or ()) and key not in self.requests]
        if len(others) > MAX_OTHER_OFFERS:
            del self.offers[max(others, key=lambda key: heard.index(key) if key in heard else len(heard))]
        self._advance()

    def _verified(self, offer: SnapshotOffer) -> Snapshot | str:
        """Return an offer with its consensus state, or why it cannot be used."""
        context, block, certificate = self._context, offer.block, offer.certificate
        height, body = block.height - 1, (b"", block.last_certificate, block.evidence, block.swap_requests)
        if problem := self._trust(offer):
            return problem
        if offer.size > self._settings.max_bytes:
            return f"its {offer.size:,} bytes exceed max_bytes"
        if height < self._lowest:
            return f"its height is {height}, but this node needs at least {self._lowest}"
        if len(offer.hashes) != -(-offer.size // context.chunk_bytes) * DIGEST_BYTES:
            return "it has the wrong number of hashes"
        if (block.height, block.hash) != (certificate.height, certificate.block_hash):
            return "its certificate is for another block"
        if block.payload or body_hashes(*body)[1] != block.header.consensus_hash:
            return "its block does not match its header"
        if self.validators is None or not _holds_a_third(self.validators, certificate.signers):
            return "too few of the trusted validators have signed its header; a newer trusted header may help"
        try:
            state = _states.decode(offer.state)
            if state.certificate.votes or state.hash != certificate.result.state_hash:
                return "its consensus state does not match its certificate"
        except (*DECODE_ERRORS, OverflowError):
            return "its consensus state is malformed"
        if problem := certificate_problem(certificate, context.genesis.hash, state.validators, context.verify):
            return f"its certificate is invalid: {problem}"
        name = hash_of("snapshot", state.height, offer.size, offer.hashes)
        return Snapshot(msgspec.structs.replace(offer, trusted=self._trusted), state, name)

    def _trust(self, offer: SnapshotOffer) -> str | None:
        """Take the trusted header from an offer if it is still missing, and return why no offer can be verified."""
        settings = self._settings
        if self._trusted is None:
            if offer.trusted is None:
                return "that peer has pruned the trusted block, or has not reached it"
            header, validators = offer.trusted
            if (header.height, header.hash) != (settings.trusted_height, settings.trusted_hash):
                return "that peer's block at the trusted height has another hash than trusted_hash"
            if validators.hash != header.validators_hash:
                return f"these are not the validators of header {header.height}"
            self._trusted, self.validators = offer.trusted, validators
        if self._trusted[0].time_ms + 1_000 * settings.trust_period_s > self._context.wall_ms:
            return None
        raise TrustExpired(f"the trust period of header {settings.trusted_height} has ended; configure a newer one")

    def _sources_of(self, snapshot: Snapshot) -> list[bytes]:
        return [key for key, each in self.offers.items() if each.name == snapshot.name]

    def _is_source(self, peer: bytes) -> bool:
        """Return whether a peer offers the chosen snapshot. It is held to that offer, and is not asked for another."""
        offer = self.offers.get(peer)
        return bool(self._sponsors and offer and self.current and offer.name == self.current.name)

    def _rank(self, keys: list[bytes], validators: ValidatorSet) -> _Rank:
        """Rank the snapshot that these peers offer."""
        if not (staked := [key for key in keys if key in validators]):  # new keys have no failures, and cost nothing
            return _Rank(_Support.STRANGERS)
        snapshot = self.offers[keys[0]]
        return _Rank(
            _Support.CORRECT_VALIDATOR if _holds_a_third(validators, staked) else _Support.VALIDATOR,
            minus_failures=-min(self._suspended.get(key, (0, 0))[0] for key in staked),
            height=snapshot.state.height,
            is_begun=self.current is not None and snapshot.name == self.current.name,
            power=sum(validators.stakes[validators.indices[key]][1] for key in staked),
        )

    def _advance(self) -> None:
        """Choose a snapshot if the current one has no sponsor or has a better rival, and request chunks."""
        context, validators = self._context, self.validators
        if validators is None or not self.offers or self.is_complete:
            return
        first_block = validators.quorum.reached_by_correct([self._peers.first_block(key) for key in validators.keys])
        sources: dict[bytes, list[bytes]] = {}
        for key in dict.fromkeys(chain(self._peers.heard(), self.offers)):  # the oldest peers first, who win a tie
            if key in self.offers and self.offers[key].state.height + 1 >= first_block:
                sources.setdefault(self.offers[key].name, []).append(key)
        own = sources.get(self.current.name if self.current else b"", [])
        self._sponsors = [key for key in self._sponsors if key in own]
        if not sources:
            self.requests, self._problem = {}, "; the validators have pruned the blocks after every offered snapshot"
            return
        best = max(sources.values(), key=lambda keys: self._rank(keys, validators))
        support, rival = (self._rank(keys, validators).support for keys in (own, best))
        if not self._sponsors or rival > support:
            self._choose_at = self._choose_at or context.now + COLLECTING_TIMEOUTS * context.timeout_ms
            if not self._sponsors and context.now < self._choose_at and rival < _Support.CORRECT_VALIDATOR:
                return
            if best != own:
                self._begin(self.offers[best[0]])
            own, self._sponsors, self._choose_at = best, best, None
            self._slow_at = context.now + (SUSPENDED_TIMEOUTS * context.timeout_ms << self._patience)
        elif support < _Support.CORRECT_VALIDATOR and len(sources) > 1 and context.now >= self._slow_at:
            self._patience += 1
            for key in self._sponsors:
                self._suspend(key, "it sends its snapshot too slowly")
            # Choose at once, so that the rival's sources must keep to the offer with which they have won.
            self.requests, self._choose_at = {}, context.now
            self._advance()
            return
        self._backers |= dict.fromkeys(key for key in own if key in validators or len(self._backers) < MAX_OTHER_OFFERS)
        # Validators take turns by power, so that slow liars get no more than their share of the requests.
        powers = validators.powers
        for key in sorted(own, key=lambda key: (self._turns[key] + 1) / powers[key] if key in powers else inf):
            self._request(key, is_validator=key in powers)

    def _begin(self, snapshot: Snapshot) -> None:
        context, stored = self._context, set(self._kept[1] if self._kept[0] == snapshot.name else ())
        if self._kept[0] != snapshot.name:
            context.outputs.append(KeepOffer(snapshot.offer))
        self.current, self.requests, self._kept, self._backers = snapshot, {}, (b"", ()), {}
        self._turns.clear()
        self._missing = {
            index: None for index in range(len(snapshot.offer.hashes) // DIGEST_BYTES) if index not in stored
        }

    # --- Chunks ------------------------------------------------------------------------------------------------------

    def _request(self, peer: bytes, *, is_validator: bool) -> None:
        is_full = len(self.requests) >= MAX_REQUESTS - (not is_validator)
        if self.current is None or not self._missing or peer in self.requests or is_full:
            return
        if is_validator:
            self._turns[peer] += 1
        # The last chunks are requested from every source, so that a slow one delays nothing.
        owed = [index for index, _ in self.requests.values()]
        index = next((index for index in self._missing if index not in owed), next(iter(self._missing)))
        self.requests[peer] = index, self._context.now
        self._context.send([peer], FetchChunk(self.current.state.height, index))

    def on_chunk(self, peer: bytes, chunk: Chunk) -> None:
        """Store a requested chunk if it is the one that the offer names."""
        current, index, size = self.current, chunk.index, self._context.chunk_bytes
        if (
            current is None
            or peer not in self.requests
            or (chunk.height, index) != (current.state.height, self.requests[peer][0])
        ):
            return
        del self.requests[peer]
        expected = current.offer.hashes[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
        if len(chunk.data) != min(size, current.offer.size - index * size) or sha256(chunk.data).digest() != expected:
            self._suspend(peer, f"its chunk {index} is missing or is not the one that it has offered")
        elif index in self._missing:
            del self._missing[index]
            self._slow_at += CHUNK_TIMEOUTS * self._context.timeout_ms << self._patience
            self._context.outputs.append(KeepChunk(index, chunk.data))
        self._advance()

    def on_restored(self, snapshot: Snapshot, value: object, error: ApplicationError | None) -> bool:
        """Return whether the application has restored the certified state. If not, give the snapshot up."""
        state, offer, problem = snapshot.state, snapshot.offer, None
        if error is not None:
            problem = str(error)
        elif not isinstance(value, Executed):
            raise ApplicationError(f"restore must return an Executed, not {value!r:.200}")
        elif value.height != state.height:
            problem = f"restore has returned height {value.height}"
        elif not isinstance(value, DeferredResult):
            if value.app_hash != state.app_hash:
                problem = f"the certified app hash is {state.app_hash.hex()}, but restore has {value.app_hash.hex()}"
        else:
            try:
                problem = divergence(
                    state.result_of(offer.block, value, self._context.genesis), offer.certificate.result
                )
            except ApplicationError as invalid:
                problem = str(invalid)
        if problem is not None:
            self._give_up(problem)
        return problem is None

    def _give_up(self, reason: str) -> None:
        """Forget the current snapshot, and suspend all peers that offer it."""
        if self.current is not None:
            text = f"the snapshot at height {self.current.state.height} is unusable: {reason}"
            self._context.outputs += Report("unusable-snapshot", text), KeepOffer(None)
            self._problem = f"; {text}"
            for peer in self._backers | dict.fromkeys(self._sources_of(self.current)):
                self._suspend(peer, "it has offered an unusable snapshot")
        self.current, self.requests = None, {}

    def _suspend(self, peer: bytes, reason: str) -> None:
        context, failures = self._context, self._suspended.pop(peer, (0, 0))[0]
        self._suspended[peer] = failures + 1, self._suspended_until(failures)
        if len(self._suspended) > MAX_OTHER_PEERS:
            del self._suspended[next(key for key in self._suspended if key not in (self.validators or ()))]
        self._sponsors = [key for key in self._sponsors if key != peer]
        self._asked.discard(peer)
        self.offers.pop(peer, None)
        self.requests.pop(peer, None)
        context.outputs.append(Report("snapshot-source", f"ignoring {short(peer)} for a while, because {reason}"))

    def _suspended_until(self, failures: int) -> int:
        return self._context.now + (SUSPENDED_TIMEOUTS * self._context.timeout_ms << min(failures, 12))

    def _is_suspended(self, peer: bytes) -> bool:
        return peer in self._suspended and self._context.now < self._suspended[peer][1]


def _holds_a_third(validators: ValidatorSet, keys: Iterable[bytes]) -> bool:
    """Return whether keys hold more power than Byzantine validators may, so that one of them is correct."""
    listed = set(keys)
    return sum(power for key, power in validators.stakes if key in listed) > validators.quorum.faults
