"""Decide how many epochs a lagging replica may skip.

A replica that skips to a later epoch needs a snapshot of its initial state from a peer. If it skipped too far, it could
need a snapshot that no member has, although other members could still serve the commits that it missed.
"""

from collections.abc import Sequence
from heapq import nlargest
from itertools import pairwise

from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import Quorum
from bftkit.protocol.reconfig.change import keeps_final_state, retained_members
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.settings import ReplicaSettings


def later_transitions(settings: ReplicaSettings, links: Sequence[EpochTransition]) -> tuple[EpochTransition, ...]:
    """Return the transitions that lead to epochs after the current epoch."""
    return tuple(link for link in links if link.config.epoch > settings.epoch)


def index_after(settings: ReplicaSettings, link: EpochTransition) -> ReplicaIndex | None:
    """Return this replica's index in the epoch after a transition, or None if it is not part of that epoch."""
    return link.config.membership().index(settings.name)


def reachable_transitions(
    settings: ReplicaSettings, offered: Sequence[int], later: tuple[EpochTransition, ...], *, is_stuck: bool
) -> tuple[EpochTransition, ...]:
    """Return the epoch transitions that a lagging replica can safely skip through.

    `offered` holds the epoch of each peer's oldest snapshot, or 0 if the peer has made no offer.

    `later` holds all known transitions. The result ends with the last epoch for which an honest member has a snapshot
    from that epoch or later, as proven by f + 1 offers. However, the replica must not wait for peers that the newest
    epoch has removed. If `is_stuck`, it also does not wait for peers that may be down or lagging. If fewer than f + 1
    peers remain, there are two cases:

    * The members have retained a snapshot, as they do for new members. The replica skips to that snapshot.
    * The group has no new members and tolerates fewer Byzantine faults, so fewer offers suffice to include an honest
      one.
    """
    newest, peers = later[-1].config.membership().quorum, retained_peers(settings, later[-1])
    weak = max(settings.membership.quorum.weak, newest.weak)
    needed = min(weak, max(1, len(peers) - (_most_absent(newest) if is_stuck else 0)))
    # Peers without an offer count as epoch 0, so too few offers permit no transition at all.
    last = min(nlargest(needed, (offered[peer] for peer in peers)), default=0)
    if last and needed < weak and (kept := _through_last_kept_state(settings, later)):
        return _through_own_epoch(settings, kept)
    return _through_own_epoch(settings, [link for link in later if link.config.epoch <= last])


def path_to_certified_state(
    settings: ReplicaSettings, later: tuple[EpochTransition, ...]
) -> tuple[EpochTransition, ...]:
    """Return the transitions to follow after discarding an invalid log.

    The path ends at the last retained snapshot if there is one, and otherwise at the newest epoch.
    """
    return _through_own_epoch(settings, _through_last_kept_state(settings, later)) or _through_own_epoch(
        settings, later
    )


def path_after_replacement(settings: ReplicaSettings, links: Sequence[EpochTransition]) -> tuple[EpochTransition, ...]:
    """Return the operator-supplied transitions to follow without confirmation from peers.

    The result is empty unless so few of the current epoch's peers remain that all of them may be faulty or lagging.
    """
    later = later_transitions(settings, links)
    if not later or index_after(settings, later[-1]) is None:
        return ()
    absent = max(settings.membership.quorum.faults, _most_absent(later[-1].config.membership().quorum))
    return _through_last_kept_state(settings, later) if len(retained_peers(settings, later[-1])) <= absent else ()


def retained_peers(settings: ReplicaSettings, link: EpochTransition) -> list[ReplicaIndex]:
    """Return the current peers that remain members, with the same key, after the transition `link`."""
    retained = retained_members(settings.genesis.config, link.config)
    return [peer for peer in settings.others if settings.membership.name(peer) in retained]


def _most_absent(group: Quorum) -> int:
    """Return the maximum number of peers that may be down or lagging without exceeding the fault bound.

    A quorum may have advanced without the other n - q members, including this one. Since then, f members of that quorum
    may have failed.
    """
    return max(0, group.members - group.quorum - 1) + group.faults


def _through_own_epoch(settings: ReplicaSettings, links: Sequence[EpochTransition]) -> tuple[EpochTransition, ...]:
    """Return the transitions up to the last epoch that includes this replica."""
    count = len(links)
    while count and index_after(settings, links[count - 1]) is None:
        count -= 1
    return tuple(links[:count])


def _through_last_kept_state(
    settings: ReplicaSettings, later: tuple[EpochTransition, ...]
) -> tuple[EpochTransition, ...]:
    """Return the transitions up to the last epoch whose initial state the members have kept as a snapshot.

    From that epoch on, no older state is needed, and even newly joined members can serve the whole log.
    """
    configs = (settings.genesis.config, *(link.config for link in later))
    kept = [number for number, pair in enumerate(pairwise(configs), 1) if keeps_final_state(*pair)]
    return later[: kept[-1]] if kept else ()
