"""Transactions in a simulated chain."""

from functools import partial
from hashlib import sha256

import pytest

from bftkit.chain import Admission
from bftkit.chain.formats.messages import CODEC, Acknowledgement, Status, Transactions
from bftkit.chain.protocol.events import Connected, Received, Tick
from bftkit.chain.protocol.mempool.check import Verdict
from bftkit.chain.protocol.mempool.gossip import REPEAT_TIMEOUTS
from bftkit.chain.protocol.mempool.inboxes import MAX_OTHER_BATCHES
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.checks import INVALID
from bftkit.testing.simulator.ledger import OMITTED
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.worlds import EXACT


def started(powers=(1, 1, 1, 1, 0, 0), engine="pbft", **rules) -> ChainWorld:
    world = ChainWorld(powers, engine, EXACT, **rules)
    world.use_mempools(1 << 18)
    world.start()
    world.run(1_000)
    return world


def height_of(world: ChainWorld, node: int, transaction: bytes) -> int:
    outcome = world.nodes[node].outcomes.get(sha256(transaction).digest())
    return outcome.height if outcome else 0


def test_a_transaction_of_a_full_node_behind_another_is_proposed():
    world = started()
    world.drops = lambda sender, receiver, _: 5 in (sender, receiver) and 4 not in (sender, receiver)
    world.submit(b"far", 5)
    world.expect("its block", lambda: height_of(world, 5, b"far") == 1, within_ms=2_000)


def test_a_relay_sends_to_the_peer_that_its_transport_prefers_although_strangers_are_older():
    world = started()
    machine, seed = world.nodes[5].machine, b"s" * 32
    others = [number.to_bytes(32) for number in range(300)]
    for _ in range(6):
        now, wall_ms = machine.context.clock.now + machine.context.settings.tick_ms, machine.context.clock.wall_ms
        for key in (*others, seed):
            machine.step(Received(key, CODEC.encode(Status(0))), now, wall_ms)
        machine.step(Connected((seed, *others)), now, wall_ms)
        machine.step(Tick(), now, wall_ms)
    assert seed in machine.mempool.gossip.receivers


@pytest.mark.parametrize("lost", [Transactions, Acknowledgement])
def test_a_lost_message_is_repeated(lost):
    world = started()
    world.drops = lambda sender, receiver, message: isinstance(message, lost) and world.now_ms < 2_500
    for transaction in (b"one", b"two"):
        world.submit(transaction, 4)
        world.run(100)
    world.expect("both", lambda: all(height_of(world, 4, each) for each in (b"one", b"two")), within_ms=4_000)


def test_a_long_outage_does_not_delay_a_short_batch_afterwards():
    world = started()
    world.drops = lambda sender, receiver, message: isinstance(message, Transactions) and world.now_ms < 11_000
    world.submit(b"one", 4)
    world.expect("its block", lambda: height_of(world, 4, b"one") > 0, within_ms=12_000)


def test_a_transaction_outlives_the_pools_of_all_validators():
    world = started((1, 1, 0))
    world.nodes[1].crash()
    world.nodes[0].ledger.propose = lambda context: None  # type: ignore[method-assign]
    world.submit(b"kept", 2)
    world.run(100)
    world.nodes[0].crash()
    del world.nodes[0].ledger.propose
    world.drops = lambda sender, receiver, _: (sender, receiver) == (2, 1)
    world.start()
    world.expect("its block", lambda: height_of(world, 2, b"kept") > 0, within_ms=1_000 * REPEAT_TIMEOUTS + 2_000)


def test_what_exceeds_a_peers_share_is_sent_again_soon():
    world, transactions = started(block_interval_ms=200), [b"%d" % number for number in range(150)]
    for transaction in transactions:
        world.submit(transaction, 4)
    world.expect("all", lambda: all(height_of(world, 4, each) for each in transactions), within_ms=4_000)


@pytest.mark.parametrize(
    ("term_ms", "is_censored", "receivers"), [(60_000, False, [0]), (60_000, True, [0, 1, 3]), (0, False, [0, 1])]
)
def test_only_the_leader_and_its_successor_get_a_transaction_unless_it_is_late(term_ms, is_censored, receivers):
    world, copies = started(term_ms=term_ms), []
    if is_censored:
        world.nodes[0].ledger.propose = lambda context: None  # type: ignore[method-assign]
    world.drops = lambda sender, receiver, message: bool(
        isinstance(message, Transactions) and copies.append((sender, receiver))
    )
    world.submit(b"one", 2)
    world.run(200 if is_censored else 2_000)
    assert sorted(copies) == [(2, receiver) for receiver in receivers]


def test_a_caller_that_waits_for_each_block_does_not_wait_for_the_pace_of_the_batches():
    world, waits = ChainWorld((1, 1, 1, 1), "pbft", Profile(link_us=(1_000, 0), sync_us=(0, 0), apply_us=(0, 0))), []
    world.use_mempools()
    world.start()
    world.run(500)
    for transaction in (b"one", b"two", b"three"):
        began = world.now_ms
        world.submit(transaction, 2)
        world.expect("its block", lambda: height_of(world, 2, transaction) > 0)
        waits.append(world.now_ms - began)
    assert max(waits) <= waits[0] + 1 < 20


@pytest.mark.parametrize("prefix", [b"valid", INVALID])
@pytest.mark.parametrize("flooder", [3, 5], ids=["validator", "full node"])
def test_a_well_paying_transaction_overtakes_a_flood(flooder, prefix):
    world, numbers = started(block_interval_ms=50, max_payload_bytes=200), iter(range(1 << 30))
    world.corrupt(flooder)
    world.set_busy(is_busy=True)

    def flood_until(condition) -> None:
        while not condition():
            junk = Transactions(0, tuple(b"%b %d \0" % (prefix, next(numbers)) for _ in range(100)))
            for node in world.correct:
                node.submit(Received(world.keys[flooder], CODEC.encode(junk)))
            world.run(20)
            assert world.now_ms < 5_000

    flood_until(lambda: world.checks.height >= 5)
    height = world.checks.height
    world.submit(b"rich \xff", 4)
    flood_until(lambda: height_of(world, 4, b"rich \xff"))
    assert height_of(world, 4, b"rich \xff") <= height + 3


def test_new_keys_cannot_lengthen_a_stateful_check_or_starve_each_other():
    intake = started((1,)).nodes[0].machine.intake
    for peer in range(64):
        transactions = tuple(b"%d.%d" % (peer, number) for number in range(20))
        intake.inboxes.on_batch(peer.to_bytes(32), Transactions(1, transactions), has_power=False)
    for entry in intake.take(10_000):
        intake.inboxes.on_checked([entry], [Verdict(entry.source, "")])
    sources = []
    while call := intake.next_call():
        assert len(call.values) <= 32
        sources += call.values
        intake.on_admissions(["refused"] * len(call.values))
    assert (len(sources), len(set(sources[:64]))) == (64 * 20, 64)


def test_batches_that_wait_for_the_stateful_check_lock_no_peer_out():
    intake = started((1,)).nodes[0].machine.intake

    def send(peer: int) -> bool:
        transactions = (b"%d" % peer, b"shared", *(b"%d.%d" % (peer, number) for number in range(5)))
        intake.inboxes.on_batch(peer.to_bytes(32), Transactions(1, transactions), has_power=False)
        for entry in intake.take(10_000):
            intake.inboxes.on_checked([entry], [Verdict(entry.data, "")])
        return not intake.inboxes.has_room(peer.to_bytes(32))

    assert [send(peer) for peer in range(MAX_OTHER_BATCHES + 1)] == [True] * MAX_OTHER_BATCHES + [False]
    intake.on_admissions(["refused"] * len(intake.next_call().values))
    assert send(999)
    checked = []
    while call := intake.next_call():
        checked += call.values
        intake.on_admissions(["refused"] * len(call.values))
    assert (checked.count(b"shared"), b"999" in checked, b"0.0" in checked, intake.inboxes.pending) == (
        1,
        True,
        False,
        {},
    )


def test_a_node_that_has_forgotten_a_final_transaction_does_not_keep_it():
    world = started()
    world.submit(b"once", 0)
    world.expect("its block", lambda: height_of(world, 0, b"once") > 0)
    world.run(1_000)
    digest = sha256(b"once").digest()
    world.nodes[4].machine.intake.outcomes.forget(digest)  # as after a restart
    world.submit(b"once", 4)
    world.run(100)
    assert world.nodes[4].outcomes[digest].reason == "it has been applied"
    assert not world.nodes[4].machine.intake.pool.entries


def busy_with_a_byzantine_validator() -> ChainWorld:
    """Return a chain whose leader is never silent, so that no other validator reminds it of a transaction."""
    world = started((1, 1, 1, 1, 0), block_interval_ms=100, term_ms=60_000)
    world.corrupt(3)
    world.set_busy(is_busy=True)
    return world


def plant(world: ChainWorld, node: int, *transactions: bytes) -> None:
    """Let the Byzantine validator send a batch."""
    world.nodes[node].submit(Received(world.keys[3], CODEC.encode(Transactions(0, transactions))))


@pytest.mark.parametrize("submitter", [1, 4], ids=["validator", "full node"])
def test_a_validator_that_sends_a_transaction_first_does_not_keep_it_from_the_leader(submitter):
    world = busy_with_a_byzantine_validator()
    world.drops = lambda sender, receiver, _: 4 in (sender, receiver) and 1 not in (sender, receiver)
    plant(world, 1, b"victim")
    world.run(50)
    world.submit(b"victim", submitter)
    world.expect("its block", lambda: height_of(world, submitter, b"victim") > 0, within_ms=3_000)


@pytest.mark.parametrize("submitter", [1, 4], ids=["validator", "full node"])
def test_a_validator_that_is_ahead_of_each_copy_of_a_transaction_cannot_evict_it(submitter):
    world, numbers, receivers = busy_with_a_byzantine_validator(), iter(range(1 << 30)), []
    for node in world.nodes:
        node.ledger.admit = lambda values: [Admission(priority=each[-1]) for each in values]

    def evict(node: int) -> None:
        plant(world, node, *((OMITTED + b"%d" % next(numbers)).ljust(15_860, b"\xff") for _ in range(2)))

    def intercept(sender: int, receiver: int, message) -> bool:
        if not (isinstance(message, Transactions) and b"victim" in message.transactions) or receiver == submitter:
            return False
        receivers.append(receiver)
        world.environment.events.after(1_000, partial(evict, receiver))
        plant(world, receiver, b"victim")
        return False

    world.drops = intercept
    world.submit(b"victim", submitter)
    world.expect("its block", lambda: height_of(world, submitter, b"victim") > 0, within_ms=1_000)
    assert 0 in receivers


def test_repetitions_on_a_slow_link_leave_every_other_batch_to_new_transactions():
    world, batches = started((1, 0), max_payload_bytes=40), []
    world.drops = lambda sender, receiver, message: isinstance(message, Transactions) and not batches.append(message)
    for period in range(6):
        for number in range(3):  # one of these is always due for a repetition
            world.submit(bytes([3 * period + number, period + 1]), 1)
            world.run_coarsely(500, 250)
        if period == 2:
            world.submit(b"victim\0", 1)
        world.nodes[1].submit(Received(world.keys[0], CODEC.encode(Acknowledgement(batches[-1].number))))
    assert any(b"victim\0" in each.transactions for each in batches)
