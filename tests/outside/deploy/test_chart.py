"""The Helm chart: what Helm makes of it, and its pods as local processes."""

import os
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from bftkit.ops import alert_rules, fetch_status
from tests.ops.commands import bftkit
from tests.ops.networks import ABCI, CLASS, FACTORY, eventually, new_testnet
from tests.outside.deploy.kubelet import Kubelet, helm, render

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[3]
FIRST_START = "touch /volume/home/first-start"


def deployed(directory: Path, kind: tuple[str, ...], validators: int = 1, full_nodes: int = 0) -> Path:
    new_testnet(directory / "net", *kind, validators=validators, full_nodes=full_nodes)
    bftkit("config", "deploy", directory / "out", directory / "net")
    return directory / "out"


def waits(pods: Kubelet, node: str, reason: str = "has no data") -> None:
    eventually(lambda: pods.passes(node, "startupProbe") or reason in pods.log(node))
    assert reason in pods.log(node) and not pods.passes(node, "startupProbe")


def start_first(pods: Kubelet) -> None:
    for node in pods.ports:
        pods.start(node, "node")
    for node in pods.ports:
        waits(pods, node)
        pods.exec(node, FIRST_START)
    eventually(lambda: all(pods.passes(node, "readinessProbe") for node in pods.ports))


def test_the_objects_let_unready_peers_meet_and_admit_no_stranger(tmp_path):
    out = deployed(tmp_path, FACTORY, full_nodes=1)
    assert (linted := helm("lint", out)).returncode == 0, linted.stdout
    clients = [{"ipBlock": {"cidr": "192.0.2.0/24"}}]
    objects = render(out, allow={"clients": clients}, prometheusOperator={"enabled": True})
    assert objects["Service", "bftkit-n0"]["spec"]["publishNotReadyAddresses"]
    assert objects["Service", "api-n0"]["spec"]["publishNotReadyAddresses"]  # it serves blocks at its halt height
    assert objects["NetworkPolicy", "bftkit"]["spec"]["ingress"][1:] == [{"ports": [{"port": 26657}], "from": clients}]
    assert objects["PrometheusRule", "bftkit"]["spec"] == alert_rules()
    for node, budget in (("n0", "bftkit-validators"), ("n1", "bftkit-full-nodes")):
        labels = objects["StatefulSet", f"bftkit-{node}"]["spec"]["template"]["metadata"]["labels"]
        assert objects["PodDisruptionBudget", budget]["spec"]["selector"]["matchLabels"].items() <= labels.items()


def test_values_that_would_fail_later_are_refused(tmp_path):
    out = deployed(tmp_path, ABCI)
    assert "needs application.image" in helm("template", out).stderr
    assert render(out, application={"image": "a"})
    wrong = [{"image": ""}, {"user": 0}, {"backup": {"keep": 0}}, {"backup": {"nodes": ["n9"]}}]
    for values in [*wrong, {"nodes": {"n0": {"pause": True}}}, {"nodes": {"n9": {"paused": True}}}]:
        assert helm("template", out, application={"image": "a"}, **values).returncode, values


@pytest.mark.parametrize("validators", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_the_pods_of_a_class_swap_their_engine_and_survive_a_lost_volume(tmp_path, validators):
    out, last = deployed(tmp_path, CLASS, validators, int(validators == 1)), f"n{max(1, validators - 1)}"
    token = tmp_path / "net/n0/tokens.secret"
    with closing(Kubelet(tmp_path / "pods", out, backup={"nodes": [last], "keep": 2})) as pods:
        start_first(pods)
        url = f"http://127.0.0.1:{pods.ports['n0'] + 1}"
        bftkit("call", "--url", url, "--token-file", token, "--timeout", 120, "add", 5)
        assert bftkit("config", "check", pods.home("n0").path)["ok"]

        bftkit("config", "set", tmp_path / "net", "engine=hotstuff")
        bftkit("config", "deploy", out, tmp_path / "net")
        pods.upgrade()
        eventually(lambda: fetch_status(pods.home(last)).engine == "hotstuff")

        backups = pods.directory / last / "backups"
        for old in (backups / "1.backup", backups / "2.backup"):
            old.touch()
            os.utime(old, (0, 0))
        pods.start(last, "backup")
        eventually(lambda: not (backups / "1.backup").exists())
        (backup,) = backups.glob("*Z.backup")
        assert (backups / "2.backup").exists()
        pods.stop(last, "backup")

        assert pods.stop(last) == 0
        shutil.rmtree(pods.directory / last / "volume")
        pods.start(last, "node")
        waits(pods, last)
        pods.exec(last, f"bftkit backup restore /volume/home /backups/{backup.name}")
        eventually(lambda: pods.passes(last, "readinessProbe") and pods.passes(last, "livenessProbe"))


def test_an_abci_application_runs_in_a_sidecar_and_its_node_can_be_paused(tmp_path):
    application = {"image": "a", "command": [sys.executable, str(ROOT / "examples/abci_app.py"), "26658", "/data"]}
    with closing(Kubelet(tmp_path / "pods", deployed(tmp_path, ABCI), application=application)) as pods:
        pods.start("n0", "application")
        start_first(pods)
        eventually(lambda: fetch_status(pods.home("n0")).height > 1)
        pods.upgrade(nodes={"n0": {"paused": True}})
        assert pods.stop("n0") == 0
        pods.start("n0", "node")
        waits(pods, "n0", "paused")
        pods.upgrade()
        eventually(lambda: pods.passes("n0", "readinessProbe"))


@pytest.mark.slow
def test_a_chain_of_own_node_software_is_restarted_in_its_paused_pod(tmp_path):
    variables = [{"name": "PYTHONPATH", "value": str(ROOT / "tests/ops")}]
    with closing(Kubelet(tmp_path / "pods", deployed(tmp_path, FACTORY), env=variables)) as pods:
        start_first(pods)
        height = eventually(lambda: fetch_status(pods.home("n0")).height)
        bftkit("config", "set", tmp_path / "net", 'engine=""')
        bftkit("config", "deploy", tmp_path / "out", tmp_path / "net")
        pods.upgrade(nodes={"n0": {"paused": True}})
        pods.stop("n0")
        pods.start("n0", "node")
        waits(pods, "n0", "paused")
        before, genesis = pods.home("n0").config_file.stat(), pods.home("n0").config().genesis
        pods.exec("n0", "bftkit genesis restart /volume/home")
        assert pods.home("n0").config_file.stat().st_ino == before.st_ino, "a ConfigMap is read-only"
        pods.upgrade()
        eventually(lambda: pods.passes("n0", "readinessProbe") and fetch_status(pods.home("n0")).height > height)
        assert pods.home("n0").config().genesis.hash != genesis.hash
