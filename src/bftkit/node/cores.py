"""How many processor cores this process can use."""

import math
import os
from pathlib import Path


def allowed_cores() -> int:
    """Return the number of cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def cores() -> int:
    """Return the number of cores that this process can keep busy: its CPU affinity, or less under a CPU quota."""
    there, limit = allowed_cores(), cpu_limit()
    return there if limit is None else max(1, min(there, math.ceil(limit)))


def cpu_limit(groups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> float | None:
    """Return the CPU quota of this process in cores, from its control groups (version 2); None without a limit.

    A container may see 64 cores and have the quota of one.
    """
    limits: list[float] = []
    if not own.is_file():
        return None  # no Linux
    for line in own.read_text(encoding="utf-8").splitlines():
        if line.startswith("0::/"):
            inner = groups / line.removeprefix("0::/")
            for group in (inner, *inner.parents):
                file = group / "cpu.max"
                if group.is_relative_to(groups) and file.is_file():
                    quota, period = file.read_text(encoding="ascii").split()
                    limits += [int(quota) / int(period)] if quota != "max" else []
    # The quotas of all enclosing groups apply, so the lowest one counts.
    return min(limits, default=None)
