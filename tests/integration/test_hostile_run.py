"""Each attack in a short form: the others continue, and nothing is lost."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from bftkit.host.network.addresses.exchange import ADDRESSES_FILE
from bftkit.host.network.addresses.record import AddressRecord
from tests.integration.hostile_member import FAR
from tests.integration.hostile_run import ATTACKS, CLIENT_ATTACK, HostilePlan, is_harmless, main, measure


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("attack", ATTACKS)
def test_the_others_continue_and_nothing_is_lost(attack: str, tmp_path: Path) -> None:
    mib_per_s = 64.0 if attack == "chunks" else 1.0
    plan = HostilePlan(seconds=4.0, calm_s=2.0, warm_up_s=1.5, rate=1_000.0, outstanding=400, mib_per_s=mib_per_s)
    report = measure(tmp_path, attack, plan)
    sys.stdout.write(json.dumps(report, indent=1))
    # The directory of the tests may be in memory, where nothing is synced to a disk.
    assert is_harmless(report | {"fsync": True})
    if attack == "chunks":
        assert not any(report["rejected"].values()), "the flood is valid, so it reaches the replica"
        assert all(report["throttled"].values())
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


@pytest.mark.parametrize(
    "harm",
    [
        {"attacker_messages": 0},
        {"lost": 1},
        {"wrong": ["n1 exited"]},
        {"flood": {"missing": 1}},
        {"answered": {"during": 0, "after": 9}},
        {"answered": {"during": 9, "after": 0}},
        {"grown_mib": {"n0": 65, "n1": 0}},
    ],
)
def test_an_attack_is_harmless_only_within_its_bounds(harm: dict[str, Any]) -> None:
    safe = {"lost": 0, "executed_twice": 0, "unknown": 0, "equal_state": True, "tls": True, "fsync": True, "wrong": []}
    good = safe | {"attacker_messages": 1, "answered": {"during": 1, "after": 1}, "grown_mib": {"n0": 64}}
    assert is_harmless(good)
    assert not is_harmless(good | harm)


def test_members_that_trust_each_other_do_not_flood() -> None:
    with pytest.raises(SystemExit) as refused:
        main(["deaf", "chunks", "--engine", "raft"])
    assert refused.value.code == 2
