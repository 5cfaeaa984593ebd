"""The pages on keys and on the signer."""

import pytest

from tests.docs.pages import Page
from tests.docs.test_class_commands import run_on_free_ports

pytestmark = pytest.mark.processes


@pytest.mark.page("docs/operate/keys.md")
def test_the_page_on_keys_runs(page: Page) -> None:
    run_on_free_ports(page)


@pytest.mark.page("docs/operate/signer.md")
def test_the_page_on_the_signer_runs(page: Page) -> None:
    run_on_free_ports(page)
