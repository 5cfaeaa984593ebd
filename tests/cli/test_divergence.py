"""The text output of `divergence compare`."""

from __future__ import annotations

import pytest

from bftkit.cli.divergence import KEYS_SHOWN, _lines
from bftkit.cli.main import USAGE, run
from bftkit.core.checkpoint import Checkpoint
from bftkit.node.safety.divergence_bundle import DivergenceReport, Roots
from bftkit.node.safety.reexecution import KeyDifference, StateComparison

AT = Roots.of(Checkpoint(9, 8, b"l" * 32, b"s" * 32, b"c" * 32))
REPORT = DivergenceReport(
    node="n3",
    cluster="c",
    engine="pbft",
    epoch=0,
    time="",
    application="colours:Store",
    own=AT,
    certified=AT,
    agreed=AT,
    checkpoints=(),
)


def said(found: StateComparison) -> list[str]:
    first, *rest = _lines(REPORT, found, "colours:Store")
    assert first.startswith("n3 froze at height 8: its state is 737373737373")
    return rest


def test_the_first_difference_stands_first_and_of_many_only_some():
    keys = [KeyDifference(5, 5, b"sky"), KeyDifference(3, 7, b"\xff"), *[KeyDifference(8, 8, b"sea")] * KEYS_SHOWN]
    lines = said(StateComparison(outcome="certified", first_height=3, last_height=5, keys=tuple(keys)))
    assert lines[1] == "first difference: between heights 3 and 5, key sky"
    assert lines[2] == "  also differs: between heights 3 and 7, key \\xff"
    assert lines[-1] == "  and 2 more keys"
    assert len(lines) == KEYS_SHOWN + 2


@pytest.mark.parametrize(("outcome", "words"), [("frozen", "the error is repeatable"), ("other", "a third state here")])
def test_a_machine_with_another_result_gets_an_explanation(outcome, words):
    assert words in " ".join(said(StateComparison(outcome=outcome, first_height=1, last_height=8)))


def test_other_directories_are_rejected_as_bundles(tmp_path, capsys):
    assert run(["divergence", "compare", str(tmp_path / "nothing")]) == USAGE
    assert run(["divergence", "compare", str(tmp_path)]) == USAGE
    assert "incomplete divergence bundle" in capsys.readouterr().err
