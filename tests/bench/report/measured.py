"""Documents of `bench run` with invented figures."""

import msgspec

from bftkit.bench.report.summary import median_run
from bftkit.bench.results import Run, RunEvent, Runs, Sample

PLAN = {
    "mode": "real",
    "engine": "pbft",
    "validators": 4,
    "payload_bytes": 128,
    "outstanding": 6400,
    "rate": None,
    "seconds": 10.0,
}
ENVIRONMENT = {
    "cpu": "One <fast> core",
    "cores": 2,
    "system": "Linux 6",
    "python": "CPython 3.11.7",
    "libraries": {"bftkit": "1.0", "msgspec": "0.19"},
    "file_system": "ext4",
    "isolation": "processes",
}
VERDICT = {"lost": 0, "duplicated": 0, "equal_state": True, "unknown": 0}


def entry(throughputs, latency_ms=1.0, verdict=VERDICT, **plan):
    """Return an entry of `runs` with these throughputs. Latency grows by 0.1 % from repeat to repeat."""
    repeats = []
    for number, throughput in enumerate(throughputs):
        base = latency_ms * (1 + number / 1000)
        latency = {"p50": base, "p99": 3 * base, "p999": 9 * base, "max": 20 * base, "samples": 5000}
        costs = {"cpu_s_per_1000_tx": 0.5, "generator_cpu_share": 0.1, "messages_per_block": 7, "fsync": True}
        repeats.append(made_up(throughput_tx_s=throughput, latency_ms=latency, **costs | verdict | plan))
    return median_run(repeats)


def made_up(**fields):
    """Return a single run; the fields are given as in JSON."""
    figures = {"committed": 1000, "throughput_tx_s": 1.0, "latency_ms": {}}
    return msgspec.convert(msgspec.to_builtins(PLAN | VERDICT | figures | fields), Run)


def result(*runs, **environment):
    """Return the result of `bench run`."""
    return Runs(mode=runs[0].mode, runs=list(runs), environment=ENVIRONMENT | environment, command="bftkit bench run")


def document(*runs, **environment):
    """Return what `bench run --json` prints."""
    return msgspec.to_builtins(result(*runs, **environment))


def killed(engine, validators, rate=1000.0, **fields):
    """Return three repeats with a kill in the second of three seconds. They reach 0.9, 1 and 0.7 of the rate."""
    traffic = {"ordering": 2.0 * validators**2, "spreading": 3.0 * validators, "other": 0.0}
    latency = validators * len(engine) + rate / 100
    repeats = [
        made_up(
            **{"engine": engine, "validators": validators, "rate": rate, "faults": ["kill:leader@1"]} | fields,
            throughput_tx_s=share * rate,
            latency_ms={"p50": latency * slower, "p99": 5 * latency * slower, "max": 9 * latency, "samples": 400},
            timeline=[
                Sample(1.0, share * rate, 10.0, 20.0),
                Sample(2.0, 0.0, None, None),
                Sample(3.0, rate, 900.0, 950.0),
            ],
            events=[RunEvent(1.1, "kill", "n0", 1000 * slower)],
            messages_per_decision=traffic,
            bytes_per_decision={name: 100 * count for name, count in traffic.items()},
        )
        for share, slower in ((0.9, 2), (1.0, 0.5), (0.7, 1))
    ]
    return median_run(repeats)
