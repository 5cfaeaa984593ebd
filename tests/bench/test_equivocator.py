"""Only the demo's own program can equivocate. tests/integration runs that program."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import bftkit
from bftkit.bench.equivocator import Equivocator
from tests.bench.test_demo import EVIDENCE, cluster_in


def test_evidence_from_before_the_attack_is_against_a_correct_member(tmp_path, monkeypatch):
    equivocator = Equivocator(cluster_in(tmp_path, monkeypatch))
    equivocator.note([EVIDENCE])
    assert (equivocator.wrongly_accused, equivocator.missing()) == (["n3"], ["no member equivocated"])


def test_no_production_code_refers_to_the_attackers_or_their_trigger():
    root, reference = Path(bftkit.__file__).parent, re.compile(r'testing\.byzantine|equivocator|"equivocate"')
    users = {path.relative_to(root).parts[0] for path in root.rglob("*.py") if reference.search(path.read_text())}
    assert users == {"bench", "testing"}


@pytest.mark.slow
def test_a_production_node_loads_no_testing_code():
    program = "import sys, bftkit.node.process; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "bftkit.node.runtime" in modules
    assert [name for name in modules if name.startswith(("bftkit.testing", "bftkit.bench"))] == []
