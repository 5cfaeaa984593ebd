"""The specification of an engine that does what a test tells it."""

from __future__ import annotations

from bftkit.core.engine import EngineContext, EngineSpec


class ScriptedSpec(EngineSpec, frozen=True):
    """Decides what the test says, however short its window is: so bodies are let go as soon as a state is saved."""

    def window_problem(self, context: EngineContext) -> str | None:
        return None
