"""Generate the tables of metrics, alerts, failpoints, permissions and gateway errors."""

from collections.abc import Sequence

from bftkit.admin.monitoring.alert_rules import duration
from bftkit.admin.monitoring.signals import ALERTS
from bftkit.node.failpoints.registry import registered
from bftkit.node.monitoring.metrics import METRICS, NodeMetric
from bftkit.protocol.wire.permissions import PERMISSIONS
from bftkit.testing.faults.plan import NOT_SIMULATED
from bftkit.web.metrics import GATEWAY_METRICS, GatewayMetric
from bftkit.web.problems import ProblemCode
from docs.generators.markdown import escaped


def metrics(defined: Sequence[NodeMetric | GatewayMetric] = METRICS) -> str:
    """List every metric with its type, its own labels and its help text."""
    lines = [f"| `{one.name}` | {one.kind} | {', '.join(one.labels)} | {escaped(one.text)} |" for one in defined]
    return "\n".join(["| name | type | labels | meaning |", "|---|---|---|---|", *lines])


def gateway_metrics() -> str:
    """List the gateway's metrics in the same form."""
    return metrics(GATEWAY_METRICS)


def alerts() -> str:
    """List every alert."""
    lines = ["| name | severity | after | meaning |", "|---|---|---|---|"]
    for _, alert in ALERTS:
        text = f"{alert.summary.format(member='MEMBER', peer='PEER')} {alert.remedy}"
        lines.append(f"| `{alert.name}` | {alert.severity} | {duration(alert.for_s)} | {escaped(text)} |")
    return "\n".join(lines)


def failpoints() -> str:
    """List every failpoint."""
    lines = ["| name | state at this point |", "|---|---|"]
    for each in registered():
        notes = " Takes `full`." * each.may_be_full + " Not in simulations." * (each.name in NOT_SIMULATED)
        lines.append(f"| `{each.name}` | {escaped(each.sentence)}{notes} |")
    return "\n".join(lines)


def http_problems() -> str:
    """List the gateway's error codes."""
    lines = [f"| {code.status} | `{code.name.lower()}` | {code.meaning} |" for code in ProblemCode]
    return "\n".join(["| status | `code` | meaning |", "|---|---|---|", *lines])


def permissions() -> str:
    """List which role may send which request."""
    lines = ["| purpose | requests | roles | verified next |", "|---|---|---|---|"]
    for row in PERMISSIONS:
        requests = ", ".join(f"`{name}`" if name.isidentifier() else name for name in row.requests)
        lines.append(f"| {row.purpose} | {requests} | {', '.join(row.roles)} | {row.condition} |")
    return "\n".join(lines)
