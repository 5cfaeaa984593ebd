"""The pages about the doctor and the audit log run."""

import re

import pytest

from bftkit.ops import LocalNetwork, homes_at
from bftkit.ops.doctor.examination import NODE_CHECKS
from tests.docs.pages import Page, text_of
from tests.ports import choose_ports


def run_on_free_ports(page: Page) -> None:
    page.replacements["testnet new net"] = f"testnet new net --base-port {choose_ports(16).start}"
    try:
        page.run()
    finally:
        if (network := page.directory / "net").exists():
            LocalNetwork(homes_at(network)).kill()


@pytest.mark.processes
@pytest.mark.page("docs/operate/doctor.md")
def test_the_page_about_the_doctor_runs(page: Page) -> None:
    run_on_free_ports(page)


@pytest.mark.processes
@pytest.mark.page("docs/operate/audit-log.md")
def test_the_page_about_the_audit_log_runs(page: Page) -> None:
    run_on_free_ports(page)


def test_the_page_about_the_doctor_names_only_checks_that_exist() -> None:
    cells = re.findall(r"^\| (.*?) \|", text_of("docs/operate/doctor.md"), re.MULTILINE)
    named = set(re.findall(r"`([a-z-]+)`", " ".join(cells)))
    assert named
    assert named <= set(NODE_CHECKS)
