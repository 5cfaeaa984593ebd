"""The real control plane of Kubernetes."""

import json
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import trustme

from bftkit.admin.testnet import choose_ports

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm")
CONTROLLERS = "statefulset,deployment,replicaset,job,disruption,endpointslice,serviceaccount,root-ca-cert-publisher"
VOLUME_CONTROLLERS = "persistentvolume-binder,pvc-protection"
PATIENCE_S = 300


def missing_programs() -> str:
    missing = ", ".join(name for name in PROGRAMS if shutil.which(name) is None)
    return missing and f"this test needs {missing}: conda-forge has etcd, and kubernetes-helm, -server and -client"


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.5)
    return result


class ControlPlane:
    """etcd and an API server, which end with `stack`. Their logs are in `directory`."""

    def __init__(self, directory: Path, stack: ExitStack, host: str = "127.0.0.1") -> None:
        self._directory, self._stack, self._processes = directory, stack, dict[str, subprocess.Popen]()
        etcd, peers, port = choose_ports(0, 3)
        token, server, store = secrets.token_hex(), f"https://{host}:{port}", f"http://127.0.0.1:{etcd}"
        (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        self.service = {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": str(port)}
        authority = trustme.CA()
        authority.cert_pem.write_to_path(directory / "ca.crt")
        authority.issue_cert(host).private_key_and_cert_chain_pem.write_to_path(directory / "key.pem")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (directory / "config").write_text(json.dumps(config))
        self.environment = {"KUBECONFIG": str(directory / "config"), "KUBECACHEDIR": str(directory / "cache")}
        self._start(
            f"etcd --unsafe-no-fsync --listen-client-urls={store} --advertise-client-urls={store} "
            f"--listen-peer-urls=http://127.0.0.1:{peers}"
        )
        self._start(
            f"kube-apiserver --etcd-servers={store} --bind-address={host} --secure-port={port} "
            "--advertise-address=192.0.2.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 "
            "--tls-cert-file=key.pem --tls-private-key-file=key.pem --token-auth-file=tokens.csv "
            "--service-account-issuer=test --service-account-key-file=key.pem "
            "--service-account-signing-key-file=key.pem "
            "--disable-admission-plugins=TaintNodesByCondition --authorization-mode=RBAC"
        )
        headers = {"Authorization": f"Bearer {token}"}
        self.api = stack.enter_context(
            httpx.Client(base_url=server, headers=headers, verify=False, trust_env=False, timeout=PATIENCE_S)
        )
        wait_for("the API server", self._is_ready)

    def start_controllers(self) -> None:
        options = "--kubeconfig=config --leader-elect=false --secure-port=0"
        self._start(
            f"kube-controller-manager {options} --root-ca-file=ca.crt --controllers={CONTROLLERS},{VOLUME_CONTROLLERS}"
        )
        # The scheduler can miss that a pod's claim has been bound, and by default looks again only after 5 minutes.
        self._start(f"kube-scheduler {options} --pod-max-in-unschedulable-pods-duration=10s")

    def _start(self, command: str) -> None:
        with (self._directory / f"{command.partition(' ')[0]}.log").open("w") as log:
            process = subprocess.Popen(command.split(), cwd=self._directory, stdout=log, stderr=log)
        self._stack.callback(self._stack.enter_context(process).kill)
        self._processes[log.name] = process

    def _is_ready(self) -> bool:
        for log, process in self._processes.items():
            assert process.poll() is None, Path(log).read_text()[-3000:]
        try:
            return self.api.get("/readyz").is_success
        except httpx.TransportError:
            return False

    def items(self, path: str) -> dict[str, Any]:
        """Return the objects of a collection by name."""
        return {each["metadata"]["name"]: each for each in self.api.get(path).raise_for_status().json()["items"]}

    def token(self, namespace: str, account: str) -> str:
        answer = self.api.post(f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token", json={})
        return answer.raise_for_status().json()["status"]["token"]

    def run(self, *command: object, text: str = "") -> str:
        """Return the output of kubectl or helm, which must succeed."""
        words, environment = [*map(str, command)], os.environ | self.environment
        done = subprocess.run(words, input=text, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
