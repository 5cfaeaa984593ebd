"""Clock readings: who sends them when, which ones a batch gets, and which batches members take."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.core.batch import (
    MAX_READINGS,
    MAX_TIME_MS,
    BatchBody,
    SignedReading,
    make_batch,
    reading_statement,
)
from bftkit.core.ids import RUN_SIGNATURE_BYTES
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import statement_bytes
from bftkit.errors import MalformedMessage
from bftkit.protocol.wire.auth import SigningKey, verify
from bftkit.replication.member.codec import body_frame
from bftkit.replication.replica.inputs import LinkUp
from bftkit.replication.replica.message_cost import SIGNATURE_US, signing_us
from bftkit.replication.replica.message_validation import validate_body, validate_message
from bftkit.replication.replica.messages import ClockReading
from bftkit.replication.replica.outputs import Append
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.time.readings import ACTIVE_PERIODS
from tests.decoding import decoding_problem
from tests.replication.replica.parts import KEYS, LIMITS, SIGNATURE, Options, genesis_of, scripted_spec, settings_of
from tests.replication.replica.time.clocks import NOON_MS, PERIOD, WEEK_MS, Clocks


def test_an_idle_group_sends_no_readings_and_writes_nothing():
    net = Clocks()
    net.submit()
    net.decide()
    net.wait(ACTIVE_PERIODS * PERIOD)
    before = net.readings, [len(host.of(Append)) for host in net.hosts.values()]
    net.wait(5_000)
    assert (net.readings, [len(host.of(Append)) for host in net.hosts.values()]) == before


def test_a_batch_waits_for_the_readings_of_a_quorum():
    net = Clocks()
    net.lose = lambda sender, to, message: sender > 1
    net.submit()
    net.run()
    assert not net.undecided()
    assert "The next batch is waiting for clock readings from n2, n3." in net[0].replica.explain()
    net.lose = lambda sender, to, message: sender > 2
    net.wait(PERIOD)
    assert [ref.time_ms for ref in net.undecided()] == [NOON_MS + PERIOD]


def test_a_request_for_readings_is_repeated_on_a_new_connection():
    net = Clocks()
    net.lose = lambda sender, to, message: True
    net.submit()
    net.run()
    net.lose = lambda sender, to, message: False
    for peer in (1, 2):
        net[0].step(LinkUp(0, peer))
    assert [ref.time_ms for ref in net.decide()] == [NOON_MS]


def test_answers_that_arrive_far_apart_do_not_stall_a_batch():
    net = Clocks()
    net.lose = lambda sender, to, message: sender > 1
    net.submit()
    net.run()
    net.lose = lambda sender, to, message: sender > 0
    net.wait(10 * PERIOD)
    net[0].hear(2, ClockReading(net[2].wall_ms, False, SIGNATURE))
    assert len(net.undecided()) == 1


@pytest.mark.parametrize(("model", "times"), [(FaultModel.CRASH, [NOON_MS + PERIOD]), (FaultModel.BYZANTINE, [])])
def test_a_member_that_reaches_only_one_other_gets_readings_through_it_if_it_can_trust_it(model, times):
    net = Clocks(0, 0, 0, 0, 0, model=model)
    net.lose = lambda sender, to, message: 4 not in (sender, to)
    net.submit()
    net.run()
    net.wait(2 * PERIOD)
    assert [ref.time_ms for ref in net.undecided()] == times


def test_a_byzantine_member_cannot_pass_on_old_readings():
    net = Clocks()
    net.lose = lambda sender, to, message: True
    net.submit()
    others = tuple(SignedReading(signer, NOON_MS - WEEK_MS, SIGNATURE) for signer in (2, 3))
    net[0].hear(1, ClockReading(NOON_MS - WEEK_MS, False, SIGNATURE, others=others))
    assert not net.undecided()


def test_old_readings_do_not_serve_after_a_pause():
    net = Clocks()
    net.submit()
    net.decide()
    net.wait(pause_ms := (ACTIVE_PERIODS + 2) * PERIOD)
    net.submit()
    assert [ref.time_ms for ref in net.decide()] == [NOON_MS + pause_ms]


def test_active_members_keep_their_readings_fresh_without_answers():
    net = Clocks()
    for member in range(4):
        net.submit(member)
    net.decide()
    net.wait(2 * PERIOD)
    before = net.readings
    net.wait(8 * PERIOD)
    assert net.readings - before <= 8 * 4 * 3
    assert all(host.wall_ms - host.replica.readings.time_ms <= PERIOD for host in net.hosts.values())


def test_occasional_commands_find_fresh_readings():
    net = Clocks()
    net.submit()
    for _ in range(3):
        net.decide()
        net.wait((ACTIVE_PERIODS - 1) * PERIOD)
        net.submit()
        (ref,) = net.undecided()
        assert net[0].wall_ms - ref.time_ms <= PERIOD


def test_under_steady_load_no_batch_waits_and_few_have_readings():
    net, timed = Clocks(), 0
    net.submit()
    net.decide()
    for _ in range(20):
        net.wait(PERIOD // 5)
        net.submit()
        assert len(net.undecided()) == 1
        timed += bool(net.decide()[0].time_ms)
        assert net[0].wall_ms - net[0].executor.time_ms <= 2 * PERIOD
    assert timed <= 4
    assert net.readings == 5 * 6


def test_each_batch_in_flight_has_the_time_since_any_may_be_decided_first():
    net = Clocks()
    net.submit()
    net.run()
    net.submit()
    assert [ref.time_ms for ref in net.undecided()] == [NOON_MS, NOON_MS]


@pytest.mark.parametrize(
    ("model", "errors"),
    [
        (FaultModel.BYZANTINE, (WEEK_MS, 0, 0, 0)),
        (FaultModel.BYZANTINE, (0, WEEK_MS, 0, 0)),
        (FaultModel.BYZANTINE, (0, -WEEK_MS, 0, 0)),
        (FaultModel.BYZANTINE, (0, WEEK_MS, WEEK_MS, 0, 0, 0, 0)),
        (FaultModel.CRASH, (WEEK_MS, 0, 0)),
        (FaultModel.CRASH, (0, WEEK_MS, WEEK_MS, 0, 0)),
    ],
)
def test_f_wrong_clocks_do_not_move_the_time(model, errors):
    net = Clocks(*errors, model=model)
    net.submit()
    assert [ref.time_ms for ref in net.decide()] == [NOON_MS]


def test_a_batch_of_reads_needs_no_time():
    net = Clocks()
    net.submit(is_read=True)
    assert [ref.time_ms for ref in net.decide()] == [0]
    assert net.readings == 0


def test_without_clock_ms_no_batch_has_a_time_and_no_timer_runs():
    net = Clocks(timers=(NOON_MS,), clock_ms=0)
    net.submit()
    net.wait(4 * PERIOD)
    assert [ref.time_ms for ref in net.decide()] == [0]
    assert net.readings == 0


def reading(settings: ReplicaSettings, signer: int, time_ms: int = NOON_MS) -> SignedReading:
    return SignedReading(
        signer, time_ms, KEYS[signer].sign(statement_bytes(settings.domain, reading_statement(time_ms)))
    )


def batch_with(settings: ReplicaSettings, *readings: SignedReading) -> BatchBody:
    return make_batch(0, 1, [], 0, readings=readings, signer=(settings.domain, KEYS[1].sign))


@pytest.mark.parametrize("model", FaultModel)
def test_a_batch_is_taken_only_with_valid_readings_of_f_plus_one_members(model):
    settings, other_epoch = settings_of(spec=scripted_spec(model)), settings_of(members=5)
    one, two, three = (reading(settings, signer) for signer in (1, 2, 3))
    for good in ((), (one, two), (one, three)):
        assert validate_body(settings, verify, 1, batch_with(settings, *good)) == batch_with(settings, *good)
    for bad in (
        (one,),
        (one, one),
        (two, one),
        (one, two, three),
        (one, reading(settings, 4)),
        (one, replace(two, time_ms=NOON_MS + 1)),
        (one, reading(other_epoch, 2)),
    ):
        with pytest.raises(MalformedMessage, match="clock reading"):
            validate_body(settings, verify, 1, batch_with(settings, *bad))


def test_a_reading_needs_the_signature_of_its_sender_and_a_date():
    settings = settings_of()
    message = ClockReading(NOON_MS, True, reading(settings, 1).signature)
    assert validate_message(settings, verify, 1, message) == message
    with pytest.raises(MalformedMessage, match="signature"):
        validate_message(settings, verify, 2, message)
    forged = replace(reading(settings, 2), time_ms=1)
    for others, words in (
        ((forged,), "signature"),
        ((reading(settings, 4),), "signer index must be"),
        ((forged,) * 4, "many"),
    ):
        with pytest.raises(MalformedMessage, match=words):
            validate_message(settings, verify, 1, replace(message, others=others))
    for time_ms in (0, MAX_TIME_MS + 1):
        assert decoding_problem(ClockReading(time_ms, True, reading(settings, 1, time_ms).signature))
    assert (signing_us(message), signing_us(replace(message, asks=False))) == (SIGNATURE_US, 0)


def test_the_readings_of_the_largest_group_fit_a_frame_and_a_larger_one_is_refused():
    longest = bytes(RUN_SIGNATURE_BYTES)
    readings = tuple(SignedReading(200 + signer, MAX_TIME_MS, longest) for signer in range(MAX_READINGS))
    signer = (b"", lambda statement: longest)
    body = make_batch(2**32 - 1, 255, [], 2**32 - 1, number=2**63 - 1, readings=readings, signer=signer)
    assert body_frame(body.header, body.blob).buffers
    spec = scripted_spec(FaultModel.CRASH)
    members = tuple(Member(f"n{index}", SigningKey(bytes([index]) * 32).public_key) for index in range(101))
    genesis = genesis_of(limits=replace(LIMITS, clock_ms=PERIOD), spec=spec)
    with pytest.raises(ValueError, match="too many members for agreed time: 101 members"):
        ReplicaSettings(0, spec, replace(genesis, config=replace(genesis.config, members=members)), Options())
