"""The reference of the metrics and the alerts, from the objects that serve them."""

from collections.abc import Iterable
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric

from bftkit import SigningKey
from bftkit.apps.replicated.http.metrics import HttpMetrics
from bftkit.apps.replicated.node.call_meter import CallMeter
from bftkit.chain import Genesis, MemoryStorage, Validator, ValidatorConfig
from bftkit.ops.monitoring.alerts import ALERTS


class _Application:
    tip = propose = validate = execute = commit = None


def families() -> Iterable[Metric]:
    """Return the metrics of a class's node that serves HTTP. It does not run, so most have no samples."""
    key, application = SigningKey.generate(), _Application()
    config = ValidatorConfig(Genesis("reference", {key.public_key: 1}), MemoryStorage())
    arguments: tuple[Any, ...] = config, key, application
    validator = Validator(*arguments)
    CallMeter(validator, set).count(("query", "", "ok"), 0)
    HttpMetrics(validator)
    validator.export_metrics(registry := CollectorRegistry())
    return registry.collect()


def metrics(*prefixes: str) -> str:
    """Return a table of the metrics whose names have one of the prefixes."""
    rows = ["| Metric | Type | Labels | Meaning |", "|---|---|---|---|"]
    for family in families():
        if family.name.startswith(prefixes):
            labels = [*getattr(family, "_labelnames", ()), *(name for each in family.samples for name in each.labels)]
            shown = ", ".join(f"`{name}`" for name in dict.fromkeys(labels) if name not in ("chain_id", "le"))
            name = family.name + "_total" * (family.type == "counter")
            rows.append(f"| `{name}` | {family.type} | {shown} | {family.documentation} |")
    return "\n".join(rows)


def alerts() -> str:
    """Return each alert with its query."""
    return "\n\n".join(f"`{each.name}`\n: {each.severity}, after {each.duration} of `{each.query}`" for each in ALERTS)
