"""The alerts with the real `promtool`."""

import json
import re
import subprocess

from bftkit.ops import write_monitoring
from bftkit.ops.monitoring.alerts import ALERTS
from tests.outside.programs import program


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
        VALIDATORS | nodes(waiting="1 1 1 0 0", height="9 9 1+0.01 9 9"),
        VALIDATORS | nodes(waiting="0 0 0 0 0", height="9 9 9 9 9"),  # idle
        VALIDATORS | nodes(waiting="0 0 1 1 1", height="9 9 9 9 9"),  # idle, and some nodes are cut off
        VALIDATORS | nodes(waiting="1 1 1 1 1", height="9+1 9+1 9 9 9"),  # busy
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
    "BftkitNodeNotReady": [nodes(ready="1 0"), nodes(ready="1 1")],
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
    "BftkitSnapshotFailing": [fault("export-failed"), fault("export-failed", "7")],
    "BftkitDiskFilling": [
        nodes(disk_free_bytes="2000-10", disk_size_bytes="10000"),
        nodes(disk_free_bytes="2000 9000-10", disk_size_bytes="10000 10000"),
    ],
    "BftkitDiskFull": [
        nodes(disk_free_bytes="4", disk_size_bytes="100"),
        nodes(disk_free_bytes="6", disk_size_bytes="100"),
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
