"""Another version of bftkit, installed beside the working tree."""

import json
import os
import site
import subprocess
import venv
from pathlib import Path


class Installation:
    """An environment with bftkit, whose command runs in a directory."""

    def __init__(self, prefix: Path, directory: Path) -> None:
        self.prefix, self.directory = prefix, directory

    def __call__(self, line: str, *, code: int = 0) -> str:
        """Run a command; return all that it has printed, as one line."""
        done = self._run(line, code)
        return " ".join((done.stdout + done.stderr).split())

    def json(self, line: str) -> dict:
        return json.loads(self._run(f"{line} --json", 0).stdout)

    def _run(self, line: str, code: int) -> subprocess.CompletedProcess[str]:
        command = [self.prefix / "bin" / "bftkit", *line.split()]
        hidden = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "BFTKIT_CLUSTER")
        environment = {name: value for name, value in os.environ.items() if name not in hidden}
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == code, f"{command}\n{done.stdout}\n{done.stderr}"
        return done


def install(wheel: Path, prefix: Path) -> None:
    """Make an environment with the wheel and this environment's other packages, without asking an index."""
    venv.create(prefix, symlinks=True)
    (packages,) = prefix.glob("lib/*/site-packages")
    for entry in Path(site.getsitepackages()[0]).iterdir():
        if "bftkit" not in entry.name and entry.name != "__pycache__":
            (packages / entry.name).symlink_to(entry)
    options = ("--quiet", "--no-index", "--no-deps", "--no-compile")
    subprocess.run([prefix / "bin" / "python", "-I", "-m", "pip", "install", *options, wheel], check=True)
