"""Run the counter of PyPI's `abci` on four validators. Call this in a network namespace, with that package's Python."""

import json
import subprocess
import sys
import time
from base64 import b64decode
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

BFTKIT = [sys.executable, "-m", "bftkit"]
COUNTER = """
import asyncio, sys, example.counter as c
asyncio.set_event_loop(asyncio.new_event_loop())  # the package expects that Python creates one
c.ABCIServer(app=c.SimpleCounter(), port=int(sys.argv[1])).run()
"""


def get(node: int, target: str) -> dict:
    """Return a call's result, or nothing after an error."""
    with (
        suppress(OSError),
        build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{26657 + 4 * node}/{target}") as file,
    ):
        return json.load(file)["result"]
    return {}


def count_at(node: int) -> int | None:
    result = get(node, "abci_query")
    return int.from_bytes(b64decode(result["response"]["value"])) if result else None


def engine_at(node: int) -> str | None:
    return get(node, "status").get("bftkit", {}).get("engine")


def until_all(read, expected, nodes=range(4)) -> None:
    deadline = time.monotonic() + 200
    while (values := [read(node) for node in nodes]) != [expected] * len(nodes):
        assert time.monotonic() < deadline, (values, expected)
        time.sleep(0.05)


class Run:
    def __init__(self, python: str, stack: ExitStack) -> None:
        self._python, self._stack, self.count, self.processes = python, stack, 0, {}

    def start(self, node: int) -> None:
        commands = {
            "application": [self._python, "-c", COUNTER, str(26658 + 4 * node)],
            "node": [*BFTKIT, "node", "run", f"net/n{node}"],
        }
        for name, command in commands.items():
            with Path(f"{name}{node}.log").open("a") as log:
                process = self.processes[name, node] = self._stack.enter_context(subprocess.Popen(command, stderr=log))
            self._stack.callback(process.kill)

    def add(self, nodes=range(4)) -> None:
        for node in nodes:
            self.count += 1
            assert get(node, f"broadcast_tx_sync?tx=0x{self.count:02x}")["code"] == 0
            until_all(count_at, self.count, nodes)


def main(python: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    options = "--set=abci_version=0.34", "--engine=raft", "--empty-block-interval-ms=86400000", "--block-interval-ms=0"
    subprocess.run([*BFTKIT, "testnet", "new", "net", "--abci", *options], check=True)
    with ExitStack() as stack:
        run = Run(python, stack)
        for node in range(4):
            run.start(node)
        until_all(count_at, 0)
        run.add()
        for engine, victim in (("pbft", ("application", 1)), ("hotstuff", ("node", 2))):
            subprocess.run([*BFTKIT, "engine", "swap", engine, "net"], check=True)
            until_all(engine_at, engine)
            run.add()
            run.processes[victim].kill()
            # The node ends with its application, and this application with its node. It loses its whole state.
            codes = [run.processes[name, victim[1]].wait() for name in ("application", "node")]
            assert codes[1] == (1 if victim[0] == "application" else -9)
            run.add([node for node in range(4) if node != victim[1]])
            run.start(victim[1])
            until_all(count_at, run.count)
            run.add()
        assert get(0, "broadcast_tx_sync?tx=0xff")["code"] == 1
        sys.stdout.write(f"counted to {run.count}\n")


if __name__ == "__main__":
    main(sys.argv[1])
