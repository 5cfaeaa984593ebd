"""Shrinking of failing schedules."""

import pytest

from bftkit.errors import ConfigurationError
from bftkit.testing.campaign.shrink import RecordedCase, record_case, shrink_case
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.run import run_schedule
from bftkit.testing.violation import rule_of
from tests.testing.forgetful import FORGETFUL


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 5, 9])
def test_a_recorded_case_replays_event_by_event_also_from_its_file(tmp_path, seed):
    case, outcome = record_case(seed, engine="pbft")
    assert outcome.trace_hash == run_schedule(seed, engine="pbft").trace_hash, "recording changes nothing"
    case.write(tmp_path / "case.json")
    journal = Journal()
    again = RecordedCase.read(tmp_path / "case.json").run(journal)
    assert again.trace_hash == outcome.trace_hash
    assert journal.entries


def test_a_file_that_holds_no_case_is_refused(tmp_path):
    (tmp_path / "case.json").write_text("{}")
    with pytest.raises(ConfigurationError, match="cannot load a recorded case"):
        RecordedCase.read(tmp_path / "case.json")
    with pytest.raises(ConfigurationError, match=r"cannot read .*none.json"):
        RecordedCase.read(tmp_path / "none.json")


def test_a_case_that_breaks_nothing_is_refused():
    case, _ = record_case(1, engine="raft", validators=1, profile="calm")
    with pytest.raises(ConfigurationError, match="does not reproduce"):
        shrink_case(case)


STORM = Profile(crashes=6, power_cuts=2, loss=0.1, link_us=(200, 20_000), duration_ms=2_000)


@pytest.fixture(scope="module")
def red() -> RecordedCase:
    """Return a case in which the engine's defect shows."""
    case, outcome = record_case(6, engine=FORGETFUL, validators=4, profile=STORM)
    assert not outcome.ok
    return case


def test_a_failing_schedule_becomes_a_handful_of_decisions_and_validators(red):
    assert (red.engine, red.spec) == ("mine", FORGETFUL)
    shrunk = shrink_case(red, max_runs=40)
    assert shrunk.runs <= 40
    assert shrunk.case.validators < 4
    assert len(shrunk.case.decisions) < shrunk.decisions_before / 10
    assert shrunk.case.profile.loss == 0
    assert rule_of(shrunk.case.violation) == rule_of(red.violation)
    assert shrunk.case.run().violations[0] == shrunk.case.violation


def test_a_file_says_that_its_program_must_bring_the_engine(red, tmp_path):
    path = tmp_path / "case.json"
    red.write(path)
    with pytest.raises(ConfigurationError, match=r"a custom engine.*RecordedCase.read.*engine=\.\.\."):
        RecordedCase.read(path)
    whole = RecordedCase.read(path, engine=FORGETFUL)
    assert whole == red
    assert whole.run().violations[0] == red.violation
