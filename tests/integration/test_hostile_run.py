"""Each attack in a short form: the others continue, and nothing is lost. `hostile_run` measures the throughput."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from bftkit.network.addresses.exchange import ADDRESSES_FILE
from bftkit.network.addresses.record import AddressRecord
from tests.integration.endurance_run import is_safe
from tests.integration.hostile_floods import FAR
from tests.integration.hostile_run import (
    ATTACKS,
    ATTEMPTS,
    CLIENT_ATTACK,
    HostilePlan,
    is_harmless,
    is_possible,
    main,
    mean_of,
    measure,
    repeated,
    throughput,
)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("attack", ATTACKS)
def test_the_others_continue_and_nothing_is_lost(attack: str, tmp_path: Path) -> None:
    plan = HostilePlan(seconds=4.0, calm_s=2.0, warm_up_s=1.5, rate=1_000.0, outstanding=400, mib_per_s=1.0)
    engine = "pbft" if is_possible(attack, "pbft") else "hotstuff"
    report = measure(tmp_path, attack, msgspec.structs.replace(plan, engine=engine))
    sys.stdout.write(json.dumps(report, indent=1))
    assert report["throughput_tx_s"]["during"]
    assert report["attacker_messages"] > 0
    # The folder of the tests may be in memory, where nothing is synced to a disk.
    assert is_safe(report | {"fsync": True})
    if attack in ("small-batches", "batch-offers", "engine-requests", "chunks", "old-commits", "statuses"):
        assert not any(report["rejected"].values()), "these floods are valid, so they reach the replica"
    if attack == "addresses":
        saved = [saved_record(file, report["hostile"]) for file in tmp_path.rglob(ADDRESSES_FILE)]
        assert len(saved) == plan.replicas
        assert all(record.counter > FAR for record in saved), "the flood is valid"
        assert all(record.address.startswith("127.0.0.1:") for record in saved), "the member is reachable again"
    if attack == CLIENT_ATTACK:
        flood = report["flood"]
        assert (flood["missing"], flood["too_many"], flood["unknown"]) == (0, 0, 0)
        assert flood["executed"] + flood["refused"] + flood["held_back"] == flood["offered"]


def saved_record(file: Path, name: str) -> AddressRecord:
    """Return the address record of a member in a node's file."""
    records = msgspec.convert(json.loads(file.read_bytes())["records"], list[AddressRecord])
    return next(record for record in records if record.name == name)


def test_throughput_is_counted_for_each_part_of_the_measurement():
    # Ten answers a second; five while the attack lasts, from second 12 to 16, and a second longer.
    replies_ms = [at for at in range(10_000, 24_000, 100) if not 12_000 <= at < 17_000 or at % 200 == 0]
    done = {"replies_ms": replies_ms, "acknowledged_by": list(range(1, len(replies_ms) + 1))}
    moments = [9.95, 11.95, 15.95, 20.95]
    found = throughput(done, moments)
    assert found["throughput_tx_s"] == {"before": 10, "during": 5, "after": 9}
    assert found["kept"] == found["kept_for_others"] == 0.5
    assert 0.5 <= found["recovered_s"] <= 1.1
    beside_client = throughput(done, moments, by_attacker=8)
    assert (beside_client["kept"], beside_client["kept_for_others"]) == (0.7, 0.5)


def run_with(kept: float, stolen: float = 0.0, **more: Any) -> dict[str, Any]:
    """Return the report of a run."""
    same = {"attack": "deaf", "engine": "pbft", "attacker_messages": 1, "safe": True, "grown_mib": {"n0": 1}}
    return same | {"kept": kept, "kept_for_others": kept, "stolen": [0.0, stolen, 0.0], "recovery": [1.0]} | more


def test_the_mean_of_the_runs_must_recover_and_not_each_at_another_time():
    runs = [run_with(0.6, recovery=[1.0, 0.5, 0.92, 1.0]), run_with(0.9, recovery=[0.5, 1.0, 1.0])]
    mean = mean_of(runs, 2)
    assert (mean["kept"], mean["recovered_s"], is_harmless(mean)) == (0.75, 0.2, True)


def test_a_disturbed_run_is_repeated_and_a_bad_result_is_not():
    runs = [run_with(1.2, stolen=0.11), run_with(0.4), run_with(0.6), run_with(1.0)]
    mean = repeated(lambda number: runs[number - 1], 2)
    assert (mean["kept"], mean["runs"]) == (0.5, runs[:3])
    always = repeated(lambda number: run_with(number, stolen=1 / number), 1)
    assert always["kept"] == len(always["runs"]) == ATTEMPTS
    assert (mean["disturbed"], always["disturbed"]) == (0, 1)


@pytest.mark.parametrize("stopped", [run_with(0.0), run_with(1.0, recovery=[0.3]), run_with(0.0, stolen=0.5)])
def test_good_runs_do_not_hide_one_that_has_stopped(stopped: dict[str, Any]) -> None:
    assert not is_harmless(mean_of([run_with(1.3, recovery=[1.3]), run_with(1.3, recovery=[1.3]), stopped], 2))


@pytest.mark.parametrize(
    "harm", [{"safe": False}, {"flood": {"missing": 1}}, {"grown_mib": {"n0": 65}}, {"attacker_messages": 0}]
)
def test_harm_counts_also_in_a_disturbed_run(harm: dict[str, Any]) -> None:
    assert is_harmless(mean_of([run_with(1.0), run_with(1.0, stolen=0.5)], 1))
    assert not is_harmless(mean_of([run_with(1.0), run_with(1.0, stolen=0.5, **harm)], 1))


def test_an_attack_is_harmless_only_within_its_bounds():
    good = {
        "attack": "deaf",
        "attacker_messages": 1,
        "safe": True,
        "kept": 0.7,
        "kept_for_others": 0.7,
        "least": 0.4,
        "recovered_s": 5.0,
        "grown_mib": {"n0": 64, "n1": 0},
    }
    client = good | {"attack": CLIENT_ATTACK, "kept_for_others": 0.2, "recovered_s": 30.0}
    assert is_harmless(good)
    assert is_harmless(client)
    for worse in (
        good | {"attacker_messages": 0},
        good | {"safe": False},
        good | {"kept_for_others": 0.69},
        good | {"least": 0.39},
        good | {"recovered_s": None},
        good | {"recovered_s": 5.1},
        good | {"grown_mib": {"n0": 65}},
        client | {"kept": 0.69},
        client | {"kept_for_others": 0.19},
    ):
        assert not is_harmless(worse)


@pytest.mark.parametrize("attack", ["valid-votes", "invalid-batches", "silent-leader"])
def test_members_that_trust_each_other_do_not_attack_with_lies(attack: str) -> None:
    with pytest.raises(SystemExit) as refused:
        main(["deaf", attack, "--engine", "raft"])
    assert refused.value.code == 2
