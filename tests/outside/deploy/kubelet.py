"""Run the pods of the rendered chart as local processes.

A mount becomes a directory, and the pod's ports become free ones on the loopback interface. Both are replaced in the
commands, the variables and the ConfigMap. Everything else is the chart's own.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import httpx
import yaml  # type: ignore[import-untyped]

from bftkit.ops import Home
from tests.outside.programs import program
from tests.ports import choose_ports

Objects = dict[tuple[str, str], dict]


def helm(verb: str, out: Path, **values: object) -> subprocess.CompletedProcess[str]:
    """Run `helm lint` or `helm template` on what `bftkit config deploy` has written."""
    (out / "mine.json").write_text(json.dumps({"image": "node:1"} | values))
    command = [program("helm"), verb, "kubernetes/chart", "-f", "kubernetes/nodes.json", "-f", "mine.json"]
    return subprocess.run([*command, "--kube-version=1.34.0"], cwd=out, capture_output=True, text=True, check=False)


def render(out: Path, **values: object) -> Objects:
    done = helm("template", out, **values)
    assert done.returncode == 0, done.stderr
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(done.stdout) if each}


def project(directory: Path, files: dict[str, str], mode: int) -> None:
    """Write or update a ConfigMap or a Secret as the kubelet does: the files are links through one link."""
    directory.mkdir(parents=True, exist_ok=True)
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode)
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").replace(directory / "..data")
    for name in {each.name for each in directory.glob("[!.]*")} ^ files.keys():
        (directory / name).symlink_to(f"..data/{name}") if name in files else (directory / name).unlink()


class Kubelet:
    def __init__(self, directory: Path, out: Path, **values: object) -> None:
        self.directory, self._out, self._values = directory, out, values
        self._processes: dict[tuple[str, str], subprocess.Popen] = {}
        script = 'kubectl() { printf "%s\\t" "$@"; echo; }; . "$0"'
        lines = subprocess.check_output(["sh", "-c", script, out / "kubernetes/create-secrets.sh"], text=True)
        self._secrets = {
            words[3]: {word.split("=")[1]: Path(word.split("=")[2]).read_text() for word in words[4:-1]}
            for words in (line.split("\t") for line in lines.splitlines())
        }
        self.ports = {name.removeprefix("bftkit-"): choose_ports(4).start for name in self._secrets}
        self.upgrade()

    def upgrade(self, **values: object) -> None:
        """Render the chart, and update the mounted files."""
        self.objects = render(self._out, **self._values | values)
        for node in self.ports:
            for volume in self._pod(node)["volumes"]:
                place = self.directory / node / volume["name"]
                if "configMap" in volume:
                    files = self.objects["ConfigMap", volume["configMap"]["name"]]["data"]
                    project(place, files | {"node.toml": self._local(node, files["node.toml"])}, 0o444)
                elif "secret" in volume:
                    project(place, self._secrets[volume["secret"]["secretName"]], volume["secret"]["defaultMode"])

    def home(self, node: str) -> Home:
        return Home(self.directory / node / "volume/home")

    def log(self, node: str) -> str:
        return (self.directory / node / "node.log").read_text()

    def _pod(self, node: str) -> dict:
        return self.objects["StatefulSet", f"bftkit-{node}"]["spec"]["template"]["spec"]

    def _containers(self, node: str) -> dict[str, dict]:
        return {
            each["name"]: each for each in self._pod(node).get("initContainers", []) + self._pod(node)["containers"]
        }

    def _local(self, node: str, text: str) -> str:
        text = re.sub(r"bftkit-(\w+):26656", lambda found: f"127.0.0.1:{self.ports[found[1]]}", text)
        ours = r"(?:0\.0\.0\.0:|(?<=tcp://)127\.0\.0\.1:|^)(2665[6-9])\b"
        return re.sub(
            ours, lambda found: f"{'127.0.0.1:' * (':' in found[0])}{self.ports[node] + int(found[1]) - 26656}", text
        )

    def _arguments(self, node: str, name: str, command: list[str] | None = None) -> dict:
        container = self._containers(node)[name]
        mounts = {
            each["mountPath"]: self.directory / node / each["name"] / each.get("subPath", "")
            for each in container["volumeMounts"]
            if each["mountPath"] != "/tmp"
        }
        for place in mounts.values():
            place.mkdir(parents=True, exist_ok=True)

        def local(text: str) -> str:
            return re.sub(
                rf"(?<!\S)({'|'.join(mounts)})\b", lambda found: str(mounts[found[1]]), self._local(node, text)
            )

        variables = {each["name"]: local(each["value"]) for each in container.get("env", [])}
        variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {"args": [*map(local, command or container["command"])], "env": variables, "cwd": "/"}

    def start(self, node: str, *containers: str) -> None:
        """Start some containers of a pod, by default all."""
        for name in containers or self._containers(node):
            arguments = self._arguments(node, name)
            with (self.directory / node / f"{name}.log").open("w") as log:
                self._processes[node, name] = subprocess.Popen(
                    **arguments, stdout=log, stderr=log, start_new_session=True
                )

    def exec(self, node: str, line: str) -> None:
        """Do as `kubectl exec` does."""
        done = subprocess.run(**self._arguments(node, "node", shlex.split(line)), capture_output=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def passes(self, node: str, probe: str) -> bool:
        assert self._processes[node, "node"].poll() is None, self.log(node)
        container = self._containers(node)["node"]
        request = container[probe]["httpGet"]
        (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == request["port"])
        with suppress(httpx.TransportError):
            url = f"http://127.0.0.1:{self._local(node, str(port))}{request['path']}"
            return httpx.get(url, trust_env=False).is_success
        return False

    def stop(self, node: str, container: str = "node") -> int:
        """Send SIGTERM to a container's first process, and return its exit code."""
        (process := self._processes[node, container]).terminate()
        code = process.wait(120)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        del self._processes[node, container]
        return code

    def close(self) -> None:
        for process in self._processes.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
