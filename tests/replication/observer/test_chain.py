"""What an observer takes from a source, and what it refuses."""

from functools import reduce

import pytest
from msgspec.structs import replace

from bftkit.core.batch import make_batch
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST
from bftkit.core.log import CommitEntry, CommitProof, extend_commit_hash, extend_log_root
from bftkit.core.statement import Statement
from bftkit.errors import CorruptLog
from bftkit.protocol.reconfig.commands import ChangeState, CommitChange, ProposeChange, encode_control, ready_statement
from bftkit.protocol.wire.auth import verify
from bftkit.replication.member.gossip.messages import CommitRun, Supply
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.observer.evidence import FORGED, KnownEpochs
from bftkit.replication.replica.inputs import Executed
from bftkit.replication.replica.outputs import Execute
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.recovery import LoggedRecord
from bftkit.replication.replica.settings import ReplicaSettings
from tests.replication.replica.epochs.changes import OPERATOR, SPECS, change_of, governed, link_from, request_of, signed
from tests.replication.replica.parts import KEYS, body_of

CRASH, BYZANTINE = governed(spec=SPECS["trusting"]), governed()
ROOTS = b"s" * 32, b"c" * 32
TRUE, FALSE = body_of("true"), body_of("false")


def chain_of(first, specs=SPECS) -> ObservedChain:
    chain = ObservedChain(KnownEpochs(first, verify), lambda at: ReplicaSettings.of("n0", at, specs[at.config.engine]))
    chain.recover(CheckpointCertificate(first.start, None), None, ChangeState(), (), 1)
    return chain


def supply_of(*positions, first=1, key=KEYS[0], certificate=None) -> Supply:
    """Return positions with these bodies, under the signature of member 0."""
    refs = (tuple(body.ref for body in bodies) for bodies in positions)
    run = CommitRun(0, tuple(CommitEntry(at, some, CommitProof(certificate)) for at, some in enumerate(refs, first)))
    run = replace(run, signature=key.sign(run.statement(CRASH.domain())))
    return Supply(runs=(run,), bodies=tuple((body.header, body.blob) for bodies in positions for body in bodies))


def ending(genesis, cut_off=()):
    """Return the two batches that end an epoch at position 2, behind `TRUE`, and the transition."""
    change, root = change_of(genesis), ZERO_DIGEST
    ready = signed(genesis, change.config, ready_statement(2, change.digest()))
    commands = ProposeChange(0, request_of(genesis, change)), CommitChange(0, change, ready)
    bodies = [make_batch(0, 0, [encode_control(one)], 1, control=True, number=at) for at, one in enumerate(commands, 1)]
    for height, body in enumerate((TRUE, *bodies), 1):
        root = extend_log_root(root, height, body.ref.digest)
    last = (body.ref for body in (*bodies, *cut_off))
    entries = CommitEntry(1, (TRUE.ref,), CommitProof()), CommitEntry(2, tuple(last), CommitProof())
    end = Checkpoint(2, 3, root, *ROOTS, commit_hash=reduce(extend_commit_hash, entries, ZERO_DIGEST))
    return bodies, link_from(genesis, change, end)


def executed(chain) -> list:
    return [ref for job in chain.outputs if isinstance(job, Execute) for ref in job.refs + job.reads]


@pytest.mark.parametrize("kind", [RecordKind.RUN, RecordKind.EPOCH_TRANSITION, RecordKind.STABLE])
def test_a_record_that_cannot_be_read_is_named(kind):
    records = [LoggedRecord(7, kind, 0, b"nonsense")]
    with pytest.raises(CorruptLog, match="cannot decode log record 7"):
        chain_of(CRASH).recover(CheckpointCertificate(CRASH.start, None), None, ChangeState(), records, 8)


def test_a_crash_tolerant_run_needs_the_signature_of_a_member():
    chain, (run,) = chain_of(CRASH), supply_of([TRUE]).runs
    assert chain.take(supply_of([TRUE], key=OPERATOR)) == FORGED
    for false in ({"signature": b""}, {"signer": 4}, {"entries": supply_of([FALSE]).runs[0].entries}):
        assert chain.take(Supply(runs=(replace(run, **false),)))
    assert (chain.take(supply_of([TRUE])), executed(chain)) == (None, [TRUE.ref])


def test_the_signatures_of_a_commit_proof_are_verified():
    of_another_epoch = signed(CRASH, CRASH.config, Statement("vote", 0, 1, ZERO_DIGEST))
    assert chain_of(BYZANTINE).take(supply_of([TRUE], certificate=of_another_epoch)) == FORGED


def test_a_position_waits_for_its_own_bodies():
    chain = chain_of(CRASH)
    chain.take(replace(supply_of([TRUE]), bodies=supply_of([FALSE]).bodies))
    assert (executed(chain), chain.bodies, chain.request().digests) == ([], {}, (TRUE.ref.digest,))


def test_repeated_numbers_and_reads_are_neither_fetched_nor_executed():
    chain, reads = chain_of(CRASH), make_batch(0, 2, [], 0, reads=True)
    chain.take(replace(supply_of([TRUE], [FALSE, reads]), bodies=supply_of([TRUE]).bodies))
    assert (executed(chain), chain.reached.position, chain.request().digests) == ([TRUE.ref], 2, ())


def test_commits_behind_the_end_of_an_epoch_have_no_effect():
    chain, (bodies, _) = chain_of(BYZANTINE), ending(BYZANTINE)
    late = [body_of("late", number=number) for number in (2, 3)]
    chain.take(supply_of([TRUE], [*bodies, late[0]], late[1:]))
    chain.take(supply_of([body_of("later", number=4)], first=3))
    assert executed(chain) == [body.ref for body in (TRUE, *bodies)]


def test_a_transition_and_a_checkpoint_need_a_quorum():
    chain, checkpoint = chain_of(BYZANTINE), Checkpoint(8, 8, ZERO_DIGEST, *ROOTS)
    assert chain.take_links((link_from(BYZANTINE, signers=(0, 1)),))
    for certificate in (None, signed(BYZANTINE, BYZANTINE.config, checkpoint.statement(), (0, 1))):
        assert chain.take(Supply(stable=CheckpointCertificate(checkpoint, certificate)))


def test_after_the_end_of_trust_only_the_certified_log_counts():
    chain, (bodies, link) = chain_of(CRASH), ending(CRASH)
    chain.take_links((link,))
    disguised = replace(FALSE, ref=replace(FALSE.ref, digest=TRUE.ref.digest))
    for false in ([[FALSE]], [[FALSE], bodies], [[disguised], bodies], [[TRUE, *bodies], []]):
        chain.take(supply_of(*false))
        assert (chain.commits.position, chain.request().through) == (0, 2)
    chain.take(supply_of([TRUE], bodies, key=OPERATOR))
    assert (len(executed(chain)), chain.settings.epoch, chain.why_unavailable()) == (3, 1, "")


@pytest.mark.parametrize("has_bodies", [True, False])
def test_a_false_log_of_an_ended_epoch_needs_a_certified_state(has_bodies):
    chain, false = chain_of(CRASH), supply_of([FALSE], [], [])
    chain.take(false if has_bodies else replace(false, bodies=()))
    chain.take_links((ending(CRASH)[1],))
    assert chain.why_unavailable()
    assert chain.request().needs_state


def test_another_state_than_the_certified_one_stops_the_observer():
    chain, (bodies, link) = chain_of(BYZANTINE), ending(BYZANTINE)
    chain.take_links((link,))
    chain.take(supply_of([TRUE], bodies))
    chain.on_executed(Executed(0, 2, ZERO_DIGEST, ROOTS[1]))
    assert "differs" in chain.halted


def test_an_engine_that_is_not_installed_stops_the_observer():
    chain, (bodies, link) = chain_of(BYZANTINE, SPECS | {"other": SPECS["trusting"]}), ending(BYZANTINE)
    chain.take_links((link,))
    chain.take(supply_of([TRUE], bodies))
    assert chain.halted.startswith("the observer cannot follow epoch 1")
