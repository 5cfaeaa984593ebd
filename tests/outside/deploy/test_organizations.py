"""The page about founding a chain, with each organization in a network namespace of its own."""

import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.outside.programs import isolated

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(900)]

PORTS = {"acme": 7100, "bank": 7104, "city": 7108, "dock": 7112, "east": 7116}
"""The page's port for the peers of each organization."""
HOSTS = {name: f"192.0.2.{number}" for number, name in enumerate(PORTS, 1)}


@pytest.fixture
def machines() -> Iterator[dict[str, list[str]]]:
    """The prefix that runs a command on each organization's machine, and on the "switch" that connects them."""
    with ExitStack() as stack:

        def hold(command: list[str]) -> tuple[int, list[str]]:
            # A namespace ends with its last process, and `cat` with its input, also if this process is killed.
            command = [*command, "sh", "-c", "echo; exec cat"]
            holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert holder.stdout.readline(), "no namespace was made"
            user = ["--user", "--preserve-credentials"] if os.geteuid() else []
            return holder.pid, ["nsenter", f"--target={holder.pid}", "--net", *user]

        def ip(machine: list[str], *lines: str) -> None:
            subprocess.run([*machine, "ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)

        _, switch = hold(isolated([]))
        ip(switch, "link add br0 up type bridge", "address add 192.0.2.254/24 dev br0")
        made = {"switch": switch}
        for name, host in HOSTS.items():
            pid, made[name] = hold([*switch, "unshare", "--net"])
            ip(switch, f"link add {name} up master br0 type veth peer name eth0 netns {pid}")
            ip(made[name], "link set lo up", "link set eth0 up", f"address add {host}/24 dev eth0")
        yield made


@pytest.mark.page("docs/operate/organizations.md")
def test_organizations_found_a_chain_across_a_network_and_expose_only_the_port_for_peers(machines, page):
    page.replacements |= {f"127.0.0.1:{port}": f"{HOSTS[name]}:{port}" for name, port in PORTS.items()}
    # A command runs on the machine of the first home or API that it names.
    cases = "".join(
        f'{name}|127.0.0.1:{port + 1}/*) {shlex.join(machines[name])} "$@"; return;; ' for name, port in PORTS.items()
    )
    page.shell(f'at_home() {{ local word; for word; do case "$word" in {cases} esac; done; command "$@"; }}')
    page.shell('bftkit() { at_home bftkit "$@"; }; curl() { at_home curl "$@"; }')
    assert "warning" not in page.run(before="bftkit down")

    for name, port in PORTS.items():
        sockets = subprocess.check_output([*machines[name], "ss", "--listening", "--tcp", "--numeric", "-H"], text=True)
        bound = {line.split()[3] for line in sockets.splitlines()}
        assert {each for each in bound if not each.startswith("127.0.0.1:")} == {f"0.0.0.0:{port}"}
    page.run()
