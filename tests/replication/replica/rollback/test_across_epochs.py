"""Progress marks while a member leaves, returns with a new log, or changes its key."""

from hypothesis import HealthCheck, example, given, settings, strategies as st
from msgspec.structs import replace

from bftkit.core.inputs import Received
from bftkit.core.membership import Member
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.wire.auth import SignatureVerifier, SigningKey
from bftkit.replication.replica.inputs import EngineLoaded, LinkUp
from bftkit.replication.replica.message_validation import validate_message
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.rollback.detector import MARKS_TIMER, RECORDS_PER_POSITION
from bftkit.replication.replica.rollback.incarnation import RUN_BYTES, ProgressMark, with_signed_mark
from tests.replication.replica.epochs.changes import (
    SPECS,
    Traveller,
    bare,
    change_of,
    governed,
    link_from,
    next_config,
    place,
)
from tests.replication.replica.parts import KEYS

_verify = SignatureVerifier().verify


class Pair:
    """The member n3 and its witness n0, which enters new epochs only in `catch_up`."""

    def __init__(self) -> None:
        self.genesis, self.runs = governed(), 0
        self.links: tuple[EpochTransition, ...] = ()
        self.key = KEYS[3]
        self.witness, self.member = (self.started(Traveller(place(own))) for own in (0, 3))
        self.marks: list[ProgressMark] = []
        """Every mark that n3 has sent."""
        self.exchange()

    def started(self, host):
        self.runs += 1
        host.start(self.runs.to_bytes(RUN_BYTES))
        for name, spec in SPECS.items():
            host.step(EngineLoaded(0, name, spec))
        return host

    def next_epoch(self, *, with_member=True):
        members = self.genesis.config.members[:3] + (Member("n3", self.key.public_key),) * with_member
        self.links += (link_from(self.genesis, change_of(self.genesis, next_config(self.genesis, members=members))),)
        self.genesis = self.links[-1].genesis()

    def enter(self, host):
        if host.epoch < len(self.links):
            host.replica.next_epoch.skip_to(self.links)
            host.step(LinkUp(0, 1))

    def tell(self, host, sender, **marks):
        status = validate_message(host.settings, _verify, sender, PeerStatus(0, 0, 0, **marks))
        host.step(Received(0, sender, status))

    def status_of(self, host, peer):
        host.step(LinkUp(0, peer))
        return [bare(each) for to, each in host.sent if to == peer and isinstance(bare(each), PeerStatus)][-1]

    def echo(self):
        return self.status_of(self.witness, 3).receiver_mark

    # -- the steps of a history -------------------------------------------------------------------

    def exchange(self):
        """Let n3 send its mark, and a Byzantine member echo all marks of n3."""
        self.member.replica.context.append_incarnations(barrier=True)
        self.marks.append(with_signed_mark(self.status_of(self.member, 0), self.genesis.config, self.key.sign).mark)
        self.tell(self.witness, 3, mark=self.marks[-1])
        self.tell(self.member, 0, receiver_mark=self.echo())
        for mark in self.marks:
            self.tell(self.member, 1, receiver_mark=mark)
        assert not self.member.replica.halted

    def swap(self):
        self.next_epoch()
        self.enter(self.member)

    def rotate(self):
        self.key = SigningKey(len(self.links).to_bytes(32))
        self.swap()

    def replace_disk_and_key(self):
        self.rotate()
        self.member = self.started(Traveller(place(3, self.genesis), links=self.links))

    def leave_and_return(self):
        self.next_epoch(with_member=False)
        self.next_epoch()
        self.member = self.started(Traveller(place(3, self.genesis), links=self.links))

    def catch_up(self):
        self.enter(self.witness)

    def delayed_mark(self):
        self.tell(self.witness, 3, mark=self.marks[-1])

    def wait(self):
        if MARKS_TIMER in self.witness.timers:
            self.witness.fire(MARKS_TIMER)

    def restart_witness(self):
        self.wait()
        before = self.echo()
        self.witness = self.started(Traveller(self.witness.first, records=self.witness.records))
        assert self.echo() == before, "a restart changes the witness's mark"


STEPS = (
    "exchange",
    "swap",
    "rotate",
    "replace_disk_and_key",
    "leave_and_return",
    "catch_up",
    "delayed_mark",
    "restart_witness",
)


def check_history(steps):
    """Check that no mark stops the intact n3, and that no earlier copy of its disk may vote."""
    pair, copies = Pair(), []
    for step in (*steps, "catch_up", "delayed_mark", "exchange", "restart_witness"):
        if step != "restart_witness":
            copies.append((pair.member, list(pair.member.records)))
        getattr(pair, step)()
    assert pair.echo() == pair.marks[-1], "the witness keeps an obsolete mark"
    for host, records in copies:
        restored = pair.started(Traveller(host.first, records=records, links=host.links))
        for peer in range(3):
            pair.tell(restored, peer, receiver_mark=pair.echo())
        assert restored.replica.incarnations.awaits_marks, "a restored disk may vote"
        if not restored.replica.halted:
            pair.enter(restored)
            pair.tell(restored, 0, receiver_mark=pair.echo())
        assert restored.replica.incarnations.lost_mark


@settings(max_examples=25, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.sampled_from(STEPS), max_size=6))
@example(["leave_and_return"])
@example(["rotate"])
@example(["replace_disk_and_key", "catch_up", "restart_witness"])
def test_marks_stop_restored_disks_and_no_others(steps):
    check_history(steps)


def test_endless_marks_do_not_grow_the_log_of_an_idle_witness():
    pair = Pair()
    for peer in (1, 2):
        pair.witness.hear(peer, PeerStatus(0, 0, 0, receiver_mark=pair.witness.replica.incarnations.mark(0)))
    for _ in range(2):
        before = len(pair.witness.records)
        for _ in range(RECORDS_PER_POSITION + 2):
            pair.exchange()
            pair.wait()
        assert len(pair.witness.records) - before == RECORDS_PER_POSITION
        pair.witness.commit()


def test_a_witness_keeps_the_mark_of_a_member_that_stays():
    pair = Pair()
    pair.swap()
    pair.catch_up()
    pair.restart_witness()
    assert pair.echo() == pair.marks[0]


def test_a_mark_that_was_verified_with_the_previous_key_is_not_stored():
    pair = Pair()
    pair.rotate()
    pair.catch_up()
    pair.witness.step(Received(0, 3, PeerStatus(0, 0, 0, mark=replace(pair.marks[0], number=2**50)), 0, 0))
    pair.exchange()
    assert pair.echo() == pair.marks[-1]
