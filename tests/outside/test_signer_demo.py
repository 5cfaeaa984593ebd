"""The demonstration, with the key of the first leader in SoftHSM2 behind a signer."""

import os
import subprocess
import time
from contextlib import ExitStack

import pytest

from bftkit.admin.testnet import write_testnet
from bftkit.bench import demo
from tests.integration.signer_cluster import BFTKIT, write_signer
from tests.node.signing.parts import short_dir
from tests.outside.softhsm import Token

pytestmark = [pytest.mark.processes, pytest.mark.timeout(280)]


def test_a_cluster_with_a_member_on_softhsm_passes_the_checks_of_the_demo(monkeypatch):
    def write_with_signer(net, cluster):
        write_testnet(net, cluster)
        write_signer(directory, net / "n0", "softhsm")
        assert (directory / "keys/consensus.key").read_text().startswith("pkcs11:")
        signer = subprocess.Popen(
            [*BFTKIT, "signer", "run", directory], env=os.environ | Token(directory / "token").environment
        )
        opened.enter_context(signer)
        opened.callback(signer.kill)
        while signer.poll() is None and not (directory / "s").exists():
            time.sleep(0.05)

    seen = []
    monkeypatch.setattr("bftkit.admin.processes.cluster.write_testnet", write_with_signer)
    monkeypatch.setattr(demo, "process_age_s", float)
    with short_dir() as directory, ExitStack() as opened:
        plan = demo.DemoPlan(seconds=8, outstanding=64)
        result = demo.run_demo(plan, print, lambda at, statuses, rate: seen.extend(statuses))
    assert (result.verdict, result.missing, result.agreeing) == ("ok", [], 4)
    assert (result.equivocation.member, result.equivocation.holders) == ("n3", ["n0", "n1", "n2"])
    own = [status for status in seen if status.get("signer")]
    assert any(status["signer"] == "ready" and status["applied"] for status in own)
    assert not any(status["signer_refusals"] for status in own)
