"""A program that refuses a release while the checkout is not ready for it, and says what to do."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.version import Version


def release_tags(root: Path) -> list[str]:
    """Return the release tags in the history of HEAD, oldest first. An unpacked sdist has none."""
    if not (root / ".git").exists():
        return []
    tags = subprocess.check_output(["git", "tag", "--merged", "HEAD", "--list", "v[0-9]*"], cwd=root, text=True)
    return sorted(tags.split(), key=Version)


def obstacles(root: Path) -> Iterator[str]:
    version = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    if Version(version).is_devrelease:
        yield f"pyproject.toml: {version} is a development version"
    sections = re.findall(r"^## (.+)$", (root / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    if sections[:1] != [version]:
        yield f"CHANGELOG.md: the first section must be called {version}"
    published = [section for section in sections[1:] if not section.endswith("(not published)")]
    for previous in published[:1]:
        if f"v{previous}" not in release_tags(root):
            yield f"the tag v{previous} is missing; run `git fetch --tags`"
    status = subprocess.run(["git", "status", "--porcelain"], cwd=root, stdout=subprocess.PIPE, check=True)
    if status.stdout:
        yield "the checkout has changes that are not committed"


if __name__ == "__main__":
    sys.exit("\n".join(obstacles(Path.cwd())) or None)
