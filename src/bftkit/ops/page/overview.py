"""The document that the page draws.

What it says of the chain is the median of what the nodes say, so that a minority of them cannot change it. Each string
and list that comes from a node is cut to a fixed length.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median_low
from typing import Any

from bftkit.chain import StatusDocument
from bftkit.ops.page.observer import Observation, bounded
from bftkit.ops.page.timeline import Entry, Names, merged

MAX_PROBLEMS, MAX_BLOCKS, MAX_VALIDATORS = 6, 8, 256
MAX_ENTRIES_OF_A_KIND = 100


def overview(observations: Sequence[Observation], names: Names) -> dict[str, Any]:
    """Return the health of the chain, its nodes, its last blocks and its timeline, as JSON values."""
    statuses = [each.status for each in of_one_chain(observations) if each.status]
    timeline = merged(entry for each in observations for entry in each.entries)
    chain = _typical(statuses)
    leader = Counter(each.leader for each in statuses).most_common(1)[0][0] if statuses else None
    nodes = [_node(each, chain, names) for each in observations]
    nodes += _unwatched(chain, {each.key for each in observations}, names) if chain else ()
    liars = {each.culprit for each in timeline if each.kind == "lie" and each.culprit}
    for node in nodes:
        key = node.pop("key")
        node |= {"is_leader": key is not None and key == leader, "is_accused": key in liars}
    return {
        "chain": chain and names.within(chain.chain_id),
        "engine": chain and names.within(chain.engine),
        "height": chain and bounded(chain.height),
        "health": _health(observations, statuses),
        "nodes": nodes,
        "blocks": [*_blocks(chain, names)] if chain else [],
        "timeline": [*_newest(timeline)],
    }


def of_one_chain(observations: Sequence[Observation]) -> list[Observation]:
    """Return the answering nodes that have the most frequent genesis."""
    counts = Counter(each.status.genesis_hash for each in observations if each.status)
    genesis = counts.most_common(1)[0][0] if counts else None
    return [each for each in observations if each.status and each.status.genesis_hash == genesis]


def block_rate(observations: Sequence[Observation]) -> float | None:
    """Return the chain's blocks per second, or None if no node has answered twice."""
    rates = [each.rate for each in of_one_chain(observations) if each.rate is not None]
    return round(median_low(rates), 2) if rates else None


def _typical(statuses: Sequence[StatusDocument]) -> StatusDocument | None:
    """Return the status with the median height, among those with the most frequent name and engine."""
    if not statuses:
        return None
    usual = Counter((each.chain_id, each.engine) for each in statuses).most_common(1)[0][0]
    alike = sorted((each for each in statuses if (each.chain_id, each.engine) == usual), key=lambda each: each.height)
    return alike[len(alike) // 2]


def _health(observations: Sequence[Observation], statuses: Sequence[StatusDocument]) -> dict[str, str]:
    ready = sum(each.is_ready for each in statuses)
    detail = f"{ready} of {len(observations)} watched nodes {'is' if ready == 1 else 'are'} ready."
    judges = [each for each in statuses if each.crash_margin is not None]
    if not statuses:
        has_asked = all(each.error for each in observations)
        tone, headline = ("bad", "No node answers") if has_asked else ("soft", "Asking the nodes")
    elif not judges:
        tone, headline = "soft" if ready else "warn", "The margin is unknown: only a validator reports it"
    else:
        judge = sorted(judges, key=lambda each: each.crash_margin or 0)[(len(judges) - 1) // 2]
        margin, total = bounded(judge.crash_margin or 0), bounded(sum(judge.validators.values()))
        detail += f" Validators with {bounded(judge.voting_power):,} of the power {total:,} can vote."
        if margin < 0:
            tone, headline = "bad", "Halted: too few validators can vote"
        elif margin == 0:
            tone, headline = "warn", "No margin: one more crash can halt the chain"
        else:
            tone = "good" if ready == len(observations) else "warn"
            headline = f"Running: survives {margin} more {'crash' if margin == 1 else 'crashes'}"
    return {"tone": tone, "headline": headline, "detail": detail}


def _node(observation: Observation, chain: StatusDocument | None, names: Names) -> dict[str, Any]:
    node: dict[str, Any] = {"name": observation.name, "key": observation.key, "state": "unknown", "problems": []}
    if observation.key and (alias := names.of(observation.key)) != observation.name:
        node["alias"] = alias
    if (status := observation.status) is None:
        return node | ({"state": "down", "problems": [observation.error]} if observation.error else {})
    problems = [names.within(each.text) for each in status.troubles[:MAX_PROBLEMS]]
    problems += [f"and {more} more" for more in [len(status.troubles) - MAX_PROBLEMS] if more > 0]
    is_foreign = chain is not None and status.genesis_hash != chain.genesis_hash
    return node | {
        "state": "ready" if status.is_ready and not is_foreign else "not ready",
        "problems": ["this node has another genesis than the others"] * is_foreign + problems,
        "power": bounded(status.power),
        "height": bounded(status.height),
        "behind": bounded(status.blocks_behind),
        "engine": names.within(status.engine),
    }


def _unwatched(chain: StatusDocument, watched: set[str | None], names: Names) -> Iterator[dict[str, Any]]:
    """Yield the other validators, as a watched node sees them."""
    for peer in chain.nodes[:MAX_VALIDATORS]:
        if peer.power and peer.key not in watched:
            state = "voting" if peer.is_voting else "heard" if peer.is_heard else "not heard"
            node = {"name": names.of(peer.key), "key": peer.key, "state": state, "problems": []}
            yield node | {"power": bounded(peer.power), "height": peer.height and bounded(peer.height)}


def _blocks(chain: StatusDocument, names: Names) -> Iterator[dict[str, Any]]:
    for block in reversed(chain.blocks[-MAX_BLOCKS:]):
        yield {
            "height": bounded(block.height),
            "time": bounded(block.time_ms) / 1_000,
            "hash": block.hash[:12],
            "engine": names.within(block.engine),
            "proposer": names.of(block.proposer),
            "bytes": bounded(block.bytes),
            "signers": sorted(map(names.of, block.signers[:MAX_VALIDATORS])),
        }


def _newest(timeline: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the newest entries of each kind, with an equal share for each witness."""
    counts: Counter[tuple[str, str]] = Counter()
    share = max(1, MAX_ENTRIES_OF_A_KIND // max(1, len({name for each in timeline for name in each.witnesses})))
    for entry in timeline:
        topics = [(entry.kind, name) for name in entry.witnesses or ("",)]
        if any(counts[topic] < share for topic in topics):
            counts.update(topics)
            yield entry
