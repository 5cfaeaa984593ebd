"""The page for a cluster that commits nothing: its commands work, and it lists what `explain` can say."""

import re

import pytest

from bftkit.client.status.causes import FINDERS, Survey, diagnose
from bftkit.client.status.node_status import Freeze, Silence, SilentNode
from bftkit.errors import Activity, ActivityCode
from bftkit.node.health.stalls import command_stall, disk_stall, loop_stall
from tests.cli.node_statuses import replica, silent
from tests.client.status.test_causes import FROZEN, NAMES, four, linked, n3_is_refused, with_states
from tests.docs.pages import text_of

WORDS = re.findall(r"\*\*`(.+?)`\*\*", text_of("docs/operate/nothing-commits.md"))
CLUSTERS = [
    four(),
    four(n2=silent("n2"), n3=silent("n3")),
    four(n3=silent("n3")),
    four(n3=SilentNode("n3", "no connection within 3000 ms", Silence.NOT_DIALLED)),
    linked("01 02 03"),
    linked("01 02 12"),
    [replica(name, silent_peers=tuple(other for other in NAMES if other != name)) for name in NAMES],
    n3_is_refused(),
    four(n1=replica("n1", awaits_confirmation=True, waiting_for="confirmations")),
    four(n1=replica("n1", signer="silent", signer_problem="its signer is gone")),
    four(n1=replica("n1", disk_full=True)),
    [replica(name, disk_full=True) for name in NAMES],
    four(n1=SilentNode("n1", disk_stall(4), Silence.STALLED)),
    four(n1=SilentNode("n1", loop_stall(4), Silence.STALLED)),
    four(n1=SilentNode("n1", command_stall(4, 0, 9), Silence.STALLED, (4, 0))),
    [SilentNode(name, command_stall(6, 2, 9), Silence.STALLED, (6, 2)) for name in NAMES],
    four(n2=FROZEN),
    [replica(name, time_ahead_ms=60_000) for name in NAMES],
    four(n3=replica("n3", activity=Activity(ActivityCode.FETCHING_SNAPSHOT, "it is fetching a snapshot"))),
    four(n2=replica("n2", frozen=Freeze(forgot=True))),
    with_states("a", "b", "c", "d"),
    [replica(name, waiting_for="prepares") for name in NAMES],
    four(n0=replica("n0", view=3, waiting_for="a view")),
]


@pytest.mark.processes
@pytest.mark.page("docs/operate/nothing-commits.md")
@pytest.mark.slow
def test_the_page_brings_back_a_cluster_that_has_lost_its_quorum(page):
    page.shell("bftkit testnet new net && bftkit up net --detach && bftkit down net/n2 && bftkit down net/n3")
    page.run()


def test_the_page_has_the_words_of_every_cause_and_no_others():
    assert [find for find in FINDERS if not any(any(find(Survey(each))) for each in CLUSTERS)] == []
    diagnoses = [diagnose(each) for each in CLUSTERS]
    texts = [text for each in diagnoses for text in [cause.text for cause in each.causes] or [each.summary]]
    assert [text for text in texts if not any(words in text for words in WORDS)] == []
    assert [words for words in WORDS if not any(words in each.summary for each in diagnoses)] == []
