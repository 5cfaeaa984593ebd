"""The recovery from a log entry that crashes every member, on real processes."""

import pytest

from tests.docs.pages import Page


@pytest.mark.processes
@pytest.mark.page("docs/operate/skip-an-entry.md")
def test_the_cluster_recovers_as_the_page_says(page: Page) -> None:
    page.run()
