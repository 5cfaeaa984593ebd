"""The pages on homes, local networks and founding."""

import pytest

from tests.docs.pages import Page
from tests.ports import choose_ports

pytestmark = pytest.mark.processes


@pytest.mark.slow
@pytest.mark.page("docs/operate/local-network.md")
def test_local_networks_of_a_class_and_of_a_factory(page: Page) -> None:
    page.replacements["26650"] = str(choose_ports(20).start)
    page.run()


@pytest.mark.page("docs/operate/organizations.md")
def test_four_organizations_found_a_chain_and_admit_a_fifth(page: Page) -> None:
    page.replacements |= {f":{7100 + offset}": f":{port}" for offset, port in enumerate(choose_ports(20))}
    page.run()


@pytest.mark.page("docs/operate/sentries.md")
def test_a_validator_behind_two_sentries_founds_a_chain_and_loses_one(page: Page) -> None:
    page.replacements |= {str(7200 + offset): str(port) for offset, port in enumerate(choose_ports(16))}
    page.run()
