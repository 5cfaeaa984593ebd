"""Whether a cluster can decide, and which cause is named first."""

import pytest

from bftkit.client.status.causes import diagnose, not_joined, refused_connections, tolerance_in
from bftkit.client.status.node_status import Freeze, MissingLink, Silence, SilentNode
from bftkit.core.quorum import FaultModel
from bftkit.errors import Activity, ActivityCode
from bftkit.node.health.stalls import command_stall, disk_stall
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.tolerance import Tolerance
from bftkit.testing.engines.group import EngineGroup
from tests.cli.node_statuses import replica, silent

NAMES = ("n0", "n1", "n2", "n3")
DIFFER = "the members have different states at height 5"
SETTING = "limits.checkpoint_interval: n0 has 128, n3 has 256"


def four(**changed):
    """Return four members that are fine, except for those that are given."""
    return [changed.get(name) or replica(name) for name in NAMES]


def with_states(*roots):
    return [replica(name, state_root=root, different_states=DIFFER) for name, root in zip(NAMES, roots, strict=True)]


def n3_is_refused():
    refusal = {"n3": MissingLink(SETTING, refused=True)}
    others = [replica(name, peers=tuple({*NAMES[:3]} - {name}), unconnected=refusal) for name in NAMES[:3]]
    return [*others, replica("n3", peers=(), unconnected={"n0": MissingLink("an older reason", refused=False)})]


def linked(links, fault_model=FaultModel.BYZANTINE, **fields):
    """Return four members with only these connections: "01" is the one between n0 and n1."""
    pairs = [{f"n{end}" for end in link} for link in links.split()]
    return [
        replica(name, fault_model=fault_model, peers=tuple(one for one in NAMES if {name, one} in pairs), **fields)
        for name in NAMES
    ]


FROZEN = replica("n2", peers=(), waiting_for="an operator", frozen=Freeze(height=4))


@pytest.mark.parametrize(
    ("statuses", "summary"),
    [
        (four(), "nothing is pending: all are at height 5."),
        (
            four(n2=replica("n2", height=3), n3=silent("n3")),
            "n3 does not answer (connection refused); nothing is pending: heights 3 to 5.",
        ),
        (four(n0=replica("n0", waiting_for="prepares")), "n0 waits, in view 0, for prepares."),
        (
            four(n0=replica("n0", view=3, waiting_for="a view")),
            "the replicas are in different views, 0 and 3: n0 waits",
        ),
        (four(n2=FROZEN), "n2's state machine is not deterministic: see check-app"),
        (four(n2=replica("n2", frozen=Freeze(forgot=True))), "n2's disk was rolled back"),
        (four(n1=replica("n1", disk_full=True)), "n1's disk is full; nothing is pending"),
        (four(n1=replica("n1", stall=disk_stall(4))), "n1 is stalled (its disk hangs: a sync"),
        (
            four(n1=SilentNode("n1", disk_stall(4), Silence.STALLED)),
            f"n1 is stalled ({disk_stall(4)}); nothing is pending",
        ),
        (
            four(n1=SilentNode("n1", command_stall(4, 0, 9), Silence.STALLED, (4, 0)), n0=replica("n0", applied=5)),
            "n1 is stalled (command 4/0",
        ),
        (four(n1=SilentNode("n1", command_stall(99, 0, 9), Silence.STALLED, (99, 0))), "n1 is stalled (command 99/0"),
        (four(n1=SilentNode("n1", command_stall(4, 0, 9))), "n1 does not answer"),
        (four(n0=replica("n0", silent_peers=("n2", "n3"))), "n0 does not hear n2 and n3"),
        (n3_is_refused(), f"n3 is refused (n0 to n3: {SETTING}); nothing is pending"),
        (four(n0=replica("n0", quorum=4)), "nothing is pending"),
        (linked("01 02 03", FaultModel.CRASH), "n1, n2 and n3 are cut off (there is no connection to n2 and n3)"),
    ],
)
def test_a_cluster_that_can_decide(statuses, summary):
    diagnosis = diagnose(statuses)
    assert diagnosis.can_decide
    assert diagnosis.summary.startswith(summary)


@pytest.mark.parametrize(
    ("statuses", "summary"),
    [
        (
            four(n2=silent("n2"), n3=silent("n3")),
            "no quorum is reachable: n2 and n3 do not answer (connection refused); 2 of 4 replicas are left, and 3 are",
        ),
        ([silent("n0"), silent("n1")], "no quorum is reachable: n0 and n1 do not answer"),
        (four(n0=silent("n0"), n1=silent("n1"), n2=FROZEN), "no quorum is reachable"),
        (four(n0=silent("n0"), n2=FROZEN), "n2's state machine is not deterministic: see check-app"),
        (with_states("a", "b", "c", "d"), f"the state machine is not deterministic: see check-app ({DIFFER})"),
        (
            [SilentNode(name, command_stall(6, 2, 9), Silence.STALLED, (6, 2)) for name in NAMES],
            "no member gets past command 6/2 (it has not",
        ),
        (
            [replica(name, stall=command_stall(6, 2, 9), stalled_command=(6, 2)) for name in NAMES],
            "no member gets past command 6/2",
        ),
        (with_states("a", "a", "b", "b"), "the state machine is not deterministic"),
        (with_states("a", "b", "a", "c"), "n1's and n3's state machine is not deterministic"),
        ([replica(name, disk_full=name < "n2") for name in NAMES], "the disks of n0 and n1 are full; 2 of 4"),
        ([*n3_is_refused()[:2], silent("n2"), n3_is_refused()[3]], "n3 is refused (n0 to n3: limits."),
        (
            [replica(name, peers=(peer,)) for name, peer in zip(NAMES, ("n1", "n0", "n3", "n2"), strict=True)],
            "n0, n1, n2 and n3 are cut off",
        ),
    ],
)
def test_a_cluster_that_cannot_decide_names_the_cause_first(statuses, summary):
    diagnosis = diagnose(statuses)
    assert not diagnosis.can_decide
    assert diagnosis.summary.startswith(summary)


@pytest.mark.full
@pytest.mark.parametrize(
    "links", ["01 02 03", "20 21 23", "01 12 23", "01 12 23 30", "01 12 23 13", "01 13 03", "01 23"]
)
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
def test_the_verdict_on_a_partition_is_what_the_engine_does(engine, links):
    spec = load_engine(engine)
    group = EngineGroup(spec, 4).start()
    pairs = [set(map(int, link)) for link in links.split()]
    group.deliverable = lambda sender, receiver, _: sender == receiver or {sender, receiver} in pairs
    group.submit("a")
    group.run(60_000)
    decides = any(entry.refs for instance in group.instances for entry in instance.log)
    statuses = linked(links, spec.fault_model, view_for_each_position=spec.view_for_each_position)
    assert diagnose(statuses).can_decide == decides


def test_members_that_have_not_joined():
    assert not_joined(n3_is_refused()) == {"n3": f"n0 to n3: {SETTING}"}
    assert refused_connections(n3_is_refused()) == [f"{name} to n3: {SETTING}" for name in NAMES[:3]]
    assert not_joined(four(n2=FROZEN)) == {"n2": "it is frozen, and waits for an operator"}
    alone = [replica("n0", peers=()), silent("n1"), silent("n2"), silent("n3")]
    assert list(not_joined(alone)) == ["n1", "n2", "n3"], "n0 misses no member that runs"


def test_new_members_that_wait_for_a_refused_one_cannot_decide():
    waits = {"quorum": 2, "awaits_confirmation": True, "waiting_for": "confirmations", "waiting_on": ("n2",)}
    refusal = {"n2": MissingLink(SETTING, refused=True)}
    two = [replica(name, peers=(peer,), unconnected=refusal, **waits) for name, peer in (("n0", "n1"), ("n1", "n0"))]
    statuses = [*two, replica("n2", peers=(), quorum=2, awaits_confirmation=True)]
    diagnosis = diagnose(statuses)
    assert not diagnosis.can_decide
    first_words = [cause.text.partition(" (")[0] for cause in diagnosis.causes]
    assert first_words == [
        "n2 is refused",
        "n0 and n1 do not vote yet",
    ]
    assert list(not_joined(statuses)) == ["n2"]
    assert list(not_joined([*two, replica("n2", quorum=2)])) == ["n0", "n1"], "they will have confirmations soon"


def test_members_that_only_the_client_cannot_dial_still_count():
    hidden = {name: SilentNode(name, "no connection within 3000 ms", Silence.NOT_DIALLED) for name in ("n2", "n3")}
    diagnosis = diagnose(four(**hidden))
    assert diagnosis.can_decide
    assert diagnosis.summary.startswith("n2 is connected to members, but not reachable for this client")
    assert not_joined(four(**hidden)) == {}
    unheard = {name: replica(name, silent_peers=("n2", "n3")) for name in ("n0", "n1")}
    assert diagnose(four(**hidden, **unheard)).summary.startswith("no quorum is reachable")


def test_a_member_that_catches_up_is_not_healthy():
    behind = replica("n3", activity=Activity(ActivityCode.FETCHING_SNAPSHOT, "it fetches a snapshot"))
    diagnosis = diagnose([*(replica(f"n{each}") for each in range(3)), behind])
    assert (diagnosis.can_decide, diagnosis.tolerates) == (True, 0)
    assert diagnosis.summary.startswith("n3 is behind")


@pytest.mark.parametrize(
    "lie", [Tolerance(1, 1, 1, anchor_epoch=1), Tolerance(9, 5, 5), Tolerance(1, 1, 0, ("n1",), 9)]
)
def test_one_member_cannot_improve_the_reported_tolerance(lie):
    true = Tolerance(1, 1, 0, ("n3",), 30_000, 1)
    assert tolerance_in([replica(f"n{each}", tolerance=true if each else lie) for each in range(4)]) == true


def test_one_member_can_neither_fake_nor_hide_an_agreed_time_that_is_ahead():
    def diagnosis(*seconds):
        return diagnose([replica(name, time_ahead_ms=1_000 * each) for name, each in zip(NAMES, seconds, strict=True)])

    assert not diagnosis(900, 1, 1, 1).causes
    for lie in (0, 900):
        assert diagnosis(lie, 60, 60, 60).summary.startswith("the agreed time is 60 s ahead")
        assert diagnosis(lie, 60, 60, 60).can_decide
