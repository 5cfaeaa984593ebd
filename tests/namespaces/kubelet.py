"""A stand-in for the kubelet and the cluster's DNS, which knows nothing of bftkit. It needs root.

It runs the pods that the scheduler has placed: each with a new address, as its user, as process 1, and in a read-only
root that has its volumes. This machine's programs are the image.
"""

import os
import shlex
import signal
import subprocess
import sys
import time
from base64 import b64decode
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import httpx

from tests.docs.pages import ROOT
from tests.namespaces.control_plane import ControlPlane
from tests.namespaces.network import Network

IMAGE = ("/usr", "/bin", "/lib", "/lib64", "/etc", "/dev", sys.base_prefix, sys.prefix, ROOT / "src", ROOT / "plugins")
BACKOFF_S = 10
HTTP = httpx.Client(trust_env=False, timeout=30)


def project(directory: Path, files: dict[str, str], mode: int, group: int) -> None:
    """Write or update the volume of a secret as the kubelet does: each file is a link through `..data`."""
    version = directory / f"..{hash(str(files))}"
    if version.exists():
        return
    version.mkdir(parents=True)
    for name, content in files.items():
        (version / name).write_bytes(b64decode(content))
        os.chown(version / name, 0, group)
        (version / name).chmod(mode | 0o440)
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").replace(directory / "..data")
    for name in files.keys() - {path.name for path in directory.iterdir()}:
        (directory / name).symlink_to(f"..data/{name}")


class Pod:
    """A pod after its init containers. Only the first container is probed and restarted."""

    def __init__(
        self, pod: dict[str, Any], directory: Path, network: Network, number: int, plane: ControlPlane
    ) -> None:
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.container, *self._sidecars = self.spec["containers"]
        self._plane, self._inits = plane, list(self.spec.get("initContainers", ()))
        self.directory = directory / f"{self.metadata['name']}.{number}"
        (self.directory / "root").mkdir(parents=True)
        self.namespace, self.address = network.add_machine(number), f"{network.prefix}.{number}"
        self.volumes: dict[str, Path] = {}
        self.exit_codes: list[int] = []
        self.is_ready = False
        self.passed = Counter[str]()
        """How often each probe has succeeded in this run of the container."""
        self._failed, self._due = Counter[str](), dict[str, float]()
        self._process: subprocess.Popen | None = None
        self._sidecar_processes: list[subprocess.Popen] = []

    def mount(self, secrets: dict[str, Any], claims: dict[str, Any]) -> None:
        group = self.spec["securityContext"]["fsGroup"]
        for volume in self.spec["volumes"]:
            directory = self.directory / volume["name"]
            if claim := volume.get("persistentVolumeClaim"):
                directory = self.directory.parent / claims[claim["claimName"]]["spec"]["volumeName"]
            if not (secret := volume.get("secret")):
                directory.mkdir(exist_ok=True)
                os.chown(directory, 0, group)
                directory.chmod(0o2775)
            elif secret["secretName"] in secrets:
                project(directory, secrets[secret["secretName"]]["data"], secret["defaultMode"], group)
            if "projected" in volume and not any(directory.iterdir()):
                self._write_account(directory, *volume["projected"]["sources"])
            if "configMap" in volume and not any(directory.iterdir()):
                maps = self._plane.items(f"/api/v1/namespaces/{self.metadata['namespace']}/configmaps")
                for name, text in maps[volume["configMap"]["name"]]["data"].items():
                    (directory / name).write_text(text)
            self.volumes[volume["name"]] = directory

    def _write_account(self, directory: Path, token: dict[str, Any], authority: dict[str, Any]) -> None:
        namespace = self.metadata["namespace"]
        files = self._plane.items(f"/api/v1/namespaces/{namespace}/configmaps")[authority["configMap"]["name"]]["data"]
        files[token["serviceAccountToken"]["path"]] = self._plane.token(namespace, self.spec["serviceAccountName"])
        for name, text in files.items():
            (directory / name).write_text(text)

    def _start(self, container: dict[str, Any], secrets: dict[str, Any]) -> subprocess.Popen:
        environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/usr/sbin"} | self._plane.service
        for variable in container.get("env", ()):
            match variable.get("valueFrom"):
                case {"secretKeyRef": {"name": name, "key": key}}:
                    environment[variable["name"]] = b64decode(secrets[name]["data"][key]).decode()
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    environment[variable["name"]] = self.metadata["name"]
                case _:
                    environment[variable["name"]] = variable["value"]
        mounts = [(self.volumes[m["name"]], m["mountPath"], m.get("readOnly")) for m in container["volumeMounts"]]
        mounts += [(path, path, True) for path in map(Path, IMAGE) if path.exists()]
        lines = ["mount -t tmpfs root root", "mkdir root/proc", "mount -t proc proc root/proc"]
        for source, target, is_read_only in mounts:
            options = "X-mount.mkdir,ro" if is_read_only else "X-mount.mkdir"
            lines.append(shlex.join(["mount", "--rbind", "-o", options, str(source), f"root{target}"]))
        user = "--reuid={runAsUser} --regid={runAsGroup} --groups={fsGroup}".format_map(self.spec["securityContext"])
        lines += ["mount -o remount,ro root", f'exec chroot root setpriv {user} --bounding-set=-all --nnp "$@"']
        command = self.namespace.command("unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", "\n".join(lines))
        command += ["sh", *container["command"], *container.get("args", ())]
        with (self.directory / "log").open("a") as log:
            return subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log, start_new_session=True
            )

    def signal(self, number: int) -> bool:
        """Send a signal to the containers; return whether any still runs."""
        running = [each for each in (self._process, *self._sidecar_processes) if each and each.poll() is None]
        for process in running:
            os.killpg(process.pid, number)
        return bool(running)

    def keep(self, secrets: dict[str, Any]) -> str:
        """Start, probe or restart the container; return the pod's phase."""
        if self._inits and self._process is not None:
            if self._process.poll() is None:
                return "Pending"
            if self._process.returncode == 0:
                self._inits, self._process = self._inits[1:], None
        if self._process is not None and self._process.poll() is not None:
            self.passed, self._failed = Counter(), Counter()
            self.exit_codes.append(self._process.returncode)
            self._process, self.is_ready, self._due = None, False, {"start": time.monotonic() + BACKOFF_S}
        if self.exit_codes and self.spec["restartPolicy"] == "Never":
            return "Failed" if self.exit_codes[0] else "Succeeded"
        if self._process is None:
            if time.monotonic() >= self._due.get("start", 0):
                self._process = self._start([*self._inits, self.container][0], secrets)
                if not self._inits and all(each.poll() is not None for each in self._sidecar_processes):
                    self._sidecar_processes = [self._start(each, secrets) for each in self._sidecars]
        elif "startupProbe" in self.container and not self.passed["startupProbe"]:
            self._probe("startupProbe")
        else:
            self._probe("livenessProbe")
            self._probe("readinessProbe")
        return "Running"

    def _probe(self, kind: str) -> None:
        if not (probe := self.container.get(kind)) or time.monotonic() < self._due.get(kind, 0):
            return
        self._due[kind] = time.monotonic() + probe["periodSeconds"]
        self._failed[kind] += 1
        with suppress(httpx.TransportError):  # counted as a failure
            if HTTP.get(self.url(probe["httpGet"]["port"], probe["httpGet"]["path"])).is_success:
                self.passed[kind], self._failed[kind] = self.passed[kind] + 1, 0
        has_failed = self._failed[kind] >= probe["failureThreshold"]
        if kind == "readinessProbe":
            self.is_ready = self.passed[kind] > 0 and not has_failed
        elif has_failed:
            self.signal(signal.SIGKILL)

    def url(self, port: str, path: str) -> str:
        (number,) = (each["containerPort"] for each in self.container["ports"] if each["name"] == port)
        return f"http://{self.address}:{number}{path}"

    def lose(self, volume: str) -> Path:
        """Let the pod's machine fail, and return with an empty volume; return where the old one is now."""
        ended = len(self.exit_codes)
        self.signal(signal.SIGKILL)
        while len(self.exit_codes) == ended:
            time.sleep(0.1)
        return self.volumes[volume].rename(self.directory / f"lost-{ended}")


class Kubelet:
    """All machines of a cluster, for one namespace. The caller must have a mount namespace of its own."""

    def __init__(self, plane: ControlPlane, network: Network, directory: Path, namespace: str, machines: int) -> None:
        self._plane, self._network, self._directory, self._namespace = plane, network, directory, namespace
        self.pods: dict[str, Pod] = {}
        self._numbers = count(1)
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        subprocess.run(["mount", "--bind", directory / "hosts", "/etc/hosts"], check=True)
        for name in (f"machine-{number}" for number in range(machines)):
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            status = {"capacity": {"cpu": "8", "memory": "16Gi", "pods": "10"}}
            plane.api.post("/api/v1/nodes", json={"metadata": metadata, "status": status}).raise_for_status()
        for name in (f"volume-{number}" for number in range(3 * machines)):
            spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/{name}"}}
            volume = {"metadata": {"name": name}, "spec": spec}
            plane.api.post("/api/v1/persistentvolumes", json=volume).raise_for_status()

    def synchronize(self) -> None:
        path, api = f"/api/v1/namespaces/{self._namespace}", self._plane.api
        kinds = ("pods", "secrets", "persistentvolumeclaims")
        pods, secrets, claims = (self._plane.items(f"{path}/{kind}") for kind in kinds)
        for name, wanted in pods.items():
            if "nodeName" not in wanted["spec"]:
                continue
            if name not in self.pods:
                self.pods[name] = Pod(wanted, self._directory, self._network, next(self._numbers), self._plane)
            pod = self.pods[name]
            if "deletionTimestamp" in wanted["metadata"]:
                pod.is_ready, pod.passed = False, Counter()
                if not pod.signal(signal.SIGTERM):
                    self.pods.pop(name).namespace.ip("link delete eth0")
                    api.delete(f"{path}/pods/{name}?gracePeriodSeconds=0").raise_for_status()
                continue
            pod.mount(secrets, claims)
            status = {"phase": pod.keep(secrets), "podIP": pod.address}
            ready = {"type": "Ready", "status": str(pod.is_ready), "lastProbeTime": None, "lastTransitionTime": None}
            if (status := wanted["status"] | status | {"conditions": [ready]}) != wanted["status"]:
                headers = {"Content-Type": "application/merge-patch+json"}
                api.patch(f"{path}/pods/{name}/status", json={"status": status}, headers=headers).raise_for_status()
        self._publish_names()

    def _publish_names(self) -> None:
        """Resolve a service and its pods to the endpoints that the controller lists as ready."""
        lines = ["127.0.0.1 localhost"]
        slices = self._plane.items(f"/apis/discovery.k8s.io/v1/namespaces/{self._namespace}/endpointslices")
        for each in slices.values():
            service = f"{each['metadata']['labels']['kubernetes.io/service-name']}.{self._namespace}.svc"
            for endpoint in each["endpoints"] or ():
                names = [service, *([f"{endpoint['hostname']}.{service}"] if "hostname" in endpoint else [])]
                lines += [f"{endpoint['addresses'][0]} {name}" for name in names if endpoint["conditions"]["ready"]]
        with (self._directory / "hosts").open("r+") as file:  # in place, and never empty: pods have it mounted
            file.write("\n".join([*sorted(lines), ""]).ljust(4096))
