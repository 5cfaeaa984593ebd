"""Compare writes of 128 bytes to a replicated `Dict`, etcd and PySyncObj: `python -m benchmarks.comparison`.

The clusters run on this machine, and their measurements alternate. The table has the medians. CPU time is that of
all members, without the client. The script needs `etcd`, `etcdctl` and `h2load` (on Debian: etcd-server, etcd-client
and nghttp2-client), and the package `pysyncobj`.

All overwrite one key. Under Raft, all have three members and need a majority. The work differs otherwise, as
docs/start/comparison.md describes.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.networks import VALUE, network, puts
from benchmarks.options import series_parser
from benchmarks.programs import running
from benchmarks.publishing import origin, report
from benchmarks.syncobj import Cluster, syncobj_cluster
from benchmarks.tables import caveats, markdown, measured, rounded
from bftkit.bench.environment import OtherLoad, total_cpu_seconds
from bftkit.bench.percentiles import Histogram, percentiles
from bftkit.bench.plan import WARM_UP_S
from bftkit.bench.ports import reserve_ports
from bftkit.bench.real.local_chain import POLL_S, LocalChain
from bftkit.bench.report.summary import median_run
from bftkit.bench.results import Run
from bftkit.cli.signals import ends_on_signals
from bftkit.ops.polling import wait_until

MEMBERS = 3
START_S = 120
PUT = b"\x0a\x03key\x12\x80\x01" + VALUE.encode()
"""A `PutRequest` of etcd in protobuf encoding."""


def _status(url: str) -> dict[str, Any]:
    """Return the status of an etcd member, or an empty dictionary if the member does not answer."""
    command = ["etcdctl", "--endpoints", url, "endpoint", "status", "-w", "json"]
    done = subprocess.run(command, capture_output=True, check=False)
    return {} if done.returncode else json.loads(done.stdout)[0]["Status"]


def _leads(url: str) -> bool:
    return bool(status := _status(url)) and status.get("leader") == status["header"]["member_id"]


@contextmanager
def etcd_cluster(directory: Path) -> Iterator[tuple[str, list[int]]]:
    """Run an etcd cluster, and yield the leader's URL and the members' process IDs."""
    with ExitStack() as stack:
        urls = [f"http://127.0.0.1:{port}" for port in reserve_ports(2 * MEMBERS, stack)]
        clients, peers = urls[:MEMBERS], urls[MEMBERS:]
        cluster = ",".join(f"n{at}={url}" for at, url in enumerate(peers))
        pids = []
        for at, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            command = (
                f"etcd --name n{at} --listen-client-urls {client} --advertise-client-urls {client} "
                f"--listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster {cluster}"
            )
            pids.append(stack.enter_context(running(command.split(), directory)))
        if not wait_until(lambda: all(map(_status, clients)) and any(map(_leads, clients)), START_S, POLL_S):
            raise SystemExit(f"etcd has not elected a leader within {START_S} s")
        yield next(filter(_leads, clients)), pids


def measure_etcd(directory: Path, url: str, pids: list[int], callers: int, seconds: int) -> Run:
    """Write to etcd's leader in a closed loop. Only new revisions count, because gRPC reports errors with 200 too."""
    (directory / "body").write_bytes(len(PUT).to_bytes(5) + PUT)  # gRPC prefixes a zero flag and the length

    def load(duration: int, log: str) -> None:
        command = (
            f"h2load -D {duration} -c {callers} -m 1 -d body --log-file {log} "
            f"-H content-type:application/grpc -H te:trailers {url}/etcdserverpb.KV/Put"  # codespell:ignore te
        )
        (directory / log).unlink(missing_ok=True)  # h2load appends
        subprocess.run(command.split(), cwd=directory, stdout=subprocess.DEVNULL, check=True)

    def counters() -> tuple[int, float]:
        return _status(url)["header"]["revision"], total_cpu_seconds(pids)

    load(round(WARM_UP_S), "warm-up")
    before, others = counters(), OtherLoad()
    load(seconds, "log")
    share, (writes, cpu_s) = others.share(), (late - early for early, late in zip(before, counters(), strict=True))
    latencies = Histogram()
    for _, code, microseconds in map(str.split, (directory / "log").read_text(encoding="ascii").splitlines()):
        if code == "200":
            latencies.record(int(microseconds))
    return _peer_run(callers, seconds, writes, cpu_s, latencies, share)


def measure_syncobj(cluster: Cluster, callers: int, seconds: int) -> Run:
    """Write in PySyncObj's leader in a closed loop."""
    cluster.write(callers, 1)
    cpu_s, others = total_cpu_seconds(cluster.pids), OtherLoad()
    writes = cluster.write(callers, seconds)
    share, cpu_s, latencies = others.share(), total_cpu_seconds(cluster.pids) - cpu_s, Histogram()
    for each in writes:
        latencies.record(round(1e6 * each))
    return _peer_run(callers, seconds, len(writes), cpu_s, latencies, share)


def _peer_run(callers: int, seconds: int, writes: float, cpu_s: float, latencies: Histogram, share: float) -> Run:
    return Run(
        mode="running",
        engine="raft",
        validators=MEMBERS,
        payload_bytes=len(VALUE),
        outstanding=callers,
        seconds=seconds,
        committed=int(writes),
        throughput_tx_s=writes / seconds,
        latency_ms=percentiles(latencies),
        cpu_s_per_1000_tx=1000 * cpu_s / writes if writes and cpu_s > 0 else None,
        other_cpu_share=share,
        lost=0,
        duplicated=0,
        equal_state=None,
    )


def measure_bftkit(chain: LocalChain, callers: int, seconds: int) -> Run:
    """Write to a frozen chain in a closed loop."""
    with chain.thawed():
        return puts(chain.directory, seconds, callers=callers, keys="")


def main() -> None:
    parser = series_parser(__doc__, seconds=2)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 60])
    parser.add_argument("--engines", nargs="+", default=["raft", "pbft"])
    options = parser.parse_args()
    if missing := [name for name in ("etcd", "etcdctl", "h2load") if not shutil.which(name)]:
        parser.error(f"these programs are missing: {', '.join(missing)}")
    if not find_spec("pysyncobj"):
        parser.error("PySyncObj is missing; use `uv run --with pysyncobj`")
    with ends_on_signals(), ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="bftkit-etcd-")))
        systems = {"etcd": partial(measure_etcd, directory, *stack.enter_context(etcd_cluster(directory)))}
        for name, batches in (("PySyncObj", True), ("PySyncObj without batches", False)):
            cluster = stack.enter_context(syncobj_cluster(directory, MEMBERS, batches=batches))
            systems[name] = partial(measure_syncobj, cluster)
        for engine in options.engines:
            if engine == "raft":
                chain = stack.enter_context(network(engine=engine, majority_engines=(engine,), validators=MEMBERS))
            else:
                chain = stack.enter_context(network(engine=engine))
            chain.freeze()
            systems[engine] = partial(measure_bftkit, chain)
        loads = [(system, callers) for callers in options.callers for system in systems]
        rounds = [[systems[name](callers, options.seconds) for name, callers in loads] for _ in range(options.repeat)]
    runs, rows = dict(zip(loads, map(median_run, zip(*rounds, strict=True)), strict=True)), []
    for (system, callers), run in runs.items():
        cpu_ms = measured(run.cpu_s_per_1000_tx)
        ratio = cpu_ms / measured(runs["etcd", callers].cpu_s_per_1000_tx)
        figures = callers, run.throughput_tx_s, run.latency_ms.p50, cpu_ms, ratio
        rows.append([f"{system}, {run.validators} members{caveats(run)}", *map(rounded, figures)])
    head = ["writes of 128 bytes", "callers", "per second", "median ms", "members' CPU ms for each", "times etcd's"]
    etcd = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
    peers = f"etcd {etcd}", f"PySyncObj {version('pysyncobj')}"
    report("etcd", markdown(head, rows), origin(options.repeat, *peers), publish=options.publish)


if __name__ == "__main__":
    main()
