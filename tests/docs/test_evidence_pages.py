"""The pages on the audit log, on proofs and on overload."""

import json
import re
from hashlib import sha256

import pytest

from bftkit.node.audit.entry import AuditAction
from tests.docs.pages import text_of


def test_the_pages_name_every_action():
    assert [each for each in AuditAction if f"`{each.value}`" not in text_of("docs/operate/audit-log.md")] == []


@pytest.mark.processes
@pytest.mark.page("docs/operate/audit-log.md")
@pytest.mark.slow
def test_the_audit_log_is_verified_with_and_without_bftkit(page):
    page.run()
    line = min((page.directory / "net/n0/data/audit").iterdir()).read_bytes().splitlines()[0]
    assert sha256(re.sub(rb',"digest":"\w+"(?=}$)', b"", line)).hexdigest() == json.loads(line)["digest"]


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.page("docs/operate/prove-a-command.md")
def test_a_command_is_proved_at_the_height_that_it_got(page):
    (height,) = re.findall(r'"height": (\d+)', page.run(before="prove 2"))
    page.replacements["prove 2"] = f"prove {height}"
    assert f"is at height {height}, index 0" in page.run()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.page("docs/operate/overload.md")
def test_the_stages_of_a_running_cluster_are_shown(page):
    assert "storage" in page.run()
