"""Observe an engine's message kinds and timeouts, so that the adversarial scheduler needs no description of them."""

from typing import Any

from bftkit.core.engine import EngineSpec
from bftkit.core.inputs import EngineInput
from bftkit.core.outputs import Broadcast, EngineOutput, Send
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.faults.adversary import EngineTraits, Label, label_of

_LIMIT_MS = 60_000
_STEP_MS = 10
_DEFAULT_TIMEOUT_MS = 1_000
"""The time scale for a group that does not replace its leader."""


def observe_traits(spec: EngineSpec, members: int, options: Any = None) -> EngineTraits:
    """Run a group without faults and then without its leader, and report what it does.

    Raises:
        Violation: The engine breaks a safety rule even in this run.
    """
    group = EngineGroup(spec, members, settings=GroupSettings(options=options))
    sent: list[Label] = []

    def note(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        for output in outputs:
            if isinstance(output, Send | Broadcast):
                sent.append(label_of(spec, instance.identity, output.message, instance.engine.view))

    group.on_step = note
    group.start()
    _decide(group, "first")  # may include an election
    group.run(_STEP_MS)
    start = len(sent)
    normal_ms = _decide(group, "second")
    normal = tuple(dict.fromkeys(label.kind for label in sent[start:]))
    first_view = min((label.view for label in sent if label.kind in normal), default=0)
    timeout_ms = None
    if spec.replaces_leader and group.quorum.faults:
        group.crash(group.instances[0].engine.status().leader or 0)
        # Decide one batch per member, so that rotating leadership reaches the crashed member.
        delays = (_decide(group, f"later {number}") for number in range(members))
        timeout_ms = next((delay for delay in delays if delay > 2 * normal_ms), None)
    other = tuple(dict.fromkeys(label.kind for label in sent if label.kind not in normal))
    return EngineTraits(normal, other, first_view, timeout_ms or _DEFAULT_TIMEOUT_MS)


def _decide(group: EngineGroup, name: str) -> int:
    """Submit a batch, and return the milliseconds until a member decides it, or 0 if no member does."""
    digest, start = group.submit(name).digest, group.now
    while group.now < start + _LIMIT_MS:
        group.run(_STEP_MS)
        if any(digest in instance.decided for instance in group.instances):
            return group.now - start
    return 0
