"""A command imports only what it needs, because imports are most of a short run."""

import subprocess
import sys

import pytest

from tests.ops.networks import CLASS, running

pytestmark = pytest.mark.processes

PROGRAM = "import sys\nfrom bftkit.cli.main import run\nassert run(sys.argv[1:]) == 0\nprint(*sys.modules)"
OF_A_NODE = {"bftkit.chain.protocol.machine", "bftkit.chain.validator", "cryptography", "prometheus_client", "uvicorn"}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    with running(tmp_path_factory.mktemp("net"), *CLASS, validators=1) as network:
        assert not network.wait_until_ready()
        yield network.homes[0]


@pytest.mark.parametrize(
    ("line", "needless"),
    [
        ("--help", {"anyio", "bftkit.chain.config.settings"}),
        ("status {}", {"anyio", "rich_click"}),
        ("blocks {}", {"asyncio", "rich_click"}),
        ("call --home {} add 1", {"asyncio", "rich_click"}),
    ],
)
def test_a_command_loads_no_node(home, line, needless):
    words = [each.format(home.path) for each in line.split()]
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, *words], encoding="utf-8")
    assert not set(output.splitlines()[-1].split()) & (OF_A_NODE | needless)
