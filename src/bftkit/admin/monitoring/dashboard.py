"""The Grafana dashboard: one panel per signal, and an annotation for each hot swap."""

import re
from typing import Any

from bftkit.admin.monitoring.alert_rules import duration
from bftkit.admin.monitoring.signals import CLUSTER, SECTIONS, WINDOW, Signal

COLUMNS, WIDTH, HEIGHT = 4, 6, 7
"""Number of panels per row, and the panel size in Grafana grid units."""

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_NODE_METRIC = re.compile(r"\b(?:bftkit|consensus)_\w+")

_ENGINE_CHANGES = (
    f"group by ({CLUSTER}, engine) (bftkit_engine_info)"
    f" unless group by ({CLUSTER}, engine) (bftkit_engine_info offset $__interval)"
    f" and on ({CLUSTER}) bftkit_engine_info offset $__interval"
)
"""The PromQL query that detects hot swaps.

The query matches an engine that was absent one interval earlier, provided that the group was already running.
"""


def dashboard() -> dict[str, Any]:
    """Return the dashboard's JSON model, for import or provisioning in Grafana."""
    panels: list[dict[str, Any]] = []
    top = 0
    for title, signals in SECTIONS.items():
        panels.append({"type": "row", "title": title, "gridPos": {"x": 0, "y": top, "w": COLUMNS * WIDTH, "h": 1}})
        for number, signal in enumerate(signals):
            line, column = divmod(number, COLUMNS)
            place = {"x": column * WIDTH, "y": top + 1 + line * HEIGHT, "w": WIDTH, "h": HEIGHT}
            panels.append(_panel(signal) | {"gridPos": place})
        top = panels[-1]["gridPos"]["y"] + HEIGHT
    changes = {
        "name": "Engine changes",
        "datasource": _SOURCE,
        "enable": True,
        "iconColor": "purple",
        "expr": _of_chosen_cluster(_ENGINE_CHANGES),
        "step": "15s",
        "titleFormat": "Engine changed to {{engine}}",
    }
    variables = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        {
            "name": "cluster_id",
            "label": "Cluster",
            "type": "query",
            "datasource": _SOURCE,
            "query": "label_values(bftkit_live, cluster_id)",
            "refresh": 2,
        },
    ]
    return {
        "uid": "bftkit",
        "title": "bftkit",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "annotations": {"list": [changes]},
        "panels": [panel | {"id": number} for number, panel in enumerate(panels, 1)],
    }


def _of_chosen_cluster(query: str) -> str:
    return _NODE_METRIC.sub(r'\g<0>{cluster_id="$cluster_id"}', query)


def _panel(signal: Signal) -> dict[str, Any]:
    query = _of_chosen_cluster(signal.query).replace(WINDOW, "[$__rate_interval]")
    legend = " ".join(f"{{{{{label}}}}}" for label in signal.by or ("cluster_id",))
    alerts = (
        f"{alert.name}: `{alert.condition}` for {duration(alert.for_s)}. {alert.remedy}" for alert in signal.alerts
    )
    return {
        "type": "timeseries",
        "title": signal.title,
        "description": "\n\n".join(alerts),
        "datasource": _SOURCE,
        "targets": [{"refId": "A", "datasource": _SOURCE, "expr": query, "legendFormat": legend}],
        "fieldConfig": {"defaults": {"unit": signal.unit, "custom": {"axisSoftMin": 0}}, "overrides": []},
    }
