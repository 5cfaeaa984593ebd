"""The Helm chart with the real `helm` and `kube-apiserver`. `tests/namespaces/kubernetes_run.py` runs its pods."""

import json
import re
import shutil
from base64 import b64encode
from contextlib import ExitStack
from importlib.resources import files

import pytest
from msgspec import yaml

from bftkit.admin.deploy.bind_volume import record_in_config_map
from bftkit.admin.kubernetes import new_on_kubernetes, write_chart_files
from bftkit.admin.monitoring.alert_rules import RULES_FILE, rules
from bftkit.admin.observers import new_observer
from bftkit.admin.testnet import NewCluster
from bftkit.errors import TemporaryProblem
from tests.house.sources import ROOT
from tests.namespaces.control_plane import ControlPlane, missing_programs, wait_for

SHOP = "/api/v1/namespaces/shop"
OWN_VALUES = {
    "image": "images.example/shop:1",
    "backup": {"operatorSecret": "operator"},
    "gateway": {"tlsSecret": "tls", "trustedNetworks": ["10.1.0.0/16"]},
    "node": {"env": {"BFTKIT_HISTORY__MAX_BYTES": 10**9, "BFTKIT_AUDIT__ENABLED": False}},
}


@pytest.mark.timeout(600)
def test_the_chart_and_its_pods_are_accepted_at_the_restricted_level(tmp_path, monkeypatch):
    assert not missing_programs(), missing_programs()
    prod, out = tmp_path / "prod", tmp_path / "prod/kubernetes"
    new_on_kubernetes(prod, NewCluster(cluster_id="prod", replicas=7), (), "shop")
    new_observer(prod / "o1", prod, ["prod.shop.svc:27101"], address="prod-o1-0.prod.shop.svc:27101")
    records = write_chart_files(prod)["volumeRecords"]
    (tmp_path / "own.yaml").write_text(json.dumps(OWN_VALUES))
    chart = (out / "bftkit", "-n", "shop", "-f", out / "values.yaml", "-f", tmp_path / "own.yaml")
    with ExitStack() as stack:
        plane = ControlPlane(tmp_path, stack)
        plane.run("helm", "lint", "--strict", files("bftkit.admin.deploy") / "helm/bftkit")
        plane.run("helm", "lint", "--strict", *chart, "--set=prometheusOperator.enabled=true")
        for wrong in ((), ("--set=image.repository=shop",), ("--set=image=shop,node.env.BFTKIT_NODE__DATA=/log",)):
            with pytest.raises(AssertionError, match=r"name your image|must not set"):
                plane.run("helm", "template", *chart[:-2], *wrong)
        for key in ("nodes", "node.spreadby", "node.storage.class", "gateway.tls", "backup.operatorsecret"):
            with pytest.raises(AssertionError, match=rf"(?s)schema.*\b{key.rpartition('.')[2]}\b"):
                plane.run("helm", "template", *chart, f"--set={key}=x")
        metadata = {"name": "shop", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        plane.api.post("/api/v1/namespaces", json={"metadata": metadata}).raise_for_status()
        plane.api.post(f"{SHOP}/serviceaccounts", json={"metadata": {"name": "default"}}).raise_for_status()
        apply = ("kubectl", "apply", "--server-side", "--validate=strict", "-o=json", "-f", out / "secrets.yaml", "-f-")
        applied = json.loads(plane.run(*apply, text=plane.run("helm", "template", *chart)))["items"]
        objects = {(each["kind"], each["metadata"]["name"]): each for each in applied}
        pods = {name: pod_of(each) for (kind, name), each in objects.items() if re.search("Set|Deploy|Job", kind)}
        # The level is enforced on pods, and not on their templates.
        for pod in pods.values():
            answer = plane.api.post(f"{SHOP}/pods", json=pod)
            assert answer.is_success, answer.text
        as_root = pod | {"spec": pod["spec"] | {"securityContext": {}}}
        assert "restricted" in plane.api.post(f"{SHOP}/pods", json=as_root).text
        with_operator = plane.run("helm", "template", *chart, "--set=prometheusOperator.enabled=true")
        check_volume_records(plane, records, tmp_path, monkeypatch)

    assert len(pods) == 10
    keys = {b64encode(key.read_bytes()).decode(): key for key in prod.rglob("*.key")}
    for name, pod in pods.items():
        secrets = [volume["secret"]["secretName"] for volume in pod["spec"]["volumes"] if "secret" in volume]
        held = [
            text for each in set(secrets) - {"tls", "operator"} for text in objects["Secret", each]["data"].values()
        ]
        assert [name.removeprefix("prod-") in keys[text].parts for text in held if text in keys] == [True, True]
        assert ("operator" in secrets) == (name == "prod-backup")
        assert pod["spec"]["containers"][0]["securityContext"]["readOnlyRootFilesystem"]
        assert pod["spec"]["automountServiceAccountToken"] is False
        assert pod["spec"]["enableServiceLinks"] is False
        assert "account" not in [each["name"] for each in pod["spec"]["containers"][0]["volumeMounts"]]
    configured = objects["ConfigMap", "prod-gateway"]["data"]["nginx.conf"]
    assert configured.count(trusted := "10.1.0.0/16 1;\n        ") == 2
    assert configured.replace(trusted, "") == (prod / "gateway-nginx.conf").read_text()
    assert objects["PodDisruptionBudget", "prod"]["spec"]["minAvailable"] == 5
    environment = {each["name"]: each.get("value") for each in pods["prod-n0"]["spec"]["containers"][0]["env"]}
    assert (environment["BFTKIT_HISTORY__MAX_BYTES"], environment["BFTKIT_AUDIT__ENABLED"]) == ("1000000000", "false")
    assert yaml.decode(objects["ConfigMap", "prod-monitoring"]["data"][RULES_FILE]) == rules()
    documents = list(map(yaml.decode, with_operator.split("\n---\n")))
    assert [each["spec"] for each in documents if each["kind"] == "PrometheusRule"] == [rules()]
    (monitor,) = (each["spec"] for each in documents if each["kind"] == "PodMonitor")
    for pod in (pods["prod-n0"], pods["prod-gateway"]):
        assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
        assert monitor["podMetricsEndpoints"][0]["port"] in [
            port["name"] for port in pod["spec"]["containers"][0]["ports"]
        ]


@pytest.mark.timeout(600)
@pytest.mark.page("docs/library/several-clusters.md")
def test_two_releases_share_a_namespace_and_nothing_else(page, tmp_path):
    """The steps before the values run in `tests/examples`."""
    assert not missing_programs(), missing_programs()
    for example in (ROOT / "examples").glob("transfer_*.py"):
        shutil.copy(example, page.directory)
    while getattr(page.steps[0], "name", "") != "banks.yaml":
        page.steps.popleft()
    everything = "--set=gateway.enabled=true,backup.operatorSecret=operator,prometheusOperator.enabled=true"
    with ExitStack() as stack:
        plane = ControlPlane(tmp_path, stack)
        page.shell(f"export {' '.join(map('='.join, plane.environment.items()))}")
        page.run()
        assert len(plane.items("/apis/apps/v1/namespaces/banks/statefulsets")) == 8
        releases = []
        for out in (page.directory / name / "kubernetes" for name in ("prod-0", "prod-1")):
            values = ("-f", out / "values.yaml", "-f", page.directory / "banks.yaml", everything)
            rendered = map(yaml.decode, plane.run("helm", "template", out / "bftkit", *values).split("\n---\n"))
            releases.append([*filter(None, rendered), *yaml.decode((out / "secrets.yaml").read_text())["items"]])

    names = [(each["kind"], each["metadata"]["name"]) for objects in releases for each in objects]
    assert len(set(names)) == len(names)
    pods = [
        [pod_of(each)["metadata"]["labels"] for each in objects if re.search("Set|Deploy|Job", each["kind"])]
        for objects in releases
    ]
    for objects, own, others in zip(releases, pods, reversed(pods), strict=True):
        selectors = list(selectors_in(objects))
        assert len(selectors) > len(own)
        for selector in selectors:
            assert any(selector.items() <= labels.items() for labels in own), selector
            assert not any(selector.items() <= labels.items() for labels in others), selector


def selectors_in(value):
    """Yield the labels by which services, workloads, budgets, monitors and scheduling rules select pods."""
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if key in ("selector", "labelSelector"):
            yield item.get("matchLabels", item)
        elif isinstance(item, dict | list):
            yield from selectors_in(item)


def check_volume_records(plane, records, account, monkeypatch):
    """A member's account can write its own record, once."""
    for variable in plane.service.items():
        monkeypatch.setenv(*variable)
    (account / "token").write_text(token := plane.token("shop", records["n0"]))
    own, other = (f"{SHOP}/configmaps/{records[name]}" for name in ("n0", "n1"))
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    wait_for("the role", lambda: plane.api.patch(own, json={}, headers=headers).is_success)
    assert [record_in_config_map(account, own, identity) for identity in "aba"] == [True, False, True]
    with pytest.raises(TemporaryProblem, match="403"):
        record_in_config_map(account, other, "a")


def pod_of(workload):
    """Return the pod that the controller of a workload would make."""
    spec = workload["spec"].get("jobTemplate", workload)["spec"]
    pod = spec["template"]
    pod["metadata"]["name"] = workload["metadata"]["name"]
    for name in (claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", ())):
        pod["spec"]["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
    return pod
