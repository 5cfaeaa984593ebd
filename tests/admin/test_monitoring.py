"""The files for Prometheus and Grafana. `tests/outside/test_prometheus.py` gives them to the real programs."""

import json
import re
from pathlib import Path

from bftkit.cli.main import FINE, USAGE, run
from bftkit.node.monitoring.metrics import METRICS


def test_the_files_name_only_metrics_that_exist_and_are_not_replaced_by_accident(tmp_path, capsys):
    command = ["config", "monitoring", str(tmp_path / "new" / "directory"), "--json"]
    assert run(command) == FINE
    paths = {name: Path(path) for name, path in json.loads(capsys.readouterr().out).items()}
    exported = {metric.name + "_bucket" * (metric.kind == "histogram") for metric in METRICS}
    for path in paths.values():
        assert set() < set(re.findall(r"\b(?:bftkit|consensus)_\w+", path.read_text())) <= exported
    paths["rules"].write_text("edited")
    assert (run(command), paths["rules"].read_text()) == (USAGE, "edited")
    assert run([*command, "--force"]) == FINE
    assert "BftkitNoQuorum" in paths["rules"].read_text()
