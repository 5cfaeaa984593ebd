"""Monitoring with Prometheus, Grafana and OpenTelemetry. Start with `alerts.py`.

* `alerts.py`, `dashboard.py`: the alerts and the panels.
* `files.py`: writes them with a scrape configuration.
* `traces.py`: exports a node's spans as the `OTEL_*` variables say.
"""
