"""The area of the code that a sample counts for."""

from __future__ import annotations

import pytest

from bftkit.node.monitoring.code_areas import AREAS, FILES, shares_by_area
from bftkit.node.monitoring.cpu_profile import CpuProfile
from tests.house.sources import ROOT


def test_every_file_of_the_table_exists():
    assert [name for name in FILES if not (ROOT / "src" / name).exists()] == []
    assert set(FILES.values()) < set(AREAS)


@pytest.mark.parametrize(
    ("files", "area"),
    [
        (
            [
                "bftkit/node/replica_loop.py",
                "bftkit/replication/replica/replica.py",
                "bftkit_pbft/voting.py",
                "bftkit/core/votes.py",
            ],
            "engine",
        ),
        (["bftkit/node/replica_loop.py", "bftkit/replication/replica/batching/mempool.py"], "replica"),
        (
            [
                "bftkit/node/ingress/pipeline.py",
                "bftkit/replication/replica/message_validation.py",
                "bftkit/protocol/wire/auth.py",
            ],
            "pipeline",
        ),
        (["bftkit/node/apply_loop.py", "bftkit/app/execution/executor.py", "accounts.py"], "application"),
        (["bftkit/node/replica_loop.py", "bftkit/host/storage/wal/log.py"], "storage"),
        (["bftkit/node/process.py", "asyncio/runners.py"], "rest"),
        ([], "rest"),
    ],
)
def test_the_innermost_call_with_an_area_decides(files, area):
    stack = ";".join(["MainThread", *(f"f (g) ({file}:1)" for file in files)])
    shares = shares_by_area(CpuProfile("n0", 1_000, {stack: 3}))
    assert {name: share for name, share in shares.items() if share} == {area: 1.0}


def test_a_profile_without_samples_has_no_shares():
    assert set(shares_by_area(CpuProfile("n0", 1_000, {})).values()) == {0}
