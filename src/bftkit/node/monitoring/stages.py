"""Report the queue depth, waiting time and busy time for each processing stage in a node."""

from bftkit.client.status.node_status import Stage
from bftkit.node.view import NodeView


def stages_of(node: NodeView) -> list[Stage]:
    """Return a node's processing stages in the order in which a request passes through them."""
    member, driver, times, workers = node.member, node.driver.counters, node.apply_loop.times, node.workers
    links, own = node.transport.statistics().values(), member.counters
    waiting = member.ingress.depth + member.requests.depth
    stages = [
        Stage(name="member", depth=waiting, items=own.steps, lists=own.turns, worked_us=driver.turn_us),
        Stage(name="storage", depth=member.disk.gate.depth, lists=driver.fsyncs, worked_us=driver.sync_us),
        Stage(
            name="application",
            depth=node.apply_loop.depth,
            items=times.items,
            lists=times.lists,
            waited_us=times.waited_ns // 1_000,
            worked_us=times.worked_ns // 1_000,
        ),
        Stage(
            name="transport",
            depth=sum(link.outbox_messages for link in links),
            items=sum(link.messages_sent for link in links),
            lists=sum(link.writes for link in links),
        ),
    ]
    if member.pipeline is not None:
        depth, worked_us = member.pipeline.depth, workers.worked_ns // 1_000
        stages.insert(
            0, Stage(name="workers", depth=depth, items=workers.verified, lists=workers.jobs, worked_us=worked_us)
        )
    return stages
