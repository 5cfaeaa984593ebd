"""An answer with decided positions stays within what a frame holds."""

from bftkit.core.ids import canonical
from bftkit.replication.replica.messages import Commits, FetchCommits
from bftkit.replication.replica.sync import serving
from tests.replication.replica.sync.test_catch_up import decide, pair


def test_a_reply_with_commits_has_a_bounded_size(monkeypatch):
    net, ahead, _ = pair()
    net.start()
    decide(ahead, 6)
    entries = tuple(ahead.replica.commits)
    monkeypatch.setattr(serving, "MAX_COMMITS_BYTES", len(canonical(entries[:3])))
    ahead.sent.clear()
    ahead.hear(1, FetchCommits(0))
    (answer,) = [message for _, message in ahead.messages(Commits)]
    assert answer == Commits(entries[:3], 6)
    monkeypatch.setattr(serving, "MAX_COMMITS_BYTES", 1)
    ahead.sent.clear()
    ahead.hear(1, FetchCommits(0))
    assert [message.entries for _, message in ahead.messages(Commits)] == [entries[:1]]
