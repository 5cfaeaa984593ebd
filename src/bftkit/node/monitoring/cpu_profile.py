"""CPU profiles as folded stacks: each distinct call stack, with the number of samples that found a thread in it."""

from typing import Any

import msgspec

RATE = 100
"""Samples per second."""


class CpuProfile(msgspec.Struct, frozen=True):
    """Samples of the busy threads of one process."""

    process: str
    """Name of the node."""
    elapsed_ms: int
    stacks: dict[str, int]
    """Samples by stack. A stack is "thread;outermost call;...;innermost call", a call is "function (file:line)"."""

    @property
    def samples(self) -> int:
        """Return the number of all samples."""
        return sum(self.stacks.values())


def speedscope(profile: CpuProfile) -> dict[str, Any]:
    """Return a profile in the file format of speedscope, with one view for each thread name; weights are seconds.

    py-spy could write this format itself, but it would keep every sample in memory until then.
    The format is described at https://www.speedscope.app/file-format-schema.json.
    """
    frames: dict[str, int] = {}
    views: dict[str, dict[str, Any]] = {}
    for stack, count in profile.stacks.items():
        thread, *calls = stack.split(";")
        view = views.setdefault(
            thread,
            {"type": "sampled", "name": thread, "unit": "seconds", "startValue": 0, "samples": [], "weights": []},
        )
        view["samples"].append([frames.setdefault(call, len(frames)) for call in calls])
        view["weights"].append(count / RATE)
    return {
        "$schema": "https://www.speedscope.app/file-format-schema.json",
        "name": profile.process,
        "shared": {"frames": [{"name": call} for call in frames]},
        "profiles": [view | {"endValue": sum(view["weights"])} for view in views.values()],
    }
