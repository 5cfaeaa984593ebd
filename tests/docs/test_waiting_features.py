"""The tables of waiting features in CONTRIBUTING.md name only what their commit has."""

import re
import subprocess

import pytest

from tests.docs.pages import ROOT, text_of

COMMIT = "c5c02bf2"
SECTION = text_of("CONTRIBUTING.md").partition("## Features that wait in the history\n")[2].partition("\n## ")[0]
ROWS = [
    line.split("|")[1:-1]
    for line in SECTION.splitlines()
    if line.startswith("| ") and not line.startswith("| feature |")
]


def git(*arguments: str) -> str:
    """Return the output of a git command about the commit, or skip the test where the commit is absent."""
    command = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*command, "cat-file", "-e", f"{COMMIT}^{{commit}}"], capture_output=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"the history lacks the commit {COMMIT}, as in an sdist or a shallow clone")
    return subprocess.run([*command, *arguments], capture_output=True, encoding="utf-8", check=True).stdout


def test_every_row_has_all_columns_and_names_its_tests():
    assert ROWS
    assert [row[0] for row in ROWS if len(row) != 6 or "`tests/" not in row[2]] == []


def test_every_path_and_decision_record_exists_at_the_commit():
    paths = git("ls-tree", "-r", "-t", "--name-only", COMMIT).splitlines()
    named = {path for row in ROWS for cell in row[1:4] for path in re.findall(r"`(.+?)`", cell)}
    assert named - set(paths) == set()
    records = set(re.findall(r"docs/decisions/(\d{4})-", " ".join(paths)))
    assert {number for row in ROWS for number in re.findall(r"\d+", row[4])} - records == set()


def test_every_entry_is_in_the_security_policy_of_the_commit():
    policy = " ".join(re.sub(r"[\[\]]", "", git("show", f"{COMMIT}:SECURITY.md")).split())
    entries = [entry for row in ROWS for entry in re.findall(r'"(.+?)"', row[5])]
    assert [entry for entry in entries if entry not in policy] == []
