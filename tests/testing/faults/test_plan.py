"""Planning what goes wrong."""

from random import Random

from bftkit.testing.faults.plan import chosen_faults, draw_faults
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices

STORM = Profile(crashes=3, crashes_at_output=2, crashes_in_disk=2, power_cuts=1, partitions=2, cuts=2, sync_errors=1)


def test_the_plan_holds_every_fault_in_order_of_time():
    faults = draw_faults(STORM, 4, Random("1"))
    assert len(faults) == 13
    assert [fault.at_us for fault in faults] == sorted(fault.at_us for fault in faults)
    assert all(0 < fault.at_us < STORM.duration_ms * 1_000 for fault in faults)
    assert faults == draw_faults(STORM, 4, Random("1"))
    for fault in faults:
        assert sorted(fault.members) == [0, 1, 2, 3]
        assert 1 <= fault.share < 4


def test_leaving_faults_out_leaves_the_others_as_they_are():
    plan, recording = draw_faults(STORM, 4, Random("1")), Choices(1, record=True)
    assert chosen_faults(plan, recording.crash) == plan
    decisions = {name: answer for name, answer in recording.recorded.items() if name[2] not in (1, 3)}
    fewer = chosen_faults(plan, Choices(1, decisions=decisions).crash)
    assert fewer == tuple(fault for number, fault in enumerate(plan) if number not in (1, 3))
