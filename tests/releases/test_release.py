"""What stops a release, and the section of CONTRIBUTING.md on how to make one."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.house.sources import ROOT, text_files
from tests.releases.readiness import obstacles


def commit(directory: Path) -> None:
    settings = ("-c", "user.name=Test", "-c", "user.email=test@bftkit.test", "-c", "commit.gpgsign=false")
    for words in (["init"], ["add", "--all"], ["commit", "--message=Prepare a release"]):
        subprocess.run(["git", *settings, *words], cwd=directory, capture_output=True, check=True)


def test_every_obstacle_is_named(tmp_path):
    def prepare(version: str, section: str) -> None:
        (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{version}"')
        (tmp_path / "CHANGELOG.md").write_text(f"## {section}\n## 0.1.0\n")

    prepare("0.3.0.dev0", "Unreleased")
    commit(tmp_path)
    (tmp_path / "forgotten").touch()
    expected = ("development version", "first section", "not committed")
    for words, obstacle in zip(expected, obstacles(tmp_path), strict=True):
        assert words in obstacle

    prepare("0.3.0", "0.3.0")
    commit(tmp_path)
    assert not list(obstacles(tmp_path))


@pytest.mark.slow
@pytest.mark.page("CONTRIBUTING.md")
def test_a_release_is_made_as_the_page_says(page):
    """It needs uv and a package index, like nox."""
    for path in text_files():
        copy = page.directory / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    page.shell("unset VIRTUAL_ENV UV_PROJECT_ENVIRONMENT && export UV_PYTHON_DOWNLOADS=never")
    page.shell(f"export UV_PYTHON={shlex.quote(sys.executable)}")  # it need not be on PATH
    page.replacements = {"0.6.0": "99.0.0"}
    page.run(before="nox")
    (page.directory / "CHANGELOG.md").write_text("## 99.0.0\n")
    assert "not committed" in page.shell("git init --quiet && uv run nox -s release  # exits with 1")
    commit(page.directory)
    page.run()
    assert page.shell("git status --porcelain") == ""
    assert page.shell("git tag").split() == ["v99.0.0"]
