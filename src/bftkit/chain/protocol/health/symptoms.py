"""The rules that find trouble at one instant. `Health` decides whether it has lasted.

A peer's claims can discredit only that peer. Whatever they say about this node needs a second source, if there is one.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from bftkit.chain.formats.messages import FAR, KEY_PREFIX_BYTES, MAX_LAGS, Handicap
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode
from bftkit.chain.protocol.peers import Peer
from bftkit.chain.protocol.settings import Settings
from bftkit.chain.protocol.timers import Clock

HANDICAPS = {
    Handicap.KEY: (TroubleCode.CANNOT_SIGN, "cannot vote, because its key does not sign"),
    Handicap.SLOW_KEY: (TroubleCode.CANNOT_SIGN, "cannot vote, because its key does not answer"),
    Handicap.ENGINE: (TroubleCode.NO_ENGINE, "cannot vote, because its engine is not installed or has failed"),
    Handicap.LOST_LOG: (TroubleCode.RESTORED, "has lost its log, and may vote only in a later leader's term"),
    Handicap.REFUSALS: (TroubleCode.REFUSES_BLOCKS, "refuses the blocks that the other validators accept"),
    Handicap.APPLICATION: (TroubleCode.SLOW_APPLICATION, "cannot vote, because a call of its application hangs"),
}
"""The trouble that each handicap is, with a sentence that lacks its subject."""


def of_own_handicap(handicap: Handicap) -> Trouble:
    """Return the trouble that one of the `HANDICAPS` is for this node."""
    code, text = HANDICAPS[handicap]
    return Trouble(code, f"this node {text}", costs_votes=True)


class Link(NamedTuple):
    """What NTP derives from the lags in both directions."""

    round_trip_ms: int
    clock_offset_ms: int
    """The peer's clock minus this node's."""


def distances(heard: Mapping[bytes, Peer], validators: ValidatorSet) -> dict[bytes, int]:
    """Return how many links each peer claims to be from a validator that is ready. Only a validator may claim none."""
    claims = {key: peer.status.vitals.distance for key, peer in heard.items() if peer.status}
    return {key: distance if key in validators else max(1, distance) for key, distance in claims.items()}


def height_of_validators(claims: Mapping[bytes, int], validators: ValidatorSet) -> int:
    """Return the highest block that so many validators claim that one is correct, or one that the chain trusts."""
    powers = validators.powers
    power = 0
    for key in sorted(claims.keys() & powers.keys(), key=lambda key: (-claims[key], key)):
        power += powers[key]
        if power > validators.quorum.faults or validators.majority:
            return claims[key]
    return 0


def only_source(heard: Mapping[bytes, Peer], validators: ValidatorSet) -> bytes | None:
    """Return the key prefix of the peer that is nearest to the validators, unless another is as near."""
    far = distances(heard, validators)
    least = min(far.values(), default=FAR)
    nearest = [key for key, distance in far.items() if distance == least]
    return nearest[0][:KEY_PREFIX_BYTES] if len(nearest) == 1 else None


def height_of_sources(own_key: bytes, heard: Mapping[bytes, Peer], validators: ValidatorSet) -> int:
    """Return the highest block that two sources of a full node claim, or its only source.

    A peer that is farther from the validators may get its blocks from this node. It is a source only if it has another
    peer that is as near as this node.
    """
    far = distances(heard, validators)
    own = min([FAR - 1, *far.values()]) + 1
    claims = {
        key: status.height
        for key, peer in heard.items()
        if (status := peer.status)
        and (far[key] <= own or (far[key] == own + 1 and status.vitals.only_source != own_key[:KEY_PREFIX_BYTES]))
    }
    second = min(sorted(claims.values())[-2:], default=0)
    return min(second, max((height for key, height in claims.items() if key in validators), default=second))


def validators_report_a_stall(heard: Mapping[bytes, Peer], state: ChainState) -> bool:
    """Return whether so many validators expect no next block that one is correct. None repeats another's report."""
    statuses = {key: peer.status for key, peer in heard.items() if peer.status}
    stuck = [key for key, status in statuses.items() if status.vitals.is_stuck and status.height >= state.height]
    return sum(state.validators.powers.get(key, 0) for key in stuck) > state.validators.quorum.faults


def distance_to_progress(heard: Mapping[bytes, Peer]) -> int:
    """Return the number of links from a full node to a validator that knows of no stall, or `FAR`.

    One such path is enough, so a peer that invents a stall overrules no other. Full nodes that only repeat each other
    add a link each time, and so reach `FAR`, as the routers of RIP do.
    """
    vitals = (peer.status.vitals for peer in heard.values() if peer.status)
    return min([FAR - 1, *(each.distance_to_progress for each in vitals if not each.is_stuck)]) + 1


def report_a_stall(settings: Settings, heard: Mapping[bytes, Peer], state: ChainState) -> bool:
    """Return whether peers expect no next block: enough validators, or those at the end of all paths of a full node."""
    if validators_report_a_stall(heard, state):
        return True
    if settings.key in state.validators or distance_to_progress(heard) < FAR:
        return False
    statuses = (peer.status for peer in heard.values() if peer.status)
    return any(each.vitals.distance < FAR and each.height >= state.height for each in statuses)


def link_of(peer: Peer, clock: Clock) -> Link | None:
    """Return the round trip to a peer and the offset of its clock, if both nodes have measured their lags."""
    lag_ms = peer.lag_ms(clock)
    if lag_ms is None or peer.echo_ms is None:
        return None
    return Link(max(0, lag_ms + peer.echo_ms), (peer.echo_ms - lag_ms) // 2)


def is_deaf(settings: Settings, peer: Peer, validators: ValidatorSet) -> bool:
    """Return whether a peer lists all nodes that it hears, and this node is not among them."""
    lags = peer.status.vitals.lags if peer.status else None
    lists_all = lags is not None and len(lags) < MAX_LAGS and not settings.is_large(validators)
    return lists_all and peer.echo_ms is None


def of_peer(settings: Settings, key: bytes, peer: Peer, validators: ValidatorSet) -> Iterator[Trouble]:
    """Yield the trouble that the status of a peer shows, except with its clock and its round trip."""
    if peer.status is None:
        return
    vitals = peer.status.vitals
    timeout_ms = settings.timeout_ms
    is_validator = key in validators

    def trouble(code: TroubleCode, text: str, *, costs_votes: bool = True) -> Trouble:
        return Trouble(code, f"{short(key)} {text}", key, costs_votes and is_validator)

    if is_deaf(settings, peer, validators):
        yield trouble(TroubleCode.ONE_WAY, "is heard, but does not hear this node")
    height = max(0, peer.status.height - vitals.backlog)
    if height < peer.expected_height:
        yield trouble(TroubleCode.BEHIND, f"is behind, at height {height} of at least {peer.expected_height}")
    if is_validator and vitals.handicap in HANDICAPS:
        yield trouble(*HANDICAPS[vitals.handicap])
    are_both_validators = is_validator and settings.key in validators
    if are_both_validators and vitals.timeout_ms not in (0, timeout_ms):
        text = f"has leader_timeout_ms = {vitals.timeout_ms}, but this node has {timeout_ms}"
        yield trouble(TroubleCode.OTHER_TIMEOUT, text, costs_votes=False)


def of_round_trips(clock: Clock, heard: Mapping[bytes, Peer], timeout_ms: int) -> Iterator[Trouble]:
    """Yield the peers that are too far away for the current leader timeout."""
    for key, peer in heard.items():
        link = link_of(peer, clock)
        if link is not None and 2 * link.round_trip_ms > timeout_ms:
            trip = f"has a round trip of {link.round_trip_ms:,} ms"
            text = f"{short(key)} {trip}, but the leader timeout of {timeout_ms:,} ms needs two"
            yield Trouble(TroubleCode.SLOW_LINK, text, key)


def of_clocks(
    settings: Settings, clock: Clock, heard: Mapping[bytes, Peer], validators: ValidatorSet
) -> Iterator[Trouble]:
    """Yield the clocks that are wrong by more than a link's delay explains. The majority of the power is right."""
    links = {key: link for key, peer in heard.items() if (link := link_of(peer, clock))}
    offsets = {
        key: link.clock_offset_ms
        for key, link in links.items()
        if abs(link.clock_offset_ms) - link.round_trip_ms // 2 > settings.drift_ms
    }
    if not offsets:
        return

    def trouble(key: bytes, offset_ms: int, reference: str) -> Trouble:
        peer = None if key == settings.key else key
        side = "ahead of" if offset_ms > 0 else "behind"
        text = f"the clock of {short(key) if peer else 'this node'} is {abs(offset_ms):,} ms {side} {reference}"
        # A validator waits for the time of each block, so a slow clock delays its votes.
        is_too_late = key in validators and -offset_ms > settings.drift_ms + settings.timeout_ms
        return Trouble(TroubleCode.CLOCK, f"{text}, and clock_drift_ms is {settings.drift_ms}", peer, is_too_late)

    powers = validators.powers
    measured = sum(powers.get(key, 0) for key in (settings.key, *links))
    for sign in (1, -1):
        others = [key for key, offset_ms in offsets.items() if sign * offset_ms > 0 and key in validators]
        if len(others) > 1 and 2 * sum(powers[key] for key in others) > measured:
            nearest_ms = min((offsets[key] for key in others), key=abs)
            yield trouble(settings.key, -nearest_ms, "those of most validators")
            return  # it would make the other clocks look wrong
    for key, offset_ms in offsets.items():
        yield trouble(key, offset_ms, "this node's")
