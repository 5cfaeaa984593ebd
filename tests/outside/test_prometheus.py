"""The metrics, alert rules and dashboard with the real `prometheus` and `promtool`."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from bftkit.admin.monitoring import write_monitoring_files
from bftkit.admin.testnet import NewCluster, choose_ports, write_testnet
from bftkit.batteries.dictionary import Dict
from bftkit.blocking import Client
from bftkit.cli.main import FINE, run
from tests.integration.signer_cluster import BFTKIT, write_signer

NAMES = ("n0", "n1", "n2", "n3")
PATIENCE_S = 180
VARIABLES = {"$cluster_id": "testnet", "$__rate_interval": "10s", "$__interval": "2s"}
"""What Grafana puts into the queries."""


def program(name: str) -> str:
    return shutil.which(name) or pytest.fail(f"this test needs the program {name}: apt-get install prometheus")


def promtool(*arguments: object, text: str = "") -> None:
    command = [program("promtool"), *map(str, arguments)]
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_rules_are_valid_and_pass_their_tests(tmp_path):
    files = write_monitoring_files(tmp_path)
    promtool("check", "rules", "--lint-fatal", files["rules"])
    promtool("test", "rules", files["tests"])


@contextmanager
def process(log: Path, *command: object) -> Iterator[subprocess.Popen]:
    with log.open("ab") as output, subprocess.Popen(list(map(str, command)), stdout=output, stderr=output) as started:
        try:
            yield started
        finally:
            started.kill()


def until(find: Callable[[], Any], what: str) -> Any:
    deadline, problem = time.monotonic() + PATIENCE_S, None
    while time.monotonic() < deadline:
        try:
            if found := find():
                return found
        except httpx.HTTPError as error:  # the server is starting
            problem = error
        time.sleep(0.2)
    pytest.fail(f"waited in vain until {what}; the last error: {problem}")


class Watched:
    """Four members in their own processes, one with a signer, and a Prometheus with the shipped rules."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        server = program("prometheus")
        self.net, self.files, self._stack = directory / "net", write_monitoring_files(directory), stack
        self.http = stack.enter_context(httpx.Client(trust_env=False, timeout=30))
        write_testnet(self.net, NewCluster(base_port=0))
        self._address, *addresses = (f"127.0.0.1:{port}" for port in choose_ports(0, 5))
        self.addresses = dict(zip(NAMES, addresses, strict=True))
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(self.files["rules"])],
            "scrape_configs": [{"job_name": "bftkit", "static_configs": [{"targets": addresses}]}],
        }
        (directory / "prometheus.yml").write_text(json.dumps(settings))
        options = f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"
        stack.enter_context(
            process(directory / "prometheus.log", server, *options, f"--web.listen-address={self._address}")
        )
        for name, address in self.addresses.items():
            file = self.net / name / "bftkit.toml"
            head, tail = file.read_text().split("[metrics]")
            file.write_text(f"{head}[metrics]" + tail.replace('address = ""', f'address = "{address}"', 1))
        write_signer(directory / "s1", self.net / "n1", "tls")
        stack.enter_context(process(directory / "s1.log", *BFTKIT, "signer", "run", directory / "s1"))
        self.began = time.time()
        self.members = {name: self.start(name) for name in NAMES}

    def start(self, name: str) -> subprocess.Popen:
        command = sys.executable, "-m", "bftkit.node.process", self.net / name
        return self._stack.enter_context(process(self.net / f"{name}.log", *command))

    def get(self, name: str, path: str) -> httpx.Response:
        return self.http.get(f"http://{self.addresses[name]}{path}")

    def ask(self, path: str, **parameters: Any) -> Any:
        answer = self.http.get(f"http://{self._address}/api/v1/{path}", params=parameters)
        assert answer.status_code not in (400, 422), (parameters, answer.text)
        return answer.raise_for_status().json()["data"]

    def now(self, query: str) -> list[Any]:
        return self.ask("query", query=query)["result"]

    def since_the_start(self, query: str) -> list[dict[str, str]]:
        """Return the labels of the series that have had a number, for a query of the dashboard."""
        for name, value in VARIABLES.items():
            query = query.replace(name, value)
        found = self.ask("query_range", query=query, start=self.began, end=time.time(), step=1)["result"]
        return [series["metric"] for series in found if any(value != "NaN" for _, value in series["values"])]

    def members_with(self, alert: str) -> set[str]:
        """Return the members for which an alert is pending or fires."""
        return {series["metric"]["member"] for series in self.now(f'ALERTS{{alertname="{alert}"}}')}

    def firing(self) -> list[tuple[str, str]]:
        alerts = (alert for alert in self.ask("alerts")["alerts"] if alert["state"] == "firing")
        return [(alert["labels"]["alertname"], alert["annotations"]["summary"]) for alert in alerts]


@pytest.mark.processes
@pytest.mark.timeout(900)
def test_prometheus_watches_a_cluster_that_changes_its_engine_and_loses_its_quorum(tmp_path):
    with ExitStack() as stack:
        cluster = Watched(tmp_path, stack)
        until(lambda: cluster.now("sum(bftkit_ready) == 4"), "Prometheus sees four ready members")
        with Client.open(cluster.net, open_timeout_s=PATIENCE_S) as client:
            client.within(PATIENCE_S).call(Dict.put, "key", "value")
        assert run(["snapshot", "save", str(tmp_path / "backup"), "--cluster", str(cluster.net)]) == FINE
        assert run(["engine", "swap", "hotstuff", "--cluster", str(cluster.net)]) == FINE
        until(lambda: cluster.now("sum(bftkit_epoch * bftkit_tolerated_failures) == 4"), "all run the next engine")
        promtool("check", "metrics", text=cluster.get("n0", "/metrics").text)
        until(lambda: cluster.now("abs(time() - bftkit_backup_timestamp_seconds) < 900"), "the backup has its time")
        until(lambda: cluster.now("abs(time() - bftkit_snapshot_timestamp_seconds) < 900"), "the snapshot has its time")
        assert cluster.firing() == []

        for name in ("n2", "n3"):
            cluster.members[name].kill()
        # A scrape that a slow machine misses delays this alert, so that those of the dead members may come first.
        firing = until(lambda: [each for each in cluster.firing() if each[0] != "BftkitMemberDown"], "an alert fires")
        assert firing == [("BftkitNoQuorum", "testnet: No member can reach a quorum, so the group cannot commit.")]
        assert [cluster.get("n0", path).status_code for path in ("/livez", "/readyz")] == [200, 503]
        until(lambda: cluster.members_with("BftkitMemberDown") == {"n2", "n3"}, "the dead members are named")

        cluster.start("n2")
        until(lambda: "BftkitNoQuorum" not in dict(cluster.firing()), "the alert clears")
        until(lambda: cluster.get("n2", "/readyz").status_code == 200, "the member is back")

        (rules,) = cluster.ask("rules")["groups"]
        assert {rule["health"] for rule in rules["rules"]} == {"ok"}
        dashboard = json.loads(cluster.files["dashboard"].read_text())
        queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
        assert len(queries) > 25
        assert [query for query in queries if not cluster.since_the_start(query)] == []
        (changes,) = dashboard["annotations"]["list"]
        assert [series["engine"] for series in cluster.since_the_start(changes["expr"])] == ["hotstuff"]
        for variable in dashboard["templating"]["list"][1:]:
            series, _, label = variable["query"].removeprefix("label_values(").removesuffix(")").rpartition(", ")
            assert {found[label] for found in cluster.since_the_start(series)} == {VARIABLES[f"${variable['name']}"]}
