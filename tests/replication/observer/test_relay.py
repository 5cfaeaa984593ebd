"""Commands that clients give to a simulated observer."""

from unittest.mock import patch

import msgspec
from msgspec.structs import replace

from bftkit.app.execution.requests import Busy, OpenSession, SignedCommands, request_statement, sign_opening
from bftkit.core.ids import canonical
from bftkit.replication.replica.batching.mempool import Mempool
from bftkit.testing.checks.tagged_machine import tagged
from bftkit.testing.sim.authorities import make_holder
from bftkit.testing.sim.signing import SimulatedKey
from tests.replication.member.parts import Line
from tests.replication.observer.parts import run, started
from tests.replication.observer.simulated.faulty import make_faulty

KEY = Line().public_key
NONCE = bytes(16)


def opening(overlay) -> OpenSession:
    signatures, domain = overlay.world.signatures, overlay.world.nodes[0].executor.domain
    holder = make_holder(signatures, "north", "web")
    return sign_opening(domain, SimulatedKey(signatures, KEY), NONCE, holder.credentials(), holder.wall_ms())


def signed(overlay, request) -> bytes:
    statement = request_statement(overlay.world.nodes[0].executor.domain, request)
    return canonical(replace(request, signature=overlay.world.signatures.sign(KEY, statement)))


def call(overlay, observer, data: bytes, attempts: int = 1):
    """Return the first reply to a request, which is repeated each second."""
    line = Line()
    overlay.world.checkers.asks_for_session(NONCE)
    observer.machine.requests.connect(line)
    for _ in range(attempts):
        if not line.writes:
            observer.machine.requests.receive(line, [data])
            observer.turn()
            run(overlay, 1_000)
            line.writes = [effect.frames for effect in observer.replies if effect.connection is line]
    assert line.writes
    return line.replies[0]


def test_a_command_passes_a_chain_and_is_executed_once():
    overlay = started("pbft", clients=0)
    *_, last = [overlay.add(seed, discovers=False) for seed in ("n00", "o00", "o01")]
    run(overlay, 1_000)
    session = call(overlay, last, canonical(opening(overlay))).session
    command = SignedCommands(session, 1, 1, 0, msgspec.Raw(canonical([tagged(1, b"5")])), bytes(64))
    assert isinstance(call(overlay, last, canonical(command)), Busy)
    overlay.world.checkers.submitted(tagged(1, b"5"))
    first, again = (call(overlay, last, signed(overlay, command)) for _ in range(2))
    assert (first, last.executor.applied) == (again, 1)


def test_a_member_orders_nothing_that_an_observer_has_forged():
    overlay = started("raft", clients=0)
    observer = overlay.add("n00")
    run(overlay, 1_500)
    request = opening(overlay)
    unendorsed = replace(request, endorsement=replace(request.endorsement, signature=bytes(64)))
    observer.machine.requests.pass_on([canonical(replace(request, signature=bytes(64))), canonical(unendorsed)], ())
    run(overlay, 1_000)
    assert (overlay.world.nodes[0].member.requests.refusals.total(), overlay.blocks) == (2, {})


def test_a_member_counts_the_signatures_of_a_grant_in_its_batch():
    overlay = started("raft", clients=0)
    observer = overlay.add("n00")
    run(overlay, 1_500)
    with patch.object(Mempool, "admit", autospec=True, side_effect=Mempool.admit) as admit:
        call(overlay, observer, canonical(opening(overlay)))
    assert [each.args[-1].weight for each in admit.call_args_list] == [3]


def test_a_repeated_request_gets_around_observers_that_drop_it():
    overlay = started("pbft", clients=0)
    for index in range(4):
        make_faulty(overlay.add(f"n{index:02}", discovers=False), "drops requests")
    run(overlay, 500)
    observer = overlay.add("o00")
    run(overlay, 5_000)
    assert call(overlay, observer, canonical(opening(overlay)), attempts=6).nonce == NONCE
