"""The alert rules for Prometheus, and their tests for `promtool test rules`."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from bftkit.admin.monitoring.signals import ALERTS, AlertRule, Signal

RULES_FILE = "bftkit-alerts.yml"

SETTLING_MINUTES = 15
"""Warm-up time for a test series before the alert's `for` duration starts.

The value equals the longest rate window.
"""

_TARGET = {"job": "bftkit", "instance": "db1:27102"}
_CLUSTER = {"cluster_id": "prod"}


def rules() -> dict[str, Any]:
    """Return the content of the alert rules file."""
    return {"groups": [{"name": "bftkit", "rules": [_rule(signal, alert) for signal, alert in ALERTS]}]}


def _rule(signal: Signal, alert: AlertRule) -> dict[str, Any]:
    return {
        "alert": alert.name,
        "expr": f"{signal.query} {alert.condition}",
        "for": duration(alert.for_s),
        "labels": {"severity": alert.severity},
        "annotations": _annotations(alert, {name: f"{{{{ $labels.{name} }}}}" for name in (*_CLUSTER, *signal.by)}),
    }


def _annotations(alert: AlertRule, labels: Mapping[str, str]) -> dict[str, str]:
    summary = f"{labels['cluster_id']}: {alert.summary.format_map(labels)}"
    return {"summary": summary, "description": alert.remedy}


def duration(seconds: int) -> str:
    """Format a duration for Prometheus, using the largest unit that divides it evenly."""
    unit, length = next(each for each in (("h", 3_600), ("m", 60), ("s", 1)) if seconds % each[1] == 0)
    return f"{seconds // length}{unit}"


def rule_tests() -> dict[str, Any]:
    """Return the `promtool` tests for the alert rules.

    Each alert must fire after a delay for its bad example, and stay silent for its good example.
    """
    tests = [_test(signal, alert, is_bad=is_bad) for signal, alert in ALERTS for is_bad in (False, True)]
    return {"rule_files": [RULES_FILE], "evaluation_interval": "1m", "tests": tests}


def _test(signal: Signal, alert: AlertRule, *, is_bad: bool) -> dict[str, Any]:
    minutes, series, own = SETTLING_MINUTES + alert.for_s // 60, [], {"member": "n0"}
    for selector, samples in alert.example.items():
        name, extra = selector.partition("{")[0], dict(re.findall(r'(\w+)="(.*?)"', selector))
        labels = _TARGET if name == "up" else _TARGET | _CLUSTER | {"member": "n0"} | extra
        pairs = ",".join(f'{label}="{value}"' for label, value in labels.items())
        series.append({"series": f"{name}{{{pairs}}}", "values": f"{samples[is_bad]}x{minutes}"})
        if "up" not in alert.example:  # another, healthy cluster must neither fire, nor hide the alert
            neighbour = pairs.replace('"prod"', '"test"').replace("db1:", "db2:")
            series.append({"series": f"{name}{{{neighbour}}}", "values": f"{samples[0]}x{minutes}"})
        own |= extra
    labels = _CLUSTER | {label: own[label] for label in signal.by} | (_TARGET if signal.by else {})
    firing = {"exp_labels": labels | {"severity": alert.severity}, "exp_annotations": _annotations(alert, labels)}
    return {
        "name": f"{alert.name} {'fires' if is_bad else 'stays silent'}",
        "interval": "1m",
        "input_series": series,
        "alert_rule_test": [
            {"alertname": alert.name, "eval_time": "0m", "exp_alerts": []},
            {"alertname": alert.name, "eval_time": f"{minutes}m", "exp_alerts": [firing] * is_bad},
        ],
    }


def as_yaml(document: Mapping[str, Any], command: str = "bftkit config monitoring") -> str:
    """Serialise mappings, lists, strings and numbers as YAML, with a header that names the generating command."""
    return "\n".join([f"# Written by `{command}`.", *_lines(document), ""])


def _lines(value: Any) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from (f"{'  ' if number else '- '}{line}" for number, line in enumerate(_lines(item)))
    elif isinstance(value, dict):
        for key, item in value.items():
            if item and isinstance(item, list | dict):
                yield f"{key}:"
                yield from (f"  {line}" for line in _lines(item))
            else:
                yield f"{key}: {json.dumps(item)}"  # JSON is valid YAML
    else:
        yield json.dumps(value)
