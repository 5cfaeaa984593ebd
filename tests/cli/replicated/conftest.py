"""The command line, without the environment of the shell that runs the tests."""

from functools import partial

import pytest

from tests.cli.replicated.parts import bftkit


@pytest.fixture
def cli(capsys, monkeypatch):
    for name in ("BFTKIT_HOME", "BFTKIT_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    return partial(bftkit, capsys)
