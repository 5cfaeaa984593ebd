"""Real processes survive kills under load, with swaps and changes of stake, and keep one valid chain."""

import sys
from contextlib import closing

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from bftkit.errors import InvalidHeader
from tests.chain.kills import campaign, check, connect, new_cluster, read_records, run_kills

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGKILL")]


def test_chains_agree_after_a_few_kills_and_the_check_finds_a_weak_certificate():
    with new_cluster() as cluster:
        height = run_kills(cluster, kills=6, seed=1)
        check(cluster, height)

        # The deliberate fault shares this campaign, because another one would double the test's duration.
        home = cluster.nodes[2].home
        record = read_records(home)[height // 2]
        weak = replace(record, certificate=replace(record.certificate, votes=record.certificate.votes[:2]))
        with closing(connect(home)) as database, database:
            database.execute("REPLACE INTO blocks VALUES (?, ?)", (record.block.height, msgpack.encode(weak)))
        with pytest.raises(InvalidHeader, match="do not hold enough of the power"):
            check(cluster, height)


@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_chains_agree_after_200_kills():
    campaign(kills=200, seed=2)
