"""Tokens of SoftHSM2 in a directory of their own."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import pytest

from bftkit.plain_file import create_private_file

PIN = "secret-pin-4711"
_MODULES = (Path(prefix, "softhsm/libsofthsm2.so") for prefix in ("/usr/lib", "/usr/lib64", "/usr/local/lib"))
MODULE = next(filter(Path.exists, _MODULES), None)


class Token(NamedTuple):
    directory: Path

    @property
    def environment(self) -> dict[str, str]:
        """What a process needs to find the token."""
        return {"SOFTHSM2_CONF": str(self.directory / "softhsm2.conf")}

    def uri(self, label: str) -> str:
        return (
            f"pkcs11:token=bftkit;object={label}?module-path={MODULE}&pin-source={quote(str(self.directory / 'pin'))}"
        )


def new_token(directory: Path) -> Token:
    """Make an empty token, and a file with its PIN."""
    if MODULE is None or shutil.which("softhsm2-util") is None:
        pytest.fail("this test needs SoftHSM2: apt-get install softhsm2")
    token = Token(directory.resolve())
    (directory / "tokens").mkdir(parents=True)
    (directory / "softhsm2.conf").write_text(
        f"directories.tokendir = {token.directory / 'tokens'}\nlog.level = ERROR\n"
    )
    create_private_file(directory / "pin", f"{PIN}\n".encode())
    command = ["softhsm2-util", "--init-token", "--free", "--label", "bftkit", "--pin", PIN, "--so-pin", "officer"]
    subprocess.run(command, env=os.environ | token.environment, check=True, capture_output=True)
    return token
