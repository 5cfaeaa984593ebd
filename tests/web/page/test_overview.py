"""What the page makes of successive surveys."""

import msgspec
import pytest

from bftkit.client.status.node_status import Freeze, Silence, SilentNode
from bftkit.core.quorum import FaultModel
from bftkit.errors import Activity, ActivityCode
from bftkit.web.page.overview import MARKS_KEPT, MAX_TEXT_LENGTH, POINTS_KEPT, TimelineRecorder
from tests.cli.node_statuses import replica, silent
from tests.client.status.test_evidence import signed, verified

NAMES = ("n0", "n1", "n2", "n3")


def survey(down=(), names=NAMES, odd=None, **fields):
    """Return members that agree on `fields`, except for those that are down, and for what is `odd` about the last."""
    up = [name for name in names if name not in down]
    own = {name: fields | {"peers": tuple(other for other in up if other != name)} for name in up}
    if odd:
        own[names[-1]] |= odd
    return [replica(name, **own[name]) if name in up else silent(name) for name in names]


def after(*surveys, killed=()):
    chronicle = TimelineRecorder()
    return [chronicle.add(float(time), each, killed) for time, each in enumerate(surveys)][-1]


def marks(*surveys, killed=()):
    return [(mark.time, mark.title) for mark in after(*surveys, killed=killed).marks]


@pytest.mark.parametrize(
    ("statuses", "headline"),
    [
        (survey(), "Healthy: tolerates one more failure"),
        (survey(names=tuple("abcde"), fault_model=FaultModel.CRASH), "Healthy: tolerates 2 more failures"),
        (survey(["n1"]), "Degraded: tolerates no more failures"),
        (survey(odd={"disk_full": True}), "Degraded: tolerates no more failures"),
        (survey(["n1", "n2"]), "No quorum: nothing can be committed"),
        (survey(NAMES), "No quorum: nothing can be committed"),
    ],
)
def test_health_is_said_in_words(statuses, headline):
    assert after(statuses).headline == headline


def test_members_have_roles_and_one_that_is_down_falls_behind():
    overview = after(survey(applied=5), survey(["n1"], applied=9, odd={"applied": 7}))
    rows = [(each.role, each.height, each.lag) for each in overview.members]
    assert rows == [("leader", 9, 0), ("down", 5, 4), ("follower", 9, 0), ("follower", 7, 2)]


@pytest.mark.parametrize(
    ("status", "role"),
    [
        (replica("n3", activity=Activity(ActivityCode.CATCHING_UP, "")), "joining"),
        (replica("n3", frozen=Freeze()), "frozen"),
        (SilentNode("n3", "", Silence.STALLED), "stalled"),
        (SilentNode("n3", "", Silence.NO_ANSWER), "busy"),
    ],
)
def test_a_member_with_a_problem_is_not_marked_as_down(status, role):
    overview = after(survey(), [*survey()[:3], status])
    assert (overview.members[3].role, overview.marks) == (role, [])


def test_a_death_a_view_change_a_return_and_an_engine_change_are_marked_once_each():
    changing, led = survey(["n0"], view=1), {"view": 1, "leader": "n1"}
    swapped = survey(epoch=1, engine="raft", view=2, leader="n2")
    story = survey(), changing, survey(["n0"], **led), survey(**led), survey(**led), swapped, swapped
    assert marks(*story, killed={"n0"}) == [
        (0, "Leader n0 killed"),
        (2, "n1 leads"),
        (3, "n0 is back"),
        (5, "Engine raft"),
    ]


def test_a_lost_quorum_is_marked_and_the_engine_stays_known():
    assert after(survey(), survey(NAMES)).engine == "pbft"
    titles = [title for _, title in marks(survey(["n3"]), survey(["n2", "n3"]), survey(["n3"]))]
    assert titles == ["n2 down", "Quorum lost", "n2 is back", "Quorum regained"]


def test_where_leaders_rotate_only_the_first_of_some_failed_views_is_marked():
    rounds = (2, 0), (12, 10), (22, 21), (32, 30), (43, 40), (54, 50)
    story = [survey(view=view, position=position, view_for_each_position=True) for view, position in rounds]
    assert marks(*story) == [(4, "View failed")]


def figures(commands, batches, ms):
    return {"counters": {"commands": commands}, "decided_batches": batches, "deciding_ms": ms}


def test_throughput_and_latency_are_those_of_each_period_also_across_a_restart():
    story = [survey(**figures(*each)) for each in ((100, 2, 900), (400, 5, 960), (400, 5, 960))]
    story.append(survey(**figures(450, 6, 970), odd=figures(0, 0, 0)))
    points = [(each.throughput_tx_s, each.latency_ms) for each in after(*story).timeline]
    assert points == [(300, 20), (0, None), (50, 10)]


@pytest.mark.parametrize("huge", [10**9, 10**400])
def test_one_faulty_member_sets_no_figure_and_no_mark(huge):
    false = {"applied": huge, "view": huge, "epoch": huge, "engine": "other", "leader": "n3", **figures(huge, 1, huge)}
    overview = after(survey(**figures(0, 0, 0)), survey(applied=5, **figures(10, 1, 7), odd=false))
    assert (overview.height, overview.engine, overview.epoch, overview.marks) == (5, "pbft", 0, [])
    assert msgspec.structs.astuple(overview.timeline[0]) == (1, 10, 7)
    assert [each.role for each in overview.members] == ["leader", "follower", "follower", "follower"]


@pytest.mark.full
def test_the_past_and_the_words_of_members_are_bounded():
    overview = after(
        *[survey(odd={"stall": "x" * 9999}), survey(["n1"])] * POINTS_KEPT, survey(odd={"stall": "x" * 9999})
    )
    assert (len(overview.timeline), len(overview.marks), len(overview.detail)) == (
        POINTS_KEPT,
        MARKS_KEPT,
        MAX_TEXT_LENGTH,
    )


def test_an_equivocation_gets_one_mark_even_if_its_holders_miss_a_poll():
    recorder, found = TimelineRecorder(), verified(n0=[signed(3)])
    overview = [recorder.add(time, survey(), (), each) for time, each in enumerate(([], found, [], found))][-1]
    assert [(mark.time, mark.title) for mark in overview.marks] == [(1, "n3 equivocated")]
    assert overview.equivocations == found


@pytest.mark.parametrize(
    ("down", "health", "headline"),
    [
        ([], "degraded", "Degraded: n3 is Byzantine"),
        (["n1"], "degraded", "Degraded: n3 is Byzantine"),
        (["n1", "n2"], "no_quorum", "No quorum: nothing can be committed"),
    ],
)
def test_a_cluster_with_a_proven_byzantine_member_is_not_healthy(down, health, headline):
    overview = TimelineRecorder().add(0, survey(down), (), verified(n0=[signed(3)]))
    assert (overview.health, overview.headline) == (health, headline)
