"""The page about measuring, with less to do, and a tolerance that no load on the machine exceeds."""

import pytest

SMALL = "--engine raft --validators 1 --seconds 1"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(600)
@pytest.mark.page("docs/operate/measure.md")
def test_the_page_runs(page):
    page.replacements = {
        "--seconds 5": "--seconds 1",
        "--engine raft --repeat 5": f"{SMALL} --repeat 3",
        "--tolerance 10": "--tolerance 1e9",
    }
    page.run(before="bench compare")
    for name in ("report.html", "result.csv", "figures/timeline.pdf", "figures/latency-throughput.svg"):
        assert (page.directory / name).is_file()
    compared = page.run()
    assert max(map(len, compared.splitlines())) <= 80
    assert (page.directory / "difference.html").is_file()
