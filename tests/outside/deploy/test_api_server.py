"""The chart under the real API server and controllers of Kubernetes. The test reports the pods' readiness itself."""

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ops.commands import bftkit
from tests.ops.networks import ABCI, eventually, new_testnet
from tests.outside.programs import program
from tests.ports import choose_ports

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(900)]


class Cluster:
    """etcd, an API server and its controllers, from conda-forge's etcd, kubernetes-server and kubernetes-client."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        etcd, peers, port = choose_ports(3)
        server, store = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{etcd}"
        token = os.urandom(16).hex()
        (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "chain"}}],
            "current-context": "test",
        }
        (directory / "config").write_text(json.dumps(config))
        self._variables = os.environ | {"KUBECONFIG": str(directory / "config"), "HOME": str(directory)}
        self.run("openssl genrsa -out accounts.pem 2048")
        self.start(
            f"etcd --unsafe-no-fsync --listen-client-urls={store} --advertise-client-urls={store} "
            f"--listen-peer-urls=http://127.0.0.1:{peers}"
        )
        self.start(
            f"kube-apiserver --etcd-servers={store} --bind-address=127.0.0.1 --secure-port={port} --cert-dir=. "
            "--advertise-address=192.0.2.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 "
            "--token-auth-file=tokens.csv --service-account-issuer=test --service-account-key-file=accounts.pem "
            "--service-account-signing-key-file=accounts.pem --authorization-mode=RBAC"
        )
        eventually(lambda: self.run("kubectl get --raw /readyz", check=False) == "ok", 300)
        self.start(
            "kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0 "
            "--controllers=statefulset,disruption,serviceaccount"
        )

    def start(self, line: str) -> subprocess.Popen:
        name, *words = line.split()
        with (self._directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [program(name), *words], cwd=self._directory, env=self._variables, stdout=log, stderr=log
            )
        self._stack.callback(self._stack.enter_context(process).kill)
        return process

    def run(self, line: str, *more: str, check: bool = True) -> str:
        name, *words = line.split()
        command = [program(name), *words, *more]
        done = subprocess.run(
            command, cwd=self._directory, env=self._variables, capture_output=True, text=True, check=False
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return done.stdout

    def images(self) -> dict[str, str]:
        pods = json.loads(self.run("kubectl get pods -o json"))["items"]
        return {pod["metadata"]["name"]: pod["spec"]["containers"][0]["image"] for pod in pods}

    def report(self, pod: str, *, is_ready: bool) -> None:
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.run(f"kubectl patch pod {pod} --subresource=status -p", json.dumps({"status": status}))


def test_a_rollout_stops_at_an_unready_validator_and_replaces_those_of_a_halted_chain(tmp_path):
    new_testnet(tmp_path / "net", *ABCI)
    bftkit("config", "deploy", tmp_path / "out", tmp_path / "net")
    install = (
        "helm upgrade --install chain out/kubernetes/chart -f out/kubernetes/nodes.json "
        "--set application.image=a,backup.nodes={n0} --set"
    )
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        cluster.run("kubectl create namespace chain")
        cluster.run("kubectl label namespace chain pod-security.kubernetes.io/enforce=restricted")
        cluster.run("sh out/kubernetes/create-secrets.sh")
        cluster.run(install, "image=first")
        eventually(lambda: len(cluster.images()) == 4)
        for pod in cluster.images():
            cluster.report(pod, is_ready=True)
        allowed = "kubectl get pdb bftkit-validators -o jsonpath={.status.disruptionsAllowed}"
        eventually(lambda: cluster.run(allowed) == "1")

        cluster.run(install, "image=second")
        seen = "kubectl get statefulsets -o jsonpath={.items[*].status.observedGeneration}"
        eventually(lambda: cluster.run(seen) == "2 2 2 2")
        rollout = cluster.start("sh out/kubernetes/restart.sh")

        def refusals() -> int:
            return (tmp_path / "sh.log").read_text().count("has to wait")

        def stops_after(count: int) -> dict[str, str]:
            expected = ["first"] * (4 - count) + ["second"] * count
            eventually(lambda: sorted(cluster.images().values()) == expected)
            before = refusals()
            eventually(lambda: refusals() > before + 4)
            images = cluster.images()
            assert sorted(images.values()) == expected
            return images

        for count in (1, 2):
            images = stops_after(count)
            for pod in images:  # the second new validator leaves the chain without a quorum
                if count == 2 or images[pod] == "second":
                    cluster.report(pod, is_ready=count == 1)
        assert rollout.wait(300) == 0
        eventually(lambda: [*cluster.images().values()] == ["second"] * 4)
