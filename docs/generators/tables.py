"""The tables of metrics, of failpoints and of the gateway's problems."""

import re

from bftkit.failpoints.registry import registered
from bftkit.node.monitoring.metrics import COUNTERS, GAUGES, NodeMetrics
from bftkit.testing.faults.plan import NOT_SIMULATED
from bftkit.web.problems import ProblemCode
from docs.generators.markdown import escaped


def metrics() -> str:
    """List every metric with its type and its help text."""
    of_consensus = NodeMetrics(0, "").registry.exposition()
    rows = re.findall(r"^# HELP (\w+) (.*)\n# TYPE \1 (\w+)$", of_consensus, re.MULTILINE)
    rows += [(f"bftkit_{name}", text, "gauge") for name, text in GAUGES.items()]
    rows += [(f"bftkit_{name}_total", text, "counter") for name, text in COUNTERS.items()]
    lines = [f"| `{name}` | {kind} | {escaped(text)} |" for name, text, kind in rows]
    return "\n".join(["| name | type | meaning |", "|---|---|---|", *lines])


def failpoints() -> str:
    """List every failpoint."""
    lines = ["| name | what is done, and what is not |", "|---|---|"]
    for each in registered():
        notes = " Takes `full`." * each.may_be_full + " Not in simulations." * (each.name in NOT_SIMULATED)
        lines.append(f"| `{each.name}` | {escaped(each.sentence)}{notes} |")
    return "\n".join(lines)


def http_problems() -> str:
    """List every problem of the gateway."""
    lines = [f"| {code.status} | `{code.name.lower()}` | {code.meaning} |" for code in ProblemCode]
    return "\n".join(["| status | `code` | meaning |", "|---|---|---|", *lines])
