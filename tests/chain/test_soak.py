"""The soak run of a chain in a short form, and that its verdict can be bad."""

import random
import sys

import pytest

from tests.chain.kills import check, finish, new_cluster
from tests.chain.soak import Soak

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGKILL")]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_short_run_passes_and_the_report_finds_stalls_and_growth():
    with new_cluster() as cluster:
        soak = Soak(cluster, minutes=0.05)
        soak.run(kill_s=1, rng=random.Random(1))
        check(cluster, finish(cluster))
        soak.samples["node 0", "files"] = [[30], [30, 30, 90], [90]]
        assert soak.report(stall_s=600) == []

        # The bad verdicts share this run, because another one would double the test's duration.
        soak.seconds = 30 * 60
        problems = soak.report(stall_s=0)
        assert "node 0: files grew from 30 to 90" in problems
        assert any(problem.startswith("stall") and "node 1 killed" in problem for problem in problems)
