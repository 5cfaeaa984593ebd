"""A policy for trying out an engine: return to a proven one when too many views time out.

It helps if an engine, or its options, do not suit the network. It cannot help a group that decides nothing at all,
because the group has to order the change. And it cannot tell a series of faulty leaders from an unsuitable engine.
"""

from typing import Annotated, Any

import msgspec

from bftkit.plugins import hookimpl
from bftkit.protocol.reconfig.policy import EngineProposal, LogFigures, PolicySpec


class RevertOptions(msgspec.Struct, frozen=True, kw_only=True):
    """When to return, and to which engine."""

    engine: str
    """The proven engine."""
    engine_options: dict[str, Any] = {}
    lost_views: Annotated[int, msgspec.Meta(ge=1)] = 10
    """Return after so many timed-out views within the newest positions, see `LogFigures`."""
    allow_downgrade: bool = False


def decide(options: RevertOptions, figures: LogFigures) -> EngineProposal | None:
    """Propose the proven engine if too many views have timed out with another one."""
    if figures.engine == options.engine or figures.lost_views is None or figures.lost_views < options.lost_views:
        return None
    return EngineProposal(
        engine=options.engine,
        options=options.engine_options,
        allow_downgrade=options.allow_downgrade,
        allow_missing=True,  # the members that made views time out may be down
        why=f"{figures.engine} has lost {figures.lost_views} views within {figures.positions} positions",
    )


@hookimpl
def bftkit_policy() -> PolicySpec:
    """Return the policy, for the plugin system."""
    return PolicySpec("retreat", RevertOptions, decide)
