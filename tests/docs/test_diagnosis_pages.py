"""The pages about the doctor and the audit log run, and name every check and every action."""

import pytest

from bftkit.cli.diagnosis import abci_checks, class_checks
from bftkit.ops import LocalNetwork, homes_at
from bftkit.ops.audit.entry import CONTROLS
from bftkit.ops.doctor.examination import NETWORK_CHECKS, NODE_CHECKS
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


def test_the_pages_name_every_check_and_every_action() -> None:
    checks = [*NODE_CHECKS, *NETWORK_CHECKS, *abci_checks.CHECKS, *class_checks.CHECKS]
    assert [name for name in checks if f"`{name}`" not in text_of("docs/operate/doctor.md")] == []
    assert [name for name in CONTROLS if f"`{name}`" not in text_of("docs/operate/audit-log.md")] == []
