"""Byzantine members attack a client's retries with generated sequences of refusals and reconnections."""

from functools import partial
from itertools import cycle, islice, product

import pytest

from bftkit.app.execution.requests import OVERLOADED, Busy, Reason, RefusalCode
from bftkit.client.ordered_reads import OrderedReads
from bftkit.client.session import NotAccepted, RunRefused
from bftkit.core.quorum import FaultModel, Quorum
from tests.client.client_world import opened, outcome_of, reply_to
from tests.replication.replica.parts import CLIENT, DOMAIN

REQUESTS = ("command", "read")
FAULTY, CORRECT = {0, 1}, {2, 3, 4, 5, 6}
STEPS, STEP_MS = 30, 200


class Victim:
    """A client of seven members that has sent one request to a Byzantine member."""

    def __init__(self, request):
        self.now = 1_000
        if request == "command":
            session = opened(members=7).session
            session.submit_one(b"x")
            session.flush(self.now)
            busy = Busy(session.id, 1, OVERLOADED, 2 * STEP_MS)
            self.sender, self._on_busy = session, partial(session.on_reply, reply=busy, payload=b"")
        else:
            reads = OrderedReads(CLIENT, DOMAIN, Quorum.of(FaultModel.BYZANTINE, 7))
            reads.replicas.reachable |= FAULTY | CORRECT
            reads.start(bytes(16), b"x", lambda: None, self.now)
            busy = Busy((0, 0), 0, OVERLOADED, 2 * STEP_MS, bytes(16))
            self.sender, self._on_busy = reads, partial(reads.on_busy, busy=busy)

    def refuse(self, replica):
        return self._on_busy(replica, now=self.now)

    def reconnect(self, replica):
        return self.sender.on_disconnected(replica, self.now) + self.sender.on_connected(replica, self.now)

    def overload(self):
        """Let all members but the first refuse the request, while the first collects copies to refuse later."""
        self.sender.on_disconnected(0, self.now)
        for replica in range(1, 7):
            self.refuse(replica)
        for _ in range(STEPS):
            self.reconnect(0)


@pytest.mark.parametrize("was_overloaded", [False, True])
@pytest.mark.parametrize("kind", REQUESTS)
def test_no_loop_of_faulty_moves_keeps_a_request_from_the_correct_members(kind, was_overloaded):
    for moves in product(product((Victim.refuse, Victim.reconnect), sorted(FAULTY)), repeat=2):
        victim, reached = Victim(kind), set()
        if was_overloaded:
            victim.overload()
        for move, replica in islice(cycle(moves), STEPS):
            victim.now += STEP_MS
            for send in move(victim, replica) + victim.sender.on_tick(victim.now):
                reached.update(send.replicas)
        assert reached & CORRECT, moves


@pytest.mark.parametrize("fault_model", FaultModel)
def test_no_refusals_deny_a_command_that_a_correct_member_has_accepted(fault_model):
    extra_refusals = (0, 3) if fault_model is FaultModel.BYZANTINE else (0,)
    for code, extra, count in product(RefusalCode, extra_refusals, (1, 2)):
        world, reason = opened(fault_model=fault_model), Reason(code, "no")
        refusal = reason, 100 * reason.is_temporary
        ((run, _, _),) = world.session.submit([b"x"] * count)
        world.flush()
        (_, accepted), world.to_replicas = world.to_replicas[0], []  # the contact is ordering the run
        for _ in range(extra):
            reply_to(world, 1, Busy(world.session.id, 1, *refusal))
        world.busy = dict.fromkeys(world.busy, refusal)
        world.send(world.session.on_disconnected(0, world.now))
        world.connect(0)
        for _ in range(2):
            world.settle()
            world.tick(10_000)
        world.busy[0] = None
        world.replica_takes(0, accepted)
        world.execute(0)
        is_denied = isinstance(outcome_of(run, 0)[0], RunRefused | NotAccepted)
        assert not (is_denied and world.diaries[0].entries), (code, extra, count)
