"""A cluster of real processes in which members have signers."""

import os
import subprocess
import sys
from pathlib import Path

from bftkit.admin.signers import new_signer
from bftkit.admin.testnet import choose_ports
from tests.integration.process_cluster import ProcessCluster
from tests.outside.softhsm import Token, new_token

BFTKIT = (sys.executable, "-m", "bftkit")


def write_signer(directory: Path, node: Path, variant: str = "socket") -> None:
    """Move a node's key to a signer: behind a "socket", behind "tls", or behind a socket and in "softhsm"."""
    new_signer(directory, node, f"127.0.0.1:{choose_ports(0, 1)[0]}" if variant == "tls" else "unix:s")
    if variant == "softhsm":
        token = new_token(directory / "token")
        command = [*BFTKIT, "keys", "to-token", str(directory / "keys/consensus.key"), token.uri("member")]
        subprocess.run(command, env=os.environ | token.environment, check=True, capture_output=True)


class SignerCluster(ProcessCluster):
    """The signer of n0 is the process s0."""

    def add_signer(self, member: str, variant: str = "socket") -> None:
        self.names.append(member.replace("n", "s"))
        write_signer(self.directory / self.names[-1], self.directory / member, variant)

    def command(self, name: str) -> list[str]:
        return [*BFTKIT, "signer", "run", str(self.directory / name)] if name[0] == "s" else super().command(name)

    def environment(self, name: str) -> dict[str, str]:
        return Token(self.directory / name / "token").environment
