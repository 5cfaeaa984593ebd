"""Engines that send nothing in an epoch with a fallback engine, to make the group abandon that epoch."""

from typing import Any

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import ConsensusEngine, EngineContext, EngineSpec, EngineStatus
from bftkit.core.epoch import Genesis
from bftkit.core.inputs import EngineInput
from bftkit.core.outputs import Broadcast, EngineOutput, Send
from bftkit.testing.engine_specs import spec_of

FOR_EVER_MS = 1 << 40
"""Longer than any run."""


class MuteEngine:
    """An engine whose messages are all dropped, including those to itself."""

    def __init__(self, engine: ConsensusEngine[Any], silent_ms: int) -> None:
        """Mute the engine for `silent_ms` after its start."""
        self._engine = engine
        self._silent_ms = silent_ms
        self._started = 0

    def __getattr__(self, name: str) -> Any:
        """Delegate other attributes to the inner engine, for callers that know its type."""
        return getattr(self._engine, name)

    def start(self, now: int) -> list[EngineOutput]:
        """Start the inner engine. Called once, before any step."""
        self._started = now
        return self._filter(now, self._engine.start(now))

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Pass one input to the inner engine and return its outputs, without messages while mute."""
        return self._filter(event.now, self._engine.step(event))

    def _filter(self, now: int, outputs: list[EngineOutput]) -> list[EngineOutput]:
        speaks = now - self._started >= self._silent_ms
        return outputs if speaks else [output for output in outputs if not isinstance(output, Send | Broadcast)]

    @property
    def view(self) -> int:
        """Return the view of the inner engine."""
        return self._engine.view

    def status(self) -> EngineStatus:
        """Return the status of the inner engine."""
        return self._engine.status()


def mute(engine: str, silent_ms: int = FOR_EVER_MS) -> EngineSpec:
    """Return the engine of this name, mute in every epoch that has a fallback engine; see `MuteEngine`."""
    spec = spec_of(engine)

    def build(context: EngineContext, genesis: Genesis, checkpoint: CheckpointCertificate, records: Any) -> Any:
        built = spec.build(context, genesis, checkpoint, records)
        return built if genesis.config.fallback is None else MuteEngine(built, silent_ms)

    return msgspec.structs.replace(spec, build=build)
