"""The page about measuring, with less to do, and a tolerance that no load on the machine exceeds."""

import pytest

from bftkit.ops import LocalNetwork, homes_at
from tests.ports import base_port

SMALL = "--engine raft --validators 1 --seconds 1"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(600)
@pytest.mark.page("docs/operate/measure.md")
def test_the_page_runs(page):
    page.replacements = {
        "--seconds 5": "--seconds 1",
        "27480": base_port(),
        "--engine raft --repeat 5": f"{SMALL} --repeat 3",
        "--tolerance 10": "--tolerance 1e9",
    }
    try:
        page.run(before="bench compare")
    finally:
        if (network := page.directory / "net").exists():
            LocalNetwork(homes_at(network)).kill()
    for name in ("report.html", "result.csv", "figures/timeline.pdf", "figures/latency-throughput.svg"):
        assert (page.directory / name).is_file()
    compared = page.run()
    assert max(map(len, compared.splitlines())) <= 80
    assert (page.directory / "difference.html").is_file()
