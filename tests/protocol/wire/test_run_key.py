"""What a run key can sign for its member, and what it cannot."""

import pytest
from msgspec.structs import replace

from bftkit.app.execution.requests import open_session_statement
from bftkit.core.batch import MAX_TIME_MS, SignedReading, make_batch, parse_body, reading_statement
from bftkit.core.ids import RUN_SIGNATURE_BYTES, ZERO_DIGEST, canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import PrivateKey, Statement, statement_bytes
from bftkit.host.network.addresses.record import AddressRecord
from bftkit.protocol.wire.auth import SignatureVerifier, SigningKey, verify
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.run_key import RunCertificate, RunKey
from bftkit.replication.member.gossip.messages import CommitRun
from bftkit.replication.observer.evidence import KnownEpochs
from bftkit.replication.replica.message_validation import validate_body, validate_message
from bftkit.replication.replica.messages import ClockReading, PeerStatus
from bftkit.replication.replica.rollback.incarnation import ProgressMark, with_signed_mark
from bftkit.testing.sim.signing import SignatureRegistry, SimulatedKey
from tests.protocol.wire import test_handshake as shake
from tests.replication.replica.parts import KEYS, settings_of

MEMBER, STOLEN = KEYS[1], SigningKey(b"r" * 32)
SETTINGS = settings_of()
HEAD = RUN_SIGNATURE_BYTES - 64


def run_key_of(member: PrivateKey, number: int = 1, key: PrivateKey = STOLEN) -> RunKey:
    certificate = RunCertificate(member.public_key, key.public_key, number)
    return RunKey(key, replace(certificate, signature=member.sign(certificate.statement())))


def reading(time_ms: int = 1) -> bytes:
    return statement_bytes(SETTINGS.domain, reading_statement(time_ms))


def by_thief(statement: bytes, run: RunKey | None = None) -> bytes:
    head = (run or run_key_of(MEMBER)).sign(reading())[:HEAD]
    return head + STOLEN.sign(b"bftkit/by-run-key\x00" + head + statement)


def verdicts(statement: bytes, signature: bytes) -> set[bool]:
    """Return what replicas say with no cache, an empty one, and one that holds the certificate."""
    warm = SignatureVerifier()
    assert warm.verify(MEMBER.public_key, reading(), run_key_of(MEMBER).sign(reading()))
    return {each(MEMBER.public_key, statement, signature) for each in (verify, SignatureVerifier().verify, warm.verify)}


@pytest.mark.parametrize("time_ms", [10, 200, 2**8, 2**16, MAX_TIME_MS])
def test_members_take_its_readings_and_batches(time_ms):
    key = run_key_of(MEMBER)
    message = ClockReading(time_ms, False, key.sign(reading(time_ms)))
    assert validate_message(SETTINGS, verify, 1, message) == message
    readings = SignedReading(1, time_ms, message.signature), SignedReading(2, 1, KEYS[2].sign(reading()))
    body = make_batch(0, 1, [], 0, readings=readings, signer=(SETTINGS.domain, key.sign))
    assert validate_body(SETTINGS, verify, 1, parse_body(body.header, body.blob)) == body


def test_it_signs_marks_addresses_and_commits_for_observers():
    key, mark = run_key_of(MEMBER), ProgressMark(1, bytes(16), 1, 1, log=bytes(16))
    status = with_signed_mark(PeerStatus(0, 0, 0, mark=mark), SETTINGS.genesis.config, key.sign)
    assert validate_message(SETTINGS, verify, 1, status) == status
    assert AddressRecord("n1", key.public_key, 1, "a:1", "a:2").signed(b"cluster", key).is_valid(b"cluster")
    run = CommitRun(0, (CommitEntry(1, (), CommitProof()),), signer=1)
    run = Codec(CommitRun).decode(canonical(replace(run, signature=key.sign(run.statement(SETTINGS.domain)))))
    assert KnownEpochs(SETTINGS.genesis, verify).signature_problem(run) is None


def test_a_stolen_one_signs_no_vote_evidence_request_or_certificate():
    assert verdicts(reading(7), by_thief(reading(7))) == {True}
    statements = [Statement(kind, 0, 1, ZERO_DIGEST) for kind in ("prepare", "checkpoint", "handoff", "clocks")]
    statements += [Statement("clock", 0, 1, content) for content in (b"x" * 32, b"\xc4\x20" + ZERO_DIGEST)]
    statements += [Statement("commit", 0, 1, b"bftkit/batch\x00".ljust(32))]
    for statement in (
        *(statement_bytes(SETTINGS.domain, each) for each in statements),
        open_session_statement(SETTINGS.domain, MEMBER.public_key, bytes(16)),
        RunCertificate(MEMBER.public_key, STOLEN.public_key, 2).statement(),
        reading() + b"\n",
        b"",
    ):
        assert verdicts(statement, by_thief(statement)) == {False}
        with pytest.raises(ValueError, match="own key"):
            run_key_of(MEMBER).sign(statement)


def test_only_the_members_certificate_counts_and_only_with_its_number():
    raised = RunKey(STOLEN, replace(run_key_of(MEMBER).certificate, number=2))
    for run in (run_key_of(KEYS[2]), run_key_of(STOLEN), raised):
        assert verdicts(reading(), run.sign(reading())) == {False}


def test_a_peer_can_change_nothing_in_a_signature():
    good, later = (run_key_of(MEMBER, number).sign(reading()) for number in (1, 2))
    flipped = (good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in range(0, len(good), 7))
    for signature in (*flipped, later[:HEAD] + good[HEAD:], good[HEAD:], good[:-1], good + b"\0"):
        assert verdicts(reading(), signature) == {False}
    assert verdicts(reading(2), good) == {False}


def test_a_certificate_is_verified_once():
    key, verifier = run_key_of(MEMBER), SignatureVerifier()
    for time_ms in (*range(10), *range(10)):
        assert verifier.verify(key.public_key, reading(time_ms), key.sign(reading(time_ms)))
    assert verifier.misses == 1 + 10


def test_simulated_signatures_know_run_keys():
    registry = SignatureRegistry()
    member, key = (SimulatedKey(registry, registry.public_key(name)) for name in ("n1", "run"))
    signature = run_key_of(member, 1, key).sign(reading())
    assert [registry.verify(member.public_key, reading(each), signature) for each in (1, 2)] == [True, False]


def test_a_handshake_of_an_earlier_run_is_refused():
    member = shake.KEYS["n0"]
    seen: dict[bytes, int] = {}
    forged = RunKey(STOLEN, replace(run_key_of(member).certificate, number=9))
    for key, reason in (
        (run_key_of(member, 1), ""),
        (forged, "invalid signature"),
        (run_key_of(member, 2), ""),
        (run_key_of(member, 1), "run key 1, which run key 2 has superseded"),
        (run_key_of(member, 2), ""),
        (member, ""),
    ):
        sides = shake.pair(shake.identity("n0", key=key), newest_runs=seen)
        if reason:
            shake.assert_refused(sides[0], sides[1], reason)
        else:
            shake.run(*sides)
            assert sides[1].result.public_key == member.public_key
