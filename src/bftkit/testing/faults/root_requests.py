"""Ask members for signed roots at random times, as clients do when they need a proof."""

from collections.abc import Sequence

from bftkit.replication.replica.inputs import RootWanted
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.run_context import RunContext


def plan_root_requests(context: RunContext, nodes: Sequence[SimulatedNode]) -> None:
    """Schedule the requests for signed roots in a simulated run."""
    for number in range(context.profile.root_requests):
        # The decision is recorded so that the shrinker can remove the request.
        if context.choices.client.chance("root request", number, 1.0):
            random = context.choices.random("root request", number)
            at_us = random.randrange(1, context.profile.duration_ms * 1_000)
            context.events.after(at_us, context.unless_healed, _request, random.choice(nodes))


def _request(node: SimulatedNode) -> None:
    if node.alive:
        node.later(0, lambda: node.turn(RootWanted(node.clock.now_ms())))
