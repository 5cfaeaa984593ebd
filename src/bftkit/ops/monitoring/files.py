"""Write the configuration of Prometheus, the alerts and the dashboard."""

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from bftkit.errors import ConfigurationError
from bftkit.ops.home import Home
from bftkit.ops.monitoring.alerts import JOB, alert_rules
from bftkit.ops.monitoring.dashboard import dashboard
from bftkit.plain_file import replace_file

FILES = {"prometheus": "prometheus.yml", "alerts": "bftkit-alerts.yml", "dashboard": "bftkit-dashboard.json"}

INTERVAL = "15s"
"""The interval of the scrapes and of the alerts' evaluation. The alerts need a sample at least once a minute."""


def write_monitoring(
    directory: str | os.PathLike[str], homes: Iterable[Home] = (), targets: Iterable[str] = (), *, replace: bool = False
) -> dict[str, Path]:
    """Write a configuration for Prometheus, its alerts, and a dashboard for Grafana.

    Args:
        directory: The place for the files, which is created if it is missing.
        homes: Nodes to scrape on the machine of Prometheus. Their names become the label `instance`.
        targets: The "host:port" of the setting `monitor` of further nodes.
        replace: Whether to overwrite files that have another content.

    Returns:
        The paths, under the keys "prometheus", "alerts" and "dashboard".

    Raises:
        ConfigurationError: A home has no `monitor`, or a file differs or cannot be written.
    """
    scrapes = {"job_name": JOB, "static_configs": _targets(homes, targets)}
    intervals = {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL}
    contents = {
        "prometheus": _as_yaml({"global": intervals, "rule_files": [FILES["alerts"]], "scrape_configs": [scrapes]}),
        "alerts": _as_yaml(alert_rules()),
        "dashboard": f"{json.dumps(dashboard(), indent=2)}\n".encode(),
    }
    paths = {kind: Path(directory, name) for kind, name in FILES.items()}
    try:
        for kind, path in paths.items():
            if not replace and path.exists() and not (path.is_file() and path.read_bytes() == contents[kind]):
                raise ConfigurationError(f"{path} exists and may contain your changes; use --force to overwrite it")
        Path(directory).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"cannot write into {directory}: {error.strerror}") from error
    for kind, path in paths.items():
        replace_file(path, contents[kind])
    return paths


def _targets(homes: Iterable[Home], others: Iterable[str]) -> list[dict[str, Any]]:
    names: dict[str, str] = {}
    for home in homes:
        if (url := home.monitor_url()) is None:
            raise ConfigurationError(f'{home.config_file} lacks a line such as monitor = "127.0.0.1:26660"')
        if names.setdefault(address := url.removeprefix("http://"), home.name) != home.name:
            raise ConfigurationError(
                f"{names[address]} and {home.name} both have the monitor {address}; name the nodes of other machines "
                "with --target"
            )
    counts = list(names.values()).count  # two nodes with one `instance` would overwrite each other's samples
    instances = {each: each for each in others} | {
        key: key if counts(name) > 1 else name for key, name in names.items()
    }
    return [{"targets": [address], "labels": {"instance": name}} for address, name in instances.items()]


def _as_yaml(document: Mapping[str, Any]) -> bytes:
    return "\n".join(["# Written by `bftkit config monitoring`.", *_lines(document), ""]).encode()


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
