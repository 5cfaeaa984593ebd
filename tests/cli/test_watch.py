"""`bftkit watch` without a cluster."""

from __future__ import annotations

import json

from bftkit.cli.main import UNREACHABLE, USAGE, run


def test_a_cluster_that_does_not_run_is_unreachable(tmp_path, capsys):
    assert run(["testnet", "new", str(tmp_path / "net"), "--base-port", "0"]) == 0
    capsys.readouterr()
    arguments = ["watch", "get", "a", "--cluster", str(tmp_path / "net"), "--seconds", "0.1", "--json"]
    assert run(arguments) == UNREACHABLE
    assert json.loads(capsys.readouterr().out)


def test_a_json_document_needs_an_end(tmp_path, capsys):
    assert run(["watch", "get", "a", "--cluster", str(tmp_path), "--json"]) == USAGE
    assert "--seconds or --events" in capsys.readouterr().err
