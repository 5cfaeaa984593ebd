"""Checks that compare the nodes of a local network with each other."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress

from bftkit.errors import ConfigurationError
from bftkit.ops.doctor.findings import CannotCheck, Finding
from bftkit.ops.doctor.node import ExaminedNode, address_of


def _by_value[T: Hashable](
    nodes: Sequence[ExaminedNode], values_of: Callable[[ExaminedNode], Iterable[T]]
) -> dict[T, list[str]]:
    """Return the directories of the nodes that have each value. Nodes whose values are unknown are left out."""
    names, known = defaultdict[T, list[str]](list), 0
    for node in nodes:
        with suppress(CannotCheck, ConfigurationError):
            for value in dict.fromkeys(values_of(node)):
                names[value].append(node.home.path.name)
            known += 1
    if known < 2:
        raise CannotCheck("fewer than two nodes can be compared")
    return names


def _listed[T: Hashable](names: dict[T, list[str]]) -> str:
    return "; ".join(f"{value} at {', '.join(each)}" for value, each in names.items())


def same_genesis(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """All nodes have the same genesis."""
    names = _by_value(nodes, lambda node: [node.config.genesis.hash.hex()[:16]])
    advice = "Nodes with different geneses refuse each other. Copy the right genesis.toml to all."
    yield Finding("FAIL" if len(names) > 1 else "PASS", _listed(names), advice)


def same_timeouts(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """All validators have the same leader timeout."""
    names = _by_value(nodes, lambda node: [f"{node.config.leader_timeout_ms:,} ms"] * node.has_power)
    yield Finding("WARN" if len(names) > 1 else "PASS", _listed(names), "Set the same leader_timeout_ms on all.")


def same_state(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """Running nodes have the same block and the same app hash at the same height."""

    def claims(node: ExaminedNode) -> list[tuple[str, str, str]]:
        status = node.status
        hashes = [(f"block {block.height}", block.hash) for block in status.blocks]
        hashes += [(f"the app hash after block {status.height}", status.app_hash)] if status.app_hash else []
        return [(status.genesis_hash, *each) for each in hashes]

    by_subject = defaultdict[tuple[str, str], dict[str, list[str]]](dict)
    for (genesis, subject, digest), names in _by_value(nodes, claims).items():
        by_subject[genesis, subject][digest] = names
    if conflict := next(((subject, names) for (_, subject), names in by_subject.items() if len(names) > 1), None):
        advice = "The chain has forked. Stop the nodes, and keep their data directories as evidence."
        yield Finding("FAIL", f"{conflict[0]} is {_listed(conflict[1])}", advice)
    yield Finding("PASS", "the nodes agree wherever they report the same height")


def distinct_keys(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """No two nodes have the same key."""

    def keys(node: ExaminedNode) -> Iterator[bytes]:
        yield node.public_key
        with suppress(ConfigurationError):
            yield node.home.key().public_key

    for key, names in _by_value(nodes, keys).items():
        if len(names) > 1:
            advice = "Two nodes with one key sign conflicting votes. Stop one, and give it a new home."
            yield Finding("FAIL", f"{' and '.join(names)} have the same key, {key.hex()[:16]}", advice)
    yield Finding("PASS", "each node has its own key")


def distinct_ports(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """No two nodes listen at the same loopback address."""
    used = _by_value(nodes, lambda node: map(address_of, filter(None, (node.config.listen, node.config.monitor))))
    for address, names in used.items():
        if len(names) > 1 and address.port and all(node.is_local for node in nodes if node.home.path.name in names):
            yield Finding("FAIL", f"{' and '.join(names)} listen at {address}", "Give each node its own ports.")
    yield Finding("PASS", "each node has its own ports")
