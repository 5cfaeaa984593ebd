"""The path of messages and transactions into one validator, turn by turn."""

from collections import Counter
from hashlib import sha256

from msgspec.structs import replace

from bftkit.chain.formats.messages import CODEC, MAX_TRANSACTIONS, Acknowledgement, Certified, Status, Transactions
from bftkit.chain.protocol import events
from bftkit.chain.protocol.ingress import JOB_ITEMS, MAX_QUEUED, MAX_QUEUED_WITHOUT_POWER, Ingress
from bftkit.chain.protocol.mempool.inboxes import MAX_OTHER_BATCHES
from bftkit.chain.protocol.mempool.pool import Admission
from bftkit.chain.protocol.settings import MempoolRules
from bftkit.chain.protocol.tasks import run_task
from bftkit.core.routing.pipeline import WorkerPipeline
from bftkit.testing.simulator.ledger import check, split
from bftkit.testing.simulator.signing import SignatureRegistry
from tests.chain.lone import WALL, Lone

STRANGER = 4


class Rig(Lone):
    """A validator behind its channels. The test runs the jobs of its workers."""

    def __init__(self, workers: int = 0, split=split, *, max_bytes=16 << 20, evicts=True, **rules) -> None:
        self.checked: list[bytes] = []
        self.admitted: list[bytes] = []
        self.remembered: list[tuple] = []
        self.jobs: list[events.Work] = []
        super().__init__(mempool=MempoolRules(self.check, split, max_bytes, 4_096, evicts=evicts), **rules)
        self.ledger.admit = self.admit  # type: ignore[method-assign]
        self.ingress = Ingress(self.machine, workers, lambda *claim: self.remembered.append(claim))

    def check(self, transaction: bytes) -> bytes:
        self.checked.append(transaction)
        return check(transaction)

    def admit(self, transactions):
        self.admitted += transactions
        return [Admission() for _ in transactions]

    def message(self, peer: int, message) -> events.Received:
        return events.Received(self.keys[peer], CODEC.encode(message))

    def turn(self, *inputs) -> None:
        produced = self.ingress.turn(inputs, self.now, WALL + self.now)
        self.jobs += [each for each in produced if isinstance(each, events.Work)]
        self.perform_outputs(produced)

    def settle(self, *inputs) -> None:
        self.turn(*inputs)
        while self.ingress.has_work:
            self.turn()

    def work(self, job: events.Work, count: int | None = None, seconds: float = 1.0) -> None:
        context = self.machine.context
        results = [
            run_task(context.settings.find_engine, context.settings.verify, self.check, job.scope, task)
            for task in job.tasks[:count]
        ]
        self.jobs.remove(job)
        self.settle(events.Worked(job.shard, results, [seconds] * len(results)))

    def outcome(self, transaction: bytes) -> events.Outcome:
        digest = sha256(transaction).digest()
        return [each for each in self.outputs if isinstance(each, events.Outcome) and each.hash == digest][-1]


def batch(count: int, prefix: bytes = b"") -> Transactions:
    return Transactions(7, tuple(prefix + b"%d" % number for number in range(count)))


def test_checked_transactions_are_admitted_at_once_although_a_vote_shares_their_turn():
    rig = Rig(workers=1)
    rig.settle(rig.message(1, batch(20)))
    [job] = rig.jobs
    rig.turn(events.Worked(job.shard, []), rig.message(1, rig.vote(1, rig.block())))
    assert len(rig.admitted) == 20


def test_a_few_short_messages_of_validators_skip_the_channels_unless_others_wait_there(monkeypatch):
    rig, routed = Rig(), []
    submit = WorkerPipeline.submit
    monkeypatch.setattr(WorkerPipeline, "submit", lambda *arguments: routed.append(1) or submit(*arguments))
    rig.turn(rig.message(1, Status(0, position=1)), rig.message(2, Status(0)))
    assert (routed, rig.machine.peers.get(rig.keys[1]).status.position) == ([], 1)
    rig.turn(*(rig.message(1, Status(0, position=2)) for _ in range(2 * JOB_ITEMS)))
    rig.settle(rig.message(1, Status(0, position=3)))
    assert (len(routed), rig.machine.peers.get(rig.keys[1]).status.position) == (2 * JOB_ITEMS + 1, 3)


def test_an_empty_pool_admits_before_the_next_propose_so_that_endless_blocks_cannot_keep_it_empty():
    rig = Rig()
    rig.machine.intake.on_committed(1)
    assert rig.machine.intake.is_stale


def test_a_vote_overtakes_a_flood_of_transactions():
    rig = Rig()
    rig.turn(*[rig.message(STRANGER, batch(MAX_TRANSACTIONS))] * 50, rig.message(1, rig.vote(1, rig.block())))
    assert rig.keys[1] in rig.machine.votes.next.first
    assert len(rig.checked) < JOB_ITEMS
    assert (rig.machine.context.outputs.dropped_messages, rig.ingress.is_full) == (49, False)
    assert "sends faster than this node can take" in rig.reports[0]


def test_a_peer_may_send_its_next_batch_only_when_the_last_is_done():
    rig = Rig()
    rig.turn(rig.message(1, batch(200)))
    rig.turn(rig.message(1, batch(1, b"early")))
    assert not rig.sent(Acknowledgement)
    rig.settle()
    assert (rig.sent(Acknowledgement), rig.admitted) == ([Acknowledgement(7)], list(batch(200).transactions))


def test_a_flood_delays_another_source_by_one_turn_at_most():
    rig = Rig()
    rig.turn(rig.message(1, batch(MAX_TRANSACTIONS)))
    rig.turn(rig.message(STRANGER, batch(1, b"other")))
    rig.turn()
    assert b"other0" in rig.admitted


def test_the_batches_of_strangers_are_bounded_and_leave_room_for_validators():
    rig = Rig()
    data = CODEC.encode(batch(MAX_TRANSACTIONS))
    rig.turn(*(events.Received(number.to_bytes(32), data) for number in range(200)), rig.message(1, batch(99, b"v")))
    assert len(rig.machine.intake.inboxes.by_source) == MAX_OTHER_BATCHES + 1
    assert (
        rig.machine.context.outputs.dropped_messages == 200 - MAX_OTHER_BATCHES
        and "dropped a message" in rig.reports[-1]
    )


def test_a_full_channel_slows_validators_down_and_drops_for_strangers():
    rig = Rig()
    rig.turn(*[rig.message(STRANGER, Status(0))] * 100)
    assert (rig.machine.context.outputs.dropped_messages, rig.ingress.is_full) == (
        100 - MAX_QUEUED_WITHOUT_POWER,
        False,
    )
    rig.turn(*(rig.message(1, Status(0, position=number)) for number in range(MAX_QUEUED + JOB_ITEMS)))
    assert rig.ingress.is_full and "the peers must wait" in rig.reports[-1]
    rig.settle()
    assert rig.machine.peers.get(rig.keys[1]).status.position == MAX_QUEUED + JOB_ITEMS - 1
    assert not rig.ingress.is_full


def test_each_transaction_is_checked_once_and_an_invalid_one_goes_no_further():
    rig, transactions = Rig(), (b"one", b"invalid", b"two", b"one")
    rig.settle(*(rig.message(peer, Transactions(0, transactions)) for peer in (1, 2)), events.Submitted(b"invalid"))
    assert (sorted(rig.checked), rig.admitted) == ([b"invalid", b"one", b"two"], [b"one", b"two"])
    assert rig.outcome(b"invalid").reason == "it is invalid"
    rig.serve(rig.block(b"one"))
    rig.settle(rig.message(3, Transactions(0, (b"one", b"two"))), events.Submitted(b"one"))
    assert (len(rig.checked), rig.outcome(b"one").height) == (3, 1)
    assert rig.admitted[2:] == [b"two"], "the rest is checked again after a block"


def test_a_source_keeps_its_order_however_the_workers_finish():
    rig = Rig(workers=3)
    rig.settle(rig.message(1, batch(500)))
    assert {job.shard % 3 for job in rig.jobs} == {0, 1, 2}
    while rig.jobs:
        rig.work(rig.jobs[-1], count=len(rig.checked) % 50)  # the rest of a job is left to the validator
    assert rig.admitted == list(batch(500).transactions)
    assert sorted(rig.checked) == sorted(rig.admitted)


def test_workers_verify_messages_but_a_forged_one_still_does_not_count():
    rig = Rig(workers=1)
    block = rig.block()
    votes = [rig.message(peer, rig.vote(peer, block)) for peer in (1, 1, 1, 1, 1, 2)]
    forged = replace(rig.vote(3, block), signature=rig.vote(1, block).signature)
    others = [rig.message(2, rig.claim(2)), rig.message(2, rig.proposal(block)), rig.message(3, forged)]
    rig.turn(*votes, *others)
    assert not rig.machine.votes.next.first
    assert sum(map(bool, rig.jobs[0].tasks)) == 8, "one peer cannot occupy a worker"
    rig.work(rig.jobs[0])
    assert list(rig.machine.votes.next.first) == rig.keys[1:3]
    assert len(set(rig.remembered)) == 4 and all(rig.signatures.verify(*claim) for claim in rig.remembered)


def test_a_message_cannot_pass_for_another_type():
    rig = Rig()
    rig.settle(events.Received(rig.keys[STRANGER], b"\xdc\x0c\x00\x07" + bytes(9_999)))
    assert not rig.reports


def test_new_keys_do_not_lock_out_a_full_node():
    rig = Rig()
    floods = [CODEC.encode(batch(300, b"%d " % number)) for number in range(MAX_OTHER_BATCHES)]
    rig.turn(*(events.Received(number.to_bytes(32), data) for number, data in enumerate(floods)))
    rig.turn(rig.message(STRANGER, batch(999, b"honest")))
    for _ in range(20):
        rig.turn()
    assert b"honest0" in rig.admitted


def test_a_refused_transaction_causes_no_proposal():
    rig = Rig(leader=0)
    rig.ledger.admit = lambda values: ["no funds"] * len(values)  # type: ignore[method-assign]
    rig.outputs.clear()
    rig.settle(events.Submitted(b"one"))
    assert rig.outcome(b"one").reason == "no funds" and not rig.of_kind(events.Propose)


def test_a_light_load_needs_no_worker():
    rig = Rig(workers=2)
    rig.turn(rig.message(1, rig.vote(1, rig.block())), events.Submitted(b"one"))
    assert (rig.jobs, rig.admitted, len(rig.machine.votes.next.first)) == ([], [b"one"], 1)


def test_a_submitter_learns_of_an_unusable_length_and_of_a_gap_that_stays():
    rig = Rig()
    rig.ledger.admit = lambda values: [Admission(sender="a", sequence=1, next_sequence=0)] * len(values)  # type: ignore[method-assign]
    rig.settle(*map(events.Submitted, (b"", bytes(600_000), b"second")))
    assert all("the limits are 1 and" in rig.outcome(each).reason for each in (b"", bytes(600_000)))
    assert not rig.outcome(b"second").reason
    rig.now += 1_000 * MempoolRules.lifetime_s
    rig.turn()
    assert "earlier sequence number" in rig.outcome(b"second").reason


# --- Who pays for the work ---


def metered(rig: Rig, work: list) -> Counter:
    """Return a counter of the items of `work` that are charged to each peer from now on."""
    charged = Counter[bytes | None]()

    def charge(peer):
        charged[peer] += len(work)
        work.clear()

    rig.machine.context.meter.charge = charge
    return charged


def test_only_a_validators_valid_transactions_are_checked_for_free():
    rig = Rig()
    charged = metered(rig, rig.checked)
    rig.settle(rig.message(1, batch(100, b"invalid")), rig.message(2, batch(70)), rig.message(3, Status(0)))
    rig.settle(rig.message(STRANGER, batch(30, b"other")))
    assert +charged == {rig.keys[1]: 100, None: 70, rig.keys[STRANGER]: 30}


def test_the_source_of_a_batch_pays_for_its_sorting_out_unless_a_correct_validator_might_send_it():
    def payers(peer: int, message: Transactions) -> set[int]:
        """Return who is charged while the transactions of a batch are sorted out."""
        rig, charged = Rig(), set()
        intake = rig.machine.intake
        intake.inboxes.on_batch(rig.keys[peer], message, has_power=peer != STRANGER)
        rig.machine.context.meter.charge = charged.add
        intake.take(1_000)
        return {rig.keys.index(key) for key in charged if key is not None}

    assert payers(STRANGER, Transactions(7, (b"a",) * 200)) == {STRANGER}
    assert payers(1, Transactions(7, (b"",) * 300)) == {1}
    assert payers(2, Transactions(7, (b"a",) * 200)) == set()


def test_a_workers_checks_are_charged_like_the_nodes_own():
    rig, spent = Rig(workers=1), Counter()
    rig.machine.context.meter.spend = lambda peer, seconds: spent.update({peer: seconds})
    for peer, message in ((1, batch(20, b"invalid")), (2, batch(20)), (STRANGER, batch(30, b"other"))):
        rig.settle(rig.message(peer, message))
        while rig.jobs:
            rig.work(rig.jobs[0])
    assert spent == {rig.keys[1]: 20, rig.keys[STRANGER]: 30}


def test_only_a_peer_without_power_pays_for_admit():
    rig, payers = Rig(), []
    rig.ledger.admit = lambda values: payers.extend(rig.machine.intake.payers()) or rig.admit(values)
    rig.settle(rig.message(1, batch(3)), rig.message(STRANGER, batch(2, b"other")), events.Submitted(b"own"))
    rig.grow()
    assert len(payers) == 12 and list(filter(None, payers)) == [rig.keys[STRANGER]] * 2


def test_the_sender_of_forged_early_certificates_pays_for_one_signature():
    class Recording(SignatureRegistry):
        def verify(self, key, data, signature):
            if data == watched:
                forgeries.append(key)
            return super().verify(key, data, signature)

    watched, forgeries = None, []
    rig = Rig(powers=(40, 40, 40, 1), signatures=Recording())
    first, second = rig.branch(2)
    genuine = rig.certificate(second, (0, 1, 2, 3))
    for number in range(10):
        votes = tuple((key, bytes([number]) * 64 if key != rig.keys[3] else vote) for key, vote in genuine.votes)
        rig.settle(rig.message(3, Certified(replace(genuine, votes=votes))))
    watched = genuine.result.signed_bytes()
    charged = metered(rig, forgeries)
    rig.serve(first)
    rig.turn()
    assert +charged == {rig.keys[3]: 1}
