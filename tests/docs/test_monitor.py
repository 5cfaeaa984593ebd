"""The page on monitoring."""

import pytest

from tests.docs.pages import Page
from tests.docs.test_class_commands import run_on_free_ports

pytestmark = pytest.mark.processes


@pytest.mark.page("docs/operate/monitor.md")
def test_the_page_on_monitoring_runs(page: Page) -> None:
    run_on_free_ports(page)
