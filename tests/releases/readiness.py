"""A program that refuses a release while the checkout is not ready for it, and says what to do."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.version import Version


def obstacles(root: Path) -> Iterator[str]:
    version = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    if Version(version).is_devrelease:
        yield f"pyproject.toml: {version} is a development version"
    sections = re.findall(r"^## (.+)$", (root / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    if sections[:1] != [version]:
        yield f"CHANGELOG.md: the first section must be called {version}"
    status = subprocess.run(["git", "status", "--porcelain"], cwd=root, stdout=subprocess.PIPE, check=True)
    if status.stdout:
        yield "the checkout has changes that are not committed"


if __name__ == "__main__":
    sys.exit("\n".join(obstacles(Path.cwd())) or None)
