"""`audit verify` and `audit show`, with valid and invalid logs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run
from bftkit.host.config.chain_file import write_chain
from bftkit.node.audit.entry import Anchor
from tests.client.epoch_chain import chain_of
from tests.node.audit.audit_logs import lines_of


def write_log(directory: Path, lines: list[bytes], *, per_file: int = 3) -> Path:
    """Write a log as a node does, so many lines to a file."""
    directory.mkdir(parents=True, exist_ok=True)
    for begin in range(0, len(lines), per_file):
        (directory / f"{begin + 1:012d}.jsonl").write_bytes(b"".join(lines[begin : begin + per_file]))
    return directory


def verified(capsys, *arguments: object) -> tuple[int, dict]:
    code = run(["audit", "verify", *map(str, arguments), "--json"])
    return code, json.loads(capsys.readouterr().out)


def test_a_valid_log_is_found_from_any_of_its_directories(tmp_path, capsys):
    node = tmp_path / "net" / "n0"
    log = write_log(node / "data" / "audit", lines_of(7))
    for place in (log, node / "data", node, tmp_path / "net"):
        code, document = verified(capsys, place)
        (verdict,) = document["logs"]
        assert (code, document["ok"], verdict["entries"], verdict["node"]) == (FINE, True, 7, "n0")
    assert run(["audit", "verify", str(node)]) == FINE
    assert f"7 entries of n0 valid, last digest {verdict['digest']}" in capsys.readouterr().out
    assert verified(capsys, sorted(log.iterdir())[-1])[1]["logs"][0]["first"] == 7
    assert run(["audit", "verify", str(tmp_path)]) == USAGE


@pytest.mark.parametrize(
    ("damage", "file", "line", "problem"),
    [
        (lambda lines: [*lines[:3], lines[3].replace(b"done", b"gone"), *lines[4:]], 4, 1, "Invalid enum value"),
        (
            lambda lines: [*lines[:3], lines[3].replace(b"change 4", b"change 5"), *lines[4:]],
            4,
            1,
            "the entry was changed",
        ),
        (lambda lines: [*lines[:4], *lines[5:]], 4, 2, "entry 6 follows entry 4"),
        (lambda lines: [*lines[:4], lines[5], lines[4], *lines[6:]], 4, 2, "entry 6 follows entry 4"),
        (lambda lines: [*lines[:2], lines[2][:99], *lines[3:]], 1, 3, "the file is truncated"),
    ],
)
def test_the_first_invalid_line_is_reported(tmp_path, capsys, damage, file, line, problem):
    log = write_log(tmp_path / "log", damage(lines_of(7)))
    code, document = verified(capsys, log)
    (verdict,) = document["logs"]
    assert (code, document["ok"]) == (CHECK_FAILED, False)
    assert (verdict["file"], verdict["line"]) == (f"{file:012d}.jsonl", line)
    assert problem in verdict["problem"]
    assert run(["audit", "verify", str(log)]) == CHECK_FAILED
    assert f"invalid at {file:012d}.jsonl, line {line}: " in capsys.readouterr().out


def test_an_unfinished_last_line_is_valid_and_a_missing_noted_digest_is_not(tmp_path, capsys):
    lines = lines_of(4)
    noted = json.loads(lines[-1])["digest"]
    log = write_log(tmp_path / "log", lines, per_file=9)
    assert verified(capsys, log, "--noted", noted.upper())[0] == FINE
    write_log(log, [*lines[:3], lines[3][:50]], per_file=9)
    code, document = verified(capsys, log)
    assert (code, document["logs"][0]["unfinished_bytes"], document["logs"][0]["entries"]) == (FINE, 50, 3)
    code, document = verified(capsys, log, "--noted", noted)
    assert (code, document["missing"]) == (CHECK_FAILED, [noted])


def test_a_forged_log_contradicts_the_others(tmp_path, capsys):
    true = write_log(tmp_path / "true", lines_of(3))
    other = Anchor(0, "11" * 32, 3, "ee" * 32)
    invented = write_log(tmp_path / "invented", lines_of(3, anchor=other))
    assert verified(capsys, true)[0] == verified(capsys, invented)[0] == FINE
    code, document = verified(capsys, true, invented)
    assert code == CHECK_FAILED
    assert document["logs"][1]["problem"].endswith(f"the first according to {true}")


def test_a_log_must_agree_with_the_chain_of_epochs(tmp_path, capsys):
    genesis, links = chain_of("pbft", "hotstuff")
    chain, start = tmp_path / "chain.json", links[0].start
    write_chain(chain, genesis, links)
    first, second = genesis.digest().hex(), links[0].genesis().digest().hex()
    for number, (anchor, problem) in enumerate(
        [
            (Anchor(0, first, start.height, start.log_root.hex()), None),
            (Anchor(1, second, start.height + 5, "ee" * 32), None),
            (Anchor(1, first, start.height + 5, "ee" * 32), "epoch 1 started from"),
            (Anchor(0, first, start.height, "ee" * 32), "the log up to height"),
            (Anchor(0, first, start.height + 1, "ee" * 32), f"epoch 0 ended with height {start.height}"),
            (Anchor(1, second, start.height - 1, "ee" * 32), f"epoch 1 began after height {start.height}"),
        ]
    ):
        log = write_log(tmp_path / str(number), lines_of(1, anchor=anchor))
        code, document = verified(capsys, log, "--chain", chain)
        found = document["logs"][0]["problem"]
        assert (code, found) == (FINE, None) if problem is None else code == CHECK_FAILED and problem in found
    log = write_log(tmp_path / "negative", lines_of(1, anchor=Anchor(-7, first, 1, "ee" * 32)))
    assert verified(capsys, log, "--chain", chain)[0] == CHECK_FAILED
    write_chain(chain, genesis, [links[0], links[0]])
    assert run(["audit", "verify", str(log), "--chain", str(chain)]) == USAGE


def test_entries_are_shown_by_time_and_can_be_chosen(tmp_path, capsys):
    log = write_log(tmp_path / "log", lines_of(2))
    assert run(["audit", "show", str(log)]) == FINE
    first, rest, second, _ = capsys.readouterr().out.splitlines()
    assert first == "2026-01-31 12:00:01Z  n0  change.ordered   change 1  done  by operator"
    assert rest == " " * 22 + "abababababababab"
    assert "change 2" in second
    assert run(["audit", "show", str(log), "--action", "epoch.begun", "--json"]) == FINE
    assert json.loads(capsys.readouterr().out) == {"entries": [], "broken": 0}
    write_log(log, [lines_of(2)[0], b"nothing\n"])
    assert run(["audit", "show", str(log)]) == CHECK_FAILED
    assert "1 line is invalid" in capsys.readouterr().out
