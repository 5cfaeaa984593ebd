"""What a member keeps, on its disk and in memory, without an end: the library, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.member.limits.allowance import HALVED_MS, SAVED_US, Allowance
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.sync.read_index import ReadQueue
from bftkit.testing.checks.memory_bounds import READERS_AT_ONCE
from tests.member.limits import test_allowance as allowances
from tests.member.limits.parts import Clock
from tests.member.limits.test_rate_limiter import BODY, BULK, VOTE, Heard
from tests.mutants.library.batches import fails
from tests.mutants.library.schedules import AWAY, BUSY, CRASHES, REPEATING, SPLIT
from tests.mutants.runner import DirectCheck, Mutant, Schedules, doing_nothing

_LONG = msgspec.structs.replace(BUSY, envelopes=80)
"""Many snapshots, one after the other."""


def _never_trimmed(original: Any) -> Any:
    def trim(self: Any, position: int) -> None:
        emitted, outputs = len(self._context._outputs), self._context._outputs
        original(self, position)
        outputs[emitted:] = [output for output in outputs[emitted:] if type(output).__name__ != "Trim"]

    return trim


def _own_votes_only(original: Any) -> Any:
    def now_stable(self: Any, certificate: Any) -> None:
        tallies, checkpoints = dict(self._tallies), dict(self._checkpoints)
        original(self, certificate)
        self._tallies, self._checkpoints = tallies, checkpoints

    return now_stable


def _with_roots(original: Any) -> Any:
    def trim(self: Any, position: int) -> None:
        roots = dict(self._roots)
        original(self, position)
        self._roots = roots

    return trim


def _keys_stay(original: Any) -> Any:
    def committed(self: Any, ref: BatchRef) -> None:
        if ref.digest in self._keys_of_batch:
            self._keys_of_batch[ref.digest] = ()
        original(self, ref)

    return committed


def _kept_for_ever(original: Any) -> Any:
    def forget_through(self: Any, position: int) -> Any:
        kept = dict(self._keep_through)
        gone = original(self, position)
        self._keep_through = kept
        return gone

    return forget_through


def _never_given_up(original: Any) -> Any:
    return lambda self, executed, asked=(): self._request([wanted.ref for wanted in self._wanted.values()])


def _check_bodies_that_no_peer_has() -> str | None:
    """Bodies that were asked for again and again, and that nothing needs, are given up."""
    payloads = BodyIndex(0, 4)
    payloads.want((BatchRef(bytes(32), 1, 1, 10),), (1,))
    payloads.want_offered((BatchRef(b"o" * 32, 2, 1, 10),), 2)
    for _ in range(200):
        payloads.ask_again(0)
    return f"{len(payloads.missing)} are still asked for" if payloads.missing else None


def _look_at_a_crowd_of_readers() -> str | None:
    """There is an end to the readers who may wait at one member."""
    queue: ReadQueue[int] = ReadQueue(0)
    for reader in range(2 * READERS_AT_ONCE):
        if not queue.has_room_for(b""):
            return None
        queue.add(reader, 0)
    return f"{len(queue)} wait"


def _check_a_member_in_debt() -> str | None:
    """A member that has caused more work than its allowance has a debt."""
    allowance = Allowance(0)
    allowance.spend(2 * SAVED_US)
    left = allowance.grow(0)
    return f"{left} us are left" if left >= 0 else None


def _check_who_named_a_batch() -> str | None:
    """The member whose proposal names a missing batch pays for it, and no member if the batch is committed."""
    bodies, ref = BodyIndex(0, 4), BatchRef(bytes(32), 1, 1, 10)
    bodies.want((ref,), (2, 1, 3))
    proposed = bodies.named_by(ref.digest)
    bodies.record_commit(ref, 1)
    payers = proposed, bodies.named_by(ref.digest)
    return None if payers == (2, None) else f"{payers[0]} pays before the commit, {payers[1]} after it"


def _check_votes_beside_batches() -> str | None:
    """A member that floods with votes is in debt, however many batches the others send."""
    limits = Heard(Clock()).limits
    limits.charge("n1", 4 * SAVED_US)
    limits.charge("n2", 4 * SAVED_US)
    limits.charge("n3", 2 * SAVED_US, is_short=True)
    return "its votes pass" if limits._can_pay(limits._accounts["n3"]) else None


def _check_a_large_piece_of_work() -> str | None:
    """A member's work is not compared with that of others at the moment when it has faded most."""
    heard = Heard(Clock())
    heard.limits.charge("n3", 10 * SAVED_US)
    heard.clock.now += HALVED_MS // 2
    # By now its work has faded to 7.1 parts, and the midpoint is 8.5. Twice the work of another member is 8.
    heard.limits.charge("n1", 4 * SAVED_US)
    return None if heard.hear(BODY) else "its next batch passes at once"


def _check_votes_that_have_waited() -> str | None:
    """Votes that have waited long for their sender's debt are dropped, and the reply behind them is not."""
    heard = Heard(Clock())
    heard.limits.charge("n3", 2 * SAVED_US)
    heard.hear(*[VOTE] * 100, BULK)
    return None if heard.frames == [BULK] else f"{heard.frames.count(VOTE)} old votes pass"


MUTANTS = (
    Mutant(
        "work: large pieces are favoured",
        "A flood of large batches gets more than twice the work of correct members.",
        "bftkit.member.limits.allowance:Allowance.midpoint_us",
        lambda original: Allowance.recent_us,
        (DirectCheck(_check_a_large_piece_of_work),),
    ),
    Mutant(
        "work: an old peak counts after a stall",
        "After a change of the leader, correct members look like a flood and hold back their batches for seconds.",
        "bftkit.member.limits.allowance:Allowance.midpoint_us",
        lambda original: lambda self, now_ms: (self._peak_us + self.recent_us(now_ms)) / 2,
        fails(allowances.test_after_a_stall_under_an_even_load_of_small_batches_none_waits, 1_000),
    ),
    Mutant(
        "work: each answer is a piece of its own",
        "A flood of requests with many answers gets more than twice the work of correct members.",
        "bftkit.member.limits.allowance:Allowance.spend",
        lambda original: lambda self, us: (self.grow(self._now_ms), original(self, us))[1],
        fails(allowances.test_all_charges_between_two_checks_are_one_piece),
    ),
    Mutant(
        "work: waiting votes are never dropped",
        "Old votes of a member in debt delay the proposals and answers behind them in its connection.",
        "bftkit.member.limits.rate_limiter:PATIENCE",
        lambda original: 1 << 60,
        (DirectCheck(_check_votes_that_have_waited),),
    ),
    *(
        Mutant(
            f"work: {what} are never sent",
            "A limit on answers must not leave a correct member without them.",
            f"bftkit.replica.{target}",
            doing_nothing,
            (Schedules(profile=profile),),
        )
        for what, target, profile in (
            ("requested batches", "batching.dissemination:Dissemination._on_fetch_bodies", SPLIT),
            ("requested commits", "sync.serving:SyncServer.on_fetch_commits", AWAY),
            ("offers of a snapshot", "sync.serving:SyncServer.offer_state", AWAY),
            ("requested chunks", "sync.serving:SyncServer.send_chunks", AWAY),
        )
    ),
    Mutant(
        "sizes: committed batches are kept for ever",
        "A durable snapshot does not free the batches whose effect it contains.",
        "bftkit.replica.batching.dissemination:Dissemination.trim",
        doing_nothing,
        (Schedules(profile=BUSY),),
    ),
    Mutant(
        "work: votes are compared with batches",
        "The batches of correct members raise how many votes a flooding member may send.",
        "bftkit.member.limits.rate_limiter:RateLimiter._usual_us",
        lambda original: lambda self, kind: original(self, lambda account: account.all),
        (DirectCheck(_check_votes_beside_batches),),
    ),
    Mutant(
        "work: a member owes nothing",
        "The work that a member causes is not charged to it.",
        "bftkit.member.limits.allowance:Allowance.spend",
        doing_nothing,
        (DirectCheck(_check_a_member_in_debt),),
    ),
    Mutant(
        "work: batches that only the leader has are free",
        "No member pays for the signatures in a batch that was missing when it was proposed.",
        "bftkit.replica.batching.body_index:BodyIndex.named_by",
        doing_nothing,
        (DirectCheck(_check_who_named_a_batch),),
    ),
    Mutant(
        "sizes: snapshots are never removed",
        "The disk keeps every snapshot that was ever made.",
        "bftkit.storage.snapshots.store:SnapshotStore.prune",
        lambda original: lambda self, keep=2: [],
        (Schedules(profile=_LONG), Schedules(profile=CRASHES)),
    ),
    Mutant(
        "sizes: segments are never removed",
        "The log keeps segments of which nothing is needed.",
        "bftkit.storage.wal.log:Log.trim",
        doing_nothing,
        (Schedules(profile=_LONG),),
    ),
    Mutant(
        "sizes: the log is never trimmed",
        "A durable snapshot makes nothing in the log needless.",
        "bftkit.replica.sync.checkpointing:Checkpointing.trim",
        _never_trimmed,
        (Schedules(profile=msgspec.structs.replace(_LONG, envelopes=240, think_ms=2, duration_ms=8_000)),),
    ),
    Mutant(
        "sizes: votes for any checkpoint are counted",
        "Votes are kept for checkpoints at any distance ahead, as many as a Byzantine member invents.",
        "bftkit.replica.sync.checkpoints:_MAX_CHECKPOINTS_AHEAD",
        lambda original: 1 << 40,
        (Schedules(profile=BUSY, behaviour="flooding checkpoints"),),
    ),
    Mutant(
        "sizes: votes of others are never forgotten",
        "The votes that have made a checkpoint stable are kept.",
        "bftkit.replica.sync.checkpoints:Checkpoints.mark_stable",
        _own_votes_only,
        (Schedules(profile=BUSY),),
    ),
    Mutant(
        "sizes: roots are never forgotten",
        "Height and log root of every checkpoint are kept.",
        "bftkit.replica.sync.commit_log:CommitLog.trim",
        _with_roots,
        (Schedules(profile=BUSY),),
    ),
    Mutant(
        "sizes: what was decided is not taken again",
        "The names of requests are kept after their decision, and one that comes again is never answered.",
        "bftkit.replica.batching.mempool:Mempool.committed",
        _keys_stay,
        (Schedules(profile=BUSY), Schedules(profile=REPEATING)),
    ),
    Mutant(
        "sizes: what was kept longer is kept for ever",
        "That a batch was named again is remembered when the batch is gone.",
        "bftkit.replica.batching.body_index:BodyIndex.discard_through",
        _kept_for_ever,
        (Schedules(profile=CRASHES), Schedules(profile=SPLIT)),
    ),
    Mutant(
        "sizes: any number of offers",
        "All bodies that a member offers are requested, without a limit.",
        "bftkit.replica.batching.body_index:MAX_OFFERED",
        lambda original: 1 << 40,
        (Schedules(profile=BUSY, behaviour="flooding offers"),),
    ),
    Mutant(
        "sizes: bodies that no peer has are requested for ever",
        "What was made up once is asked for until the end of time.",
        "bftkit.replica.batching.body_index:BodyIndex.ask_again",
        _never_given_up,
        (DirectCheck(_check_bodies_that_no_peer_has),),
    ),
    Mutant(
        "sizes: any number of readers",
        "Readers wait at one member, however many they are.",
        "bftkit.replica.sync.read_index:MAX_READERS",
        lambda original: 1 << 40,
        (DirectCheck(_look_at_a_crowd_of_readers),),
    ),
)
"""All of them."""
