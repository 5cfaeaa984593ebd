"""The network of a soak: each process has a namespace and a limited uplink to a router, which can drop packets."""

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path

from tests.apps.replicated.processes.nodes import Layout

Link = tuple[int, int]
"""A sender and a receiver."""


def _ip(*lines: str, namespace: str | None = None) -> None:
    where = ["-netns", namespace] if namespace else []
    subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(lines), text=True, check=True)


class Network:
    """Makes this process's namespace the router. A hidden node can exchange packets only with its sentries."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)  # keeps the namespaces' names private
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        _ip("link set lo up")
        for index in range(layout.processes):
            self._connect(index)
        links = permutations(range(layout.processes), 2)
        self._change_rules("add", [link for link in links if self._bypasses_sentries(link)], 100)

    def _bypasses_sentries(self, link: Link) -> bool:
        layout = self._layout
        return any(one in layout.hidden and other not in layout.site(one) for one, other in permutations(link))

    def _connect(self, index: int) -> None:
        name, router = f"node{index}", f"10.0.{index}.1"
        _ip(f"netns add {name}", f"link add name {name} type veth peer name eth0 netns {name}")
        _ip(f"address add {router}/24 dev {name}", f"link set {name} up")
        own = f"address add {self._layout.host(index)}/24 dev eth0"
        _ip(own, "link set lo up", "link set eth0 up", f"route add default via {router}", namespace=name)

    def _change_rules(self, verb: str, links: Iterable[Link], priority: int) -> None:
        host = self._layout.host
        _ip(*(f"rule {verb} from {host(one)} to {host(other)} priority {priority} blackhole" for one, other in links))

    def limit_uplink(self, index: int, mbit: int) -> None:
        """Limit all that a process sends, to its peers and to its clients."""
        command = f"tc -netns node{index} qdisc replace dev eth0 root tbf rate {mbit}mbit burst 16kb latency 50ms"
        subprocess.run(command.split(), check=True)

    @contextmanager
    def dropping(self, links: list[Link]) -> Iterator[None]:
        """Silently drop all packets on some links."""
        self._change_rules("add", links, 200)
        yield
        self._change_rules("delete", links, 200)
