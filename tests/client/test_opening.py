"""A client opens its sessions with its current grant, whatever its clock shows."""

from bftkit.app.execution.requests import decode_request
from bftkit.client.opening import SessionHolder
from bftkit.client.replies import decode_reply
from bftkit.client.session import ClientSession, NotAccepted, RunExecuted
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from tests.app.execution.test_grants import NOW, Group


class Rig:
    def __init__(self, wall_ms=NOW):
        self.group = group = Group()
        self.credentials = group.holder()
        holder, quorum = SessionHolder(lambda: self.credentials, lambda: wall_ms), Quorum.of(FaultModel.BYZANTINE, 4)
        self.session = ClientSession(group.client, group.domain, bytes(16), quorum, holder=holder)
        self.first = self.session.on_connected(0, 0)

    def deliver(self, reply, *replicas):
        data = canonical(reply)
        return [send for each in replicas for send in self.session.on_reply(each, decode_reply(data), data, 0)]

    def round_trips(self, sends):
        if not sends:
            return 0
        (reply,) = self.group.run(decode_request(sends[0].data))
        return 1 + self.round_trips(self.deliver(reply, 0, 1))


def test_only_a_wrong_clock_costs_a_second_round_trip():
    for rig, expected in ((Rig(), 1), (Rig(wall_ms=5), 2)):
        assert (rig.round_trips(rig.first), rig.session.is_open) == (expected, True)


def test_neither_one_replica_nor_an_old_refusal_makes_a_client_sign_again():
    rig = Rig(wall_ms=5)
    (stale,) = rig.group.run(decode_request(rig.first[0].data))
    assert not rig.deliver(stale, 3, 3)
    assert rig.deliver(stale, 0)
    assert not rig.deliver(stale, 0, 1, 2)


def test_a_refused_grant_fails_the_waiting_commands_until_it_is_renewed():
    rig = Rig()
    rig.round_trips(rig.first)
    rig.group.run(rig.group.revocation(rig.credentials[0]))
    run, _ = rig.session.submit_one(b"1")
    rig.round_trips(rig.session.flush(0))
    assert isinstance(run.outcome, NotAccepted) and "revoked" in run.outcome.reason.text
    rig.credentials = rig.group.holder(issuer="second")
    run, _ = rig.session.submit_one(b"1")
    rig.round_trips(rig.session.on_tick(60_000))
    assert isinstance(run.outcome, RunExecuted)
