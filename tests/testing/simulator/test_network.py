"""The simulated network: sessions, loss, order, cuts."""

from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.environment import Environment
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.network import Network

SECOND = 1_000_000


class Watched:
    """Three members that only listen."""

    def __init__(self, seed: int = 1, byzantine: tuple[int, ...] = (), **profile) -> None:
        self.journal = Journal()
        self.context = Environment(Choices(seed), Profile(**profile), self.journal)
        self.events, self.hits = self.context.events, self.context.hits
        self.heard: list[tuple[int, int, object]] = []
        self.network = Network(
            self.context,
            3,
            lambda sender, receiver, message: self.heard.append((sender, receiver, message)),
            byzantine,
            is_bulk=lambda message: message == "a block",
        )
        for member in range(3):
            self.network.start(member)
        self.run()

    def run(self, duration: int = 2 * SECOND) -> None:
        self.events.run(self.events.now_us + duration)

    def send(self, count: int = 1, sender: int = 0, receiver: int = 1) -> list:
        self.heard.clear()
        for number in range(count):
            self.network.send(sender, receiver, number)
        self.run()
        return [message for _, _, message in self.heard]


def test_running_members_connect_and_exchange_messages():
    watched = Watched()
    assert all(watched.send(1, one, other) == [0] for one in range(3) for other in range(3) if one != other)
    assert watched.send(3) == [0, 1, 2]


def test_an_ordered_link_keeps_its_order_and_another_does_not():
    assert Watched(link_us=(10, 100_000)).send(200) == list(range(200))
    shuffled = Watched(link_us=(10, 100_000), in_order=False).send(200)
    assert shuffled != list(range(200))
    assert sorted(shuffled) == list(range(200))


def test_loss_and_duplication_follow_their_rates():
    kept = Watched(loss=0.3).send(1_000)
    assert 600 < len(kept) < 800
    doubled = Watched(duplication=0.3).send(1_000)
    assert 1_200 < len(doubled) < 1_400
    assert set(doubled) == set(range(1_000))


def test_a_cut_is_one_way_and_ends_the_session_when_detected():
    watched = Watched()
    watched.network.cut(0, 1)
    watched.network.send(0, 1, "lost")
    watched.network.send(1, 0, "heard")
    watched.run()
    assert [message for _, _, message in watched.heard] == ["heard"]
    assert watched.send(1, 1, 0) == [], "the session has ended"
    assert watched.send() == []
    watched.network.heal(0, 1)
    watched.run()
    assert watched.send() == [0]


def test_a_cut_that_heals_before_detection_keeps_the_session():
    watched = Watched(link_us=(1_900_000, 0))
    watched.network.send(0, 1, "in transit")
    watched.network.cut(0, 1)
    watched.network.heal(0, 1)
    watched.run()
    assert watched.heard == [(0, 1, "in transit")]
    assert watched.send() == [0]


def test_messages_in_transit_are_lost_with_their_session():
    watched = Watched(link_us=(500_000, 0))
    watched.network.send(0, 1, "before")
    watched.network.crash(1)
    watched.network.start(1)
    watched.run()
    assert watched.heard == []
    assert watched.send() == [0]


def test_calming_down_ends_every_cut():
    watched = Watched(loss=1.0)
    watched.network.cut(0, 1)
    watched.network.cut(1, 0)
    watched.run()
    watched.context.heal()
    watched.network.end_faults()
    watched.run()
    assert watched.send(5) == [0, 1, 2, 3, 4]


def test_a_clogged_link_loses_nothing_and_releases_in_order():
    watched = Watched()
    watched.network.clog(0, 1)
    assert watched.send(5) == []
    assert watched.hits["clogs"] == 5
    watched.network.release(0, 1)
    watched.run()
    assert [message for _, _, message in watched.heard] == [0, 1, 2, 3, 4]


def test_clogs_add_up():
    watched = Watched()
    watched.network.clog(0, 1)
    watched.network.clog(0, 1)
    watched.network.release(0, 1)
    assert watched.send(1) == []
    watched.network.release(0, 1)
    watched.run()
    assert len(watched.heard) == 1


def test_old_messages_are_replayed_even_after_a_crash():
    watched = Watched(replay=0.5)
    watched.send(20)
    watched.network.crash(1)
    watched.network.start(1)
    watched.run()
    again = watched.send(1) + [message for _ in range(20) for message in watched.send(1)]
    assert watched.hits["replay"] > 5
    assert set(again) - {0}, "something of the earlier session"


def test_an_old_message_is_replayed_over_its_own_link():
    watched = Watched(replay=1.0)
    watched.send(3, 0, 1)
    watched.heard.clear()
    watched.network.send(1, 2, "new")
    watched.run()
    (again,) = [each for each in watched.heard if each[1] == 1]
    assert again in [(0, 1, number) for number in range(3)]
    watched.heard.clear()
    watched.network.crash(0)
    for _ in range(20):
        watched.network.send(1, 2, "newer")
    watched.run()
    assert not [each for each in watched.heard if each[0] == 0], "the sender is down"


def test_any_old_message_may_be_replayed():
    watched = Watched(replay=0.5)
    watched.send(3_000, 0, 1)
    watched.heard.clear()
    for _ in range(6_000):
        watched.network.send(1, 2, "new")
    watched.run()
    again = [message for sender, _, message in watched.heard if sender == 0 and isinstance(message, int)]
    assert len(set(again)) > 1_000
    assert min(again) < 50
    assert max(again) > 2_950


def test_a_byzantine_member_resends_messages_of_others_as_its_own():
    watched = Watched(byzantine=(2,), replay=1.0)
    watched.send(50, 0, 1)
    watched.run()
    assert {message for sender, _, message in watched.heard if sender == 2}
    assert watched.hits["replay by a Byzantine node"]
    assert watched.hits["replay"]


def test_bulk_is_lost_where_everything_else_passes():
    watched = Watched()
    body = "a block"
    watched.network.shed(0, 1, 1)
    watched.network.send(0, 1, body)
    watched.network.send(0, 1, "a vote")
    watched.network.send(1, 0, body)
    watched.run()
    assert [message for _, _, message in watched.heard if message != body] == ["a vote"]
    assert [(sender, receiver) for sender, receiver, message in watched.heard if message == body] == [(1, 0)]
    assert watched.hits["lost_bulk"] == 1
    watched.network.shed(0, 1, -1)
    watched.network.send(0, 1, body)
    watched.run()
    assert (0, 1, body) in watched.heard


def test_a_slow_link_takes_its_time_for_each_message():
    watched = Watched(link_us=(0, 0))
    watched.network.pace(0, 1, 500_000)
    assert watched.hits["throttles"] == 0
    assert 3 <= len(watched.send(10)) <= 5, "two seconds at half a second each"
    assert watched.hits["throttles"] == 10
    watched.network.pace(0, 1, 0)
    watched.run(10 * SECOND)
    assert len(watched.send(10)) == 10


def test_a_reset_loses_messages_in_transit_and_reconnects():
    watched = Watched(link_us=(500_000, 0))
    watched.network.send(0, 1, "lost")
    watched.network.reset(0, 1)
    watched.run()
    assert watched.heard == []
    assert watched.send() == [0]


def test_calming_down_delivers_messages_in_transit_and_held_ones():
    watched = Watched(link_us=(10 * SECOND, 0))
    watched.network.clog(1, 2)
    watched.heard.clear()
    watched.network.send(1, 2, "clogged")
    watched.run(11 * SECOND)
    watched.network.send(0, 1, "pending")
    watched.context.heal()
    watched.network.end_faults()
    watched.run(sum(Profile().link_us))
    assert sorted(message for _, _, message in watched.heard) == ["clogged", "pending"]


def test_calming_down_keeps_the_order_of_messages_in_transit():
    """A slow link has much under way, which neither takes its time any longer nor falls behind what is sent later."""
    watched = Watched(link_us=(0, 0))
    watched.heard.clear()
    watched.network.pace(0, 1, 500_000)
    for number in range(50):
        watched.network.send(0, 1, number)
    watched.run(SECOND)
    watched.context.heal()
    watched.network.end_faults()
    for number in range(50, 100):
        watched.network.send(0, 1, number)
    watched.run(2 * sum(Profile().link_us))
    assert [message for _, _, message in watched.heard] == list(range(100))


def test_the_journal_records_received_and_lost_messages():
    watched = Watched()
    watched.network.send(0, 1, "one")
    watched.run()
    watched.network.cut(0, 1)
    watched.network.send(0, 1, "two")
    kinds = [(entry.kind, entry.who, entry.to) for entry in watched.journal.entries]
    assert kinds == [("message", 0, 1), ("lost", 0, 1)]
    arrived = watched.journal.entries[0]
    assert arrived.sent_us is not None
    assert arrived.sent_us < arrived.at_us
