"""The alerts, the dashboard and the metrics with the real `prometheus` and `promtool`."""

import json
import re
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import anyio
import httpx
import pytest

from bftkit.chain import NodeCondition
from bftkit.ops import dashboard, write_monitoring
from bftkit.ops.monitoring.alerts import ALERTS
from bftkit.testing import LocalChain
from tests.chain.test_validator import AsyncNotary, include
from tests.outside.programs import program
from tests.ports import choose_ports

PATIENCE_S = 180


def promtool(*arguments: object, text: str = "") -> None:
    command = [program("promtool"), *map(str, arguments)]
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def nodes(**metrics: str) -> dict[str, str]:
    """Return series of the nodes n0, n1 and so on. A value is "FIRST" or "FIRST+STEP", with one step a minute."""
    return {
        f'{name}{{instance="n{node}"}}': value
        for name, values in metrics.items()
        for node, value in enumerate(values.split())
    }


def conditions(names: str) -> dict[str, str]:
    """Return the series of the nodes n0, n1 and so on, which are in these conditions."""
    found = {
        f'condition{{instance="n{node}",condition="{each}"}}': str(int(each == name))
        for node, name in enumerate(names.split())
        for each in NodeCondition
    }
    return found | nodes(ready=" ".join(str(int(name == "ready")) for name in names.split()))


def durations(name: str, label: str, bound: float) -> dict[str, str]:
    """Return a histogram of which all values lie between half of a bound and the bound."""
    buckets = {bound / 2: "0", bound: "0+60", "+Inf": "0+60"}
    return {f'{name}_seconds_bucket{{instance="n0",{label}le="{le}"}}': value for le, value in buckets.items()}


def fault(kind: str, values: str = "0x79 1") -> dict[str, str]:
    return {f'faults_total{{instance="n0",kind="{kind}"}}': values}


def calls(unknown: str) -> dict[str, str]:
    rates = {"ok": "0+100", "rejected": "0+100", "unknown": unknown}
    return {f'bftkit_class_calls_total{{instance="n0",outcome="{name}"}}': value for name, value in rates.items()}


VALIDATORS = nodes(power="1 1 1 0 0")
CASES = {
    # For each alert: the series that fire it once, and then those that must not.
    "BftkitChainHalted": [
        VALIDATORS | conditions("stalled halted ready ready ready") | nodes(height="9 9 1+0.01 9 9"),
        VALIDATORS | conditions("ready ready ready ready ready") | nodes(height="9 9 9 9 9"),  # idle
        VALIDATORS | conditions("ready ready cut-off cut-off cut-off") | nodes(height="9 9 9 9 9"),
        VALIDATORS | conditions("ready cut-off cut-off ready ready") | nodes(height="9+1 9 9 9 9"),  # n0 is heavy
        VALIDATORS | conditions("at-halt-height " * 5) | nodes(height="9 9 9 9 9"),
    ],
    "BftkitMarginLost": [
        nodes(crash_margin="0 0 -1", tolerated_crashes="1 1 1"),
        nodes(crash_margin="1 1 -1", tolerated_crashes="1 1 1"),  # one node's own links are bad
        nodes(crash_margin="0", tolerated_crashes="0"),  # the chain has never had a margin
    ],
    "BftkitValidatorMissing": [
        VALIDATORS | {f'validator_voting{{instance="n{node}",validator="ab"}}': each for node, each in heard.items()}
        for heard in ({0: "0", 1: "0"}, {0: "0", 1: "1"}, {3: "0"})  # a full node need not hear a validator
    ],
    "BftkitLeaderFailing": [
        {f'missed_proposals_total{{instance="n{node}",validator="ab"}}': "0+1" for node in (0, 1)},
        {'missed_proposals_total{instance="n0",validator="ab"}': "50x70 51"},
    ],
    "BftkitEquivocation": [fault("equivocation"), fault("equivocation", "1"), fault("peer-unreachable")],
    "BftkitSwapPending": [nodes(swap_request_power="1 1"), nodes(swap_request_power="0")],
    "BftkitNodeDown": [
        {'up{instance="n0"}': "0", 'up{instance="n1"}': "1"},  # it has never started
        {'up{instance="n0"}': "1"} | nodes(live="1"),
        {'up{instance="n0",job="other"}': "0"},
    ],
    "BftkitNodeBlocked": [nodes(live="1 0"), nodes(live="1 1")],
    "BftkitNodeLagging": [
        nodes(height="9 8", blocks_behind="0 0"),  # it is cut off from an idle chain
        nodes(height="9 9", blocks_behind="0 0"),
        nodes(height="900+900 800+900", blocks_behind="2 50"),  # the scrapes of a busy chain are not simultaneous
    ],
    "BftkitNodeNotReady": [conditions("ready stalled"), conditions("ready at-halt-height")],
    "BftkitBlockDamaged": [
        {f'troubles{{instance="n0",code="{code}"}}': "1"} for code in ("damaged-block", "slow-disk")
    ],
    "BftkitClockWrong": [
        {f'clock_offset_seconds{{instance="n0",validator="{key}"}}': each for key, each in enumerate(offsets.split())}
        for offsets in ("-1 -1 0", "0 0 60")
    ],
    "BftkitNodeRestarting": [
        {'process_start_time_seconds{instance="n0"}': "0+1"} | nodes(live="1"),
        {'process_start_time_seconds{instance="n0"}': "1x75 2"} | nodes(live="1"),
        {'process_start_time_seconds{instance="other"}': "0+1"},
    ],
    "BftkitCannotVote": [fault("key-failed"), fault("key-failed", "7")],
    "BftkitInvalidInput": [fault("refused-block"), fault("refused-block", "7")],
    "BftkitDiskFailing": [fault("damaged-block"), fault("damaged-block", "7")],
    "BftkitSnapshotFailing": [fault("export-failed"), fault("export-failed", "7")],
    "BftkitErrorRecorded": [fault("recorded-error"), fault("recorded-error", "7")],
    "BftkitDiskFilling": [
        nodes(disk_free_bytes="2000-10", disk_size_bytes="10000"),
        nodes(disk_free_bytes="2000 9000-10", disk_size_bytes="10000 10000"),
    ],
    "BftkitDiskFull": [
        nodes(disk_free_bytes="6", disk_size_bytes="100"),  # a node with this disk stops at 5
        nodes(disk_free_bytes="11", disk_size_bytes="100"),
    ],
    "BftkitDiskSlow": [durations("sync", 'file="log",', 0.5), durations("sync", 'file="log",', 0.25)],
    "BftkitApplicationSlow": [
        durations("application_call", 'method="execute",', 2.5),
        durations("application_call", 'method="execute",', 1),
        durations("application_call", 'method="export",', 60),
    ],
    "BftkitEventLoopSlow": [durations("event_loop_lag", "", 0.5), durations("event_loop_lag", "", 0.1)],
    "BftkitFilesExhausted": [
        {'process_open_fds{instance="n0"}': used, 'process_max_fds{instance="n0"}': "10"} | nodes(live="1")
        for used in ("9", "7")
    ],
    "BftkitCallsUnanswered": [calls("0+20"), calls("0+1")],
    "BftkitHttpDefect": [
        {f'bftkit_http_responses_total{{instance="n0",code="{code}"}}': "0x79 1"} for code in ("defect", "malformed")
    ],
}


def series(case: dict[str, str], chain_id: str) -> list[dict[str, str]]:
    found = []
    for selector, values in case.items():
        name, _, labels = selector.removesuffix("}").partition("{")
        name = name if re.match("bftkit_|process_|up$", name) else f"bftkit_chain_{name}"
        labels = labels.replace('instance="', f'instance="{chain_id}-') + ',job="bftkit"' * ("job=" not in labels)
        labels += f',chain_id="{chain_id}"' * name.startswith("bftkit_")
        found.append({"series": f"{name}{{{labels}}}", "values": f"{values}x90"})
    return found


def test_each_alert_fires_and_stays_silent_and_names_its_subject(tmp_path):
    files, tests = write_monitoring(tmp_path, targets=["a:1"]), []
    assert list(CASES) == [each.name for each in ALERTS]
    for alert in ALERTS:
        bad, *good = CASES[alert.name]
        # Each healthy case is a chain of its own, which must neither fire the alert nor hide that of the other.
        inputs = series(bad, "bad") + [each for number, case in enumerate(good) for each in series(case, f"c{number}")]
        firing = f'ALERTS{{alertname="{alert.name}",alertstate="firing"}}'
        named = "".join(f',{label}!=""' for label in re.findall(r"{(\w+)}", alert.summary))
        subject = 'chain_id="bad"' if "{chain_id}" in alert.summary else 'instance=~"bad-.*"'
        queries = f"count({firing})", f"count({firing[:-1]},{subject}{named}}})"
        checks = [{"expr": each, "eval_time": "85m", "exp_samples": [{"labels": "{}", "value": 1}]} for each in queries]
        tests.append({"name": alert.name, "interval": "1m", "input_series": inputs, "promql_expr_test": checks})
    document = {"rule_files": [str(files["alerts"])], "evaluation_interval": "1m", "tests": tests}
    (tmp_path / "tests.yml").write_text(json.dumps(document))
    promtool("check", "config", "--lint-fatal", files["prometheus"])
    promtool("test", "rules", tmp_path / "tests.yml")


class Prometheus:
    def __init__(self, http: httpx.AsyncClient, address: str) -> None:
        self.http, self._address, self._began = http, address, time.time()

    async def ask(self, path: str, **parameters):
        answer = await self.http.get(f"http://{self._address}/api/v1/{path}", params=parameters)
        assert answer.status_code not in (400, 422), (parameters, answer.text)
        return answer.raise_for_status().json()["data"]

    async def until(self, query: str) -> list[dict[str, str]]:
        """Return the labels of a query's first result."""
        with anyio.move_on_after(PATIENCE_S):
            while True:
                try:
                    if found := (await self.ask("query", query=query))["result"]:
                        return [each["metric"] for each in found]
                except httpx.HTTPError:  # the server is starting
                    pass
                await anyio.sleep(0.5)
        pytest.fail(f"no result for {query}; the alerts are {await self.ask('alerts')}")

    async def until_firing(self, *names: str, instance: str = "") -> None:
        """Wait until exactly these of the three alerts fire. On a slow machine, others may do so for a moment."""
        firing = 'ALERTS{alertstate="firing",alertname=~"Bftkit(%s)"}'
        wanted = [firing.replace("}", f',instance=~"|{instance}"}}') % name for name in names]
        others = "|".join({"ChainHalted", "MarginLost", "NodeLagging"} - set(names))
        await self.until(" and on () ".join([*wanted, f"absent({firing % others})"]))

    async def since_the_start(self, query: str) -> list[dict[str, str]]:
        """Return the labels of the series that have had a number, for a query of the dashboard."""
        variables = {"$chain_id": "local", "$instance": ".*", "$__rate_interval": "1m", "$__interval": "2s"}
        for name, value in variables.items():
            query = query.replace(name, value)
        found = await self.ask("query_range", query=query, start=self._began, end=time.time(), step=0.5)
        return [each["metric"] for each in found["result"] if any(value != "NaN" for _, value in each["values"])]


@asynccontextmanager
async def prometheus(directory: Path, address: str, targets: list[str]) -> AsyncIterator[Prometheus]:
    """Run the written configuration, in which a minute of the alerts lasts a second."""
    files = write_monitoring(directory, targets=targets)
    files["prometheus"].write_text(files["prometheus"].read_text().replace("15s", "1s"))
    files["alerts"].write_text(re.sub(r"\b(\d+)m\b", r"\1s", files["alerts"].read_text()))
    options = f"--config.file={files['prometheus']}", f"--storage.tsdb.path={directory}/data"
    command = program("prometheus"), *options, f"--web.listen-address={address}"
    with (directory / "log").open("wb") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE_S) as http:
                yield Prometheus(http, address)
        finally:
            process.kill()


class Pausable(AsyncNotary):
    """An application whose `execute` can hang."""

    may_execute: anyio.Event | None = None

    async def execute(self, block):
        if self.may_execute is not None:
            await self.may_execute.wait()
        return await super().execute(block)


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.processes
@pytest.mark.timeout(900)
async def test_prometheus_sees_a_lagging_node_a_lost_margin_and_a_halted_chain(tmp_path):
    address, *targets = (f"127.0.0.1:{port}" for port in choose_ports(6))
    chain = LocalChain([Pausable() for _ in targets], [1, 1, 1, 1, 0], leader_timeout_ms=4_000)
    chain._configs = [
        replace(config, data_dir=config.data_dir if node else tmp_path / "data", monitor=targets[node])
        for node, config in enumerate(chain._configs)
    ]
    async with prometheus(tmp_path / "prometheus", address, targets) as server, chain:
        await include(chain, b"first")
        await server.until("sum(max_over_time(bftkit_chain_ready[1h] offset 3s)) == 5")
        await server.until_firing()  # the chain is idle
        promtool("check", "metrics", text=(await server.http.get(f"http://{targets[0]}/metrics")).text)

        chain.applications[4].may_execute = resume = anyio.Event()
        chain.configure("hotstuff")
        await server.until_firing("NodeLagging", instance=targets[4])
        resume.set()
        await include(chain, b"second")
        await server.until_firing()

        await chain.stop(3)
        await server.until_firing("MarginLost")
        await chain.stop(2)
        await server.until_firing("MarginLost", "ChainHalted")
        await server.until(f'ALERTS{{alertname="BftkitNodeDown",alertstate="firing",instance="{targets[3]}"}}')
        await chain.start(2)
        await chain.start(3)
        await include(chain, b"third")
        await server.until_firing()

        [group] = (await server.ask("rules"))["groups"]
        assert {rule["health"] for rule in group["rules"]} == {"ok"}
        board = dashboard()
        queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
        empty = [query for query in queries if not await server.since_the_start(query)]
        assert empty == [query for query in queries if re.search("bftkit_(class|http)_", query)]
        await server.since_the_start(board["annotations"]["list"][0]["expr"])
