"""The page on the status."""

import re

import pytest

from bftkit.chain import TroubleCode
from tests.docs.pages import ROOT, Page
from tests.ports import base_port


@pytest.mark.processes
@pytest.mark.page("docs/operate/status.md")
def test_a_killed_validator_costs_the_margin(page: Page) -> None:
    page.replacements["26650"] = base_port()
    page.run()


def test_every_kind_of_trouble_is_explained() -> None:
    text = (ROOT / "docs/operate/status.md").read_text(encoding="utf-8")
    cells = re.findall(r"^\| (.*?) \|", text.partition("## Trouble")[2], re.MULTILINE)
    assert sorted(re.findall(r"`([a-z-]+)`", " ".join(cells))) == sorted(TroubleCode)
