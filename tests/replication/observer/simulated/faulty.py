"""Faulty observers. Each follows the group as a correct one does, and changes what it sends to its neighbours."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from bftkit.core.batch import make_batch
from bftkit.core.ids import ZERO_DIGEST
from bftkit.replication.member.gossip.effects import CloseGossip, SendGossip
from bftkit.replication.member.gossip.messages import TO_OBSERVER, Have, PassOn, Reached, Referral, Supply
from bftkit.replication.replica.messages import SnapshotChunk
from tests.replication.observer.simulated.node import SimulatedObserver


def _invents_blocks(supply: Supply) -> Supply:
    if not supply.runs:
        return supply
    run = supply.runs[-1]
    body = make_batch(run.epoch, 0, [], 0, number=10**6 + run.entries[-1].position)
    false = replace(run, entries=(*run.entries[:-1], replace(run.entries[-1], refs=(body.ref,))))
    return replace(supply, runs=(*supply.runs[:-1], false), bodies=((body.header, bytes(body.blob)), *supply.bodies))


def _forges_states(supply: Supply) -> Supply:
    links = tuple(replace(link, start=replace(link.start, state_root=ZERO_DIGEST)) for link in supply.links)
    stable = supply.stable
    if stable is not None and stable.certificate is not None:
        false = replace(stable.checkpoint, state_root=ZERO_DIGEST)
        stable = replace(stable, checkpoint=false, certificate=replace(stable.certificate, statement=false.statement()))
    return replace(supply, links=links, stable=stable)


def _boasts(have: Have) -> Have:
    return replace(have, reached=replace(have.reached, position=have.reached.position + 1_000), hops=0)


OBSERVER_FAULTS: dict[str, dict[type, Callable[[Any], Any]]] = {
    "invents blocks": {Supply: _invents_blocks},
    "forges states": {Supply: _forges_states, SnapshotChunk: lambda chunk: replace(chunk, data=chunk.data[::-1])},
    "alters bodies": {Supply: lambda one: replace(one, bodies=tuple((head, blob + b"0") for head, blob in one.bodies))},
    "boasts": {Have: _boasts},
    "never answers": {Have: _boasts, Supply: lambda supply: None, SnapshotChunk: lambda chunk: None},
    "trickles": {Supply: lambda supply: replace(supply, runs=supply.runs[:1], bodies=supply.bodies[:1])},
    "offers only snapshots": {Supply: lambda supply: replace(supply, runs=(), bodies=())},
    "withholds": {Have: lambda have: replace(have, reached=Reached(), hops=0), PassOn: lambda message: None},
    "drops requests": {Have: lambda have: replace(have, hops=0), PassOn: lambda message: None},
    "forges addresses": {Referral: lambda referral: Referral(tuple(each[:-1] + b"?" for each in referral.records))},
}
"""For each fault, what is sent in place of a message of a type; None for nothing."""


def make_faulty(observer: SimulatedObserver, fault: str) -> None:
    """Give an observer one of `OBSERVER_FAULTS` from now on."""
    changes = OBSERVER_FAULTS[fault]

    def send(effect: SendGossip | CloseGossip) -> None:
        if isinstance(effect, CloseGossip) or type(effect.message) not in changes:
            observer.transmit(effect)
            return
        message = TO_OBSERVER.decode(effect.payload(observer.disk.bodies.get)) if effect.digests else effect.message
        if (altered := changes[type(message)](message)) is not None:
            observer.transmit(SendGossip(effect.connection, altered))

    observer.send = send
