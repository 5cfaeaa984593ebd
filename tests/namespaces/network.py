"""Machines as network namespaces on one bridge, some of them behind a router with NAT.

The calling process must be in a network namespace of its own, see `isolated`: it holds the bridge, and nothing here
reaches another network. Each namespace ends with the process that holds it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import ExitStack
from itertools import count
from typing import Self

TOOLS = ("unshare", "nsenter", "ip", "nft")
PRIVATE = "192.168.7"
"""The network behind each router."""
NAT_RULES = """
table ip nat {
    chain arriving { type nat hook prerouting priority dstnat; iifname "eth0" tcp dport 27100-27199 dnat to %s.2; }
    chain leaving { type nat hook postrouting priority srcnat; oifname "eth0" masquerade; }
}
"""


def isolated(command: list[str]) -> list[str]:
    """Return a command that runs another one in a new network namespace, where it is root."""
    return ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else []), *command]


def obstacle(tools: tuple[str, ...] = TOOLS, trial: list[str] | None = None) -> str:
    """Return why this machine cannot make namespaces, or cannot run the command `trial`; empty if it can."""
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        return f"these programs of util-linux, iproute2 and nftables are missing: {', '.join(missing)}"
    done = subprocess.run(trial or isolated(["true"]), capture_output=True, text=True, check=False)
    return f"this system allows no network namespaces: {done.stderr.strip()}" if done.returncode else ""


class Namespace:
    """A network namespace; without a process, the caller's own."""

    def __init__(self, pid: int | None = None) -> None:
        self.pid = pid

    def command(self, *words: str) -> list[str]:
        """Return a command that runs in this namespace."""
        return [*(["nsenter", f"--target={self.pid}", "--net"] if self.pid else []), *words]

    def ip(self, *lines: str) -> None:
        """Run commands of `ip` here."""
        subprocess.run(self.command("ip", "-batch", "-"), input="\n".join(lines), text=True, check=True)


class Network:
    """A /24 network. The caller has its address 254."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self._here = Namespace()
        self._attached: dict[int, Namespace] = {}
        """The namespace that has each address of this network: a machine, or its router."""
        self._holders = ExitStack()
        self._links = count()

    def __enter__(self) -> Self:
        self._here.ip("link set lo up", "link add br0 up type bridge", f"address add {self.prefix}.254/24 dev br0")
        return self

    def __exit__(self, *_: object) -> None:
        self._holders.close()

    def add_machine(self, number: int, *, behind_nat: bool = False) -> Namespace:
        """Return a new machine that the others reach at an address of this network."""
        outer, link = self._namespace(), f"link{next(self._links)}"
        self._here.ip(f"link add {link} up master br0 type veth peer name eth0 netns {outer.pid}")
        outer.ip("link set eth0 up", f"address add {self.prefix}.{number}/24 dev eth0")
        self._attached[number] = outer
        if not behind_nat:
            return outer
        inner = self._namespace()
        outer.ip(f"link add eth1 up type veth peer name eth0 netns {inner.pid}", f"address add {PRIVATE}.1/24 dev eth1")
        inner.ip("link set eth0 up", f"address add {PRIVATE}.2/24 dev eth0", f"route add default via {PRIVATE}.1")
        subprocess.run(outer.command("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"), check=True)
        subprocess.run(outer.command("nft", "-f", "-"), input=NAT_RULES % PRIVATE, text=True, check=True)
        return inner

    def renumber(self, prefix: str) -> None:
        """Give every machine an address in another network; the old ones lead nowhere."""
        self.prefix = prefix
        self._here.ip("address flush dev br0", f"address add {prefix}.254/24 dev br0")
        for number, outer in self._attached.items():
            outer.ip("address flush dev eth0", f"address add {prefix}.{number}/24 dev eth0")

    def _namespace(self) -> Namespace:
        # `cat` ends when its input is closed, also if this process is killed.
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = self._holders.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout is not None and holder.stdout.readline(), "no namespace was made"
        namespace = Namespace(holder.pid)
        namespace.ip("link set lo up")
        return namespace
