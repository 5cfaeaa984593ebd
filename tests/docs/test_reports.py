"""The page about plots and data."""

import pytest


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(300)
@pytest.mark.page("docs/operate/reports.md")
def test_the_page_runs(page):
    page.run()
    for name in ("report.html", "result.csv", "figures/timeline.pdf", "figures/latency-throughput.svg"):
        assert (page.directory / name).is_file()
