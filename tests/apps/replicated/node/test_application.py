"""No proposer can forge or repeat a call, and no account takes more than its quotas."""

import contextlib
import logging
import tracemalloc
from contextlib import closing

import anyio
import msgspec
import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from bftkit import ApplicationError, Executed, Rejected, Validator, command, end_of_block
from bftkit.apps.replicated import Change, ErrorCode, Governance, Limits, encode_call, on_evidence
from bftkit.apps.replicated.execution import lanes
from bftkit.apps.replicated.execution.lanes import PERIOD_MS, LaneRow
from bftkit.apps.replicated.model.procedures import name_in
from bftkit.apps.replicated.node.transaction import MAX_CALLS, Transaction, command_room, sign
from bftkit.errors import CallConflict, CallExpired, OutcomeUnknown, QuotaExceeded, TransactionRejected
from tests.apps.replicated.node.blocks import SECOND, SIGNERS, START_MS, STRANGER, WRITE, Blocks, genesis_with
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call

GUEST = encode_call(Diary.sign_guest_book, "hello")


# --- Valid blocks ---


def test_a_block_has_only_signed_transactions():
    chain = Blocks()
    one, key = chain.new_call(), SIGNERS["acme"]
    invalid = {
        "forged": sign(Transaction(key.public_key, "acme", (one,)), STRANGER, chain.genesis.hash),
        "altered": chain.signed()[:-1] + b"b",
        "other chain": sign(Transaction(key.public_key, "acme", (one,)), key, genesis_with(engine="raft").hash),
        "no calls": sign(Transaction(key.public_key, "acme", ()), key, chain.genesis.hash),
        "many calls": chain.signed(*[one] * (MAX_CALLS + 1)),
        "number 0": chain.signed(replace(one, number=0)),
        "largest number": chain.signed(replace(one, number=2**64 - 1)),
        "long lane": chain.signed(replace(one, lane="a" * 256)),
        "a stranger's two calls": chain.signed(one, one, account=""),
        "a stranger's name": chain.signed(replace(one, name="ann"), account=""),
        "empty": b"",
    }
    assert chain.accepts() and chain.accepts(chain.signed(), chain.signed(account="bank"), chain.signed(account=""))
    assert [name for name, each in invalid.items() if chain.accepts(each)] == []
    for payload in (
        b"\xc1",
        b"\x91" * 10_000,
        msgspec.msgpack.encode([1]),
        chain.block(chain.signed()).payload + b"\0",
    ):
        assert not chain.accepts(payload=payload)


def test_a_block_has_at_most_the_quota_of_each_account_and_of_all_other_keys():
    chain = Blocks(max_calls_per_block=2)
    own = [chain.signed(), chain.signed(chain.new_call(), chain.new_call(), key=SECOND), chain.signed()]
    others = [chain.signed(account="", key=key) for key in KEYS[:2]] + [chain.signed(account="bank", key=STRANGER)]
    assert not chain.accepts(*own[:2]) and not chain.accepts(*others)
    chosen = chain.proposed([*own, *others, last := chain.signed(account="bank")])
    assert chosen == [own[0], own[2], *others[:2], last] and chain.accepts(*chosen)
    assert "max_calls_per_block" in chain.refusal(chain.signed(*[chain.new_call()] * 3))


def test_a_due_timer_needs_one_block_at_any_depth():
    chain = Blocks()
    chain.call(Diary.write_in, 1, "a")
    chain.now_ms += 999
    early = chain.block()
    assert chain.proposed() is None
    chain.now_ms += 1
    assert (chain.proposed(), chain.proposed((), early), chain.proposed((), chain.block())) == ([], [], None)


def test_an_account_that_fills_blocks_gets_a_lower_priority_for_a_while():
    def priorities():
        return [chain.application.admit(chain.application.check(chain.signed(account=name))).priority for name in names]

    chain, names = Blocks(), ("acme", "bank", "city")
    chain.run(chain.signed(chain.new_call(bytes(50_000))), chain.signed(account="bank"))
    assert priorities()[0] < priorities()[1] < priorities()[2]
    for _ in range(17):
        chain.run()
    assert priorities() == [0, 0, 0]


# --- Lanes ---


def test_a_call_runs_once_whichever_key_of_its_account_signs_it():
    chain = Blocks()
    first, again = chain.signed(one := chain.new_call()), chain.signed(one, one, key=SECOND)
    assert not chain.run(first, first, again).unapplied
    chain = chain.restarted()
    chain.run(again)
    assert (chain.entries, chain.outcomes(again)) == (["a"], [b"\x01"] * 2)
    assert chain.refusal(first) == "its calls have been executed"
    assert not chain.refusal(chain.signed(one, chain.new_call()))


def test_a_lane_belongs_to_one_name_in_one_account():
    chain = Blocks()
    one = chain.new_call()
    chain.run(chain.signed(one, replace(one, name="ann")), chain.signed(one, account="bank"))
    assert chain.entries == ["a"] * 3


def test_a_lane_takes_only_higher_numbers_and_reports_a_conflict():
    chain = Blocks()
    one = chain.new_call(number=5)
    data = chain.signed(one, replace(one, number=4), replace(one, command=encode_call(Diary.write, "b")))
    chain.run(data)
    assert list(map(type, chain.outcomes(data))) == [bytes, CallConflict, CallConflict]
    chain.run(chain.signed(replace(one, number=6)))
    assert chain.entries == ["a", "a"] and isinstance(chain.outcomes(data)[0], CallConflict)


def test_a_call_runs_only_in_the_hour_before_it_expires():
    chain = Blocks()
    late, early = (chain.signed(chain.new_call(lifetime_ms=each)) for each in (0, PERIOD_MS + 1))
    assert (chain.run(late, early).unapplied, chain.entries) == ((early,), [])
    assert list(map(type, chain.outcomes(late) + chain.outcomes(early))) == [CallExpired, TransactionRejected]
    chain.now_ms += 1
    assert (chain.run(early).unapplied, chain.entries) == ((), ["a"])


def test_only_a_committed_block_makes_a_call_expire_and_the_call_causes_one():
    chain = Blocks()
    data = chain.signed()
    chain.now_ms += 2 * PERIOD_MS
    assert (chain.outcomes(data), chain.refusal(data)) == ([None], "")
    assert not chain.run(data).unapplied
    assert isinstance(chain.outcomes(data)[0], CallExpired) and chain.entries == []


@pytest.mark.parametrize("number", [1, 127, 128, 255, 256, 65_535, 65_536, 1 << 32, (1 << 53) - 2])
def test_a_lane_knows_each_of_its_numbers(number):
    chain = Blocks()
    chain.run(chain.signed(*(chain.new_call(lane="one", number=each) for each in (number, number, number + 1))))
    assert chain.entries == ["a", "a"]


def test_repeating_a_call_with_a_long_result_reads_a_bounded_part_of_it(monkeypatch):
    chain, decoded = Blocks(), list[int]()
    chain.run(chain.signed(long := chain.new_call(encode_call(Diary.zeros, 6 << 20))))
    monkeypatch.setattr(
        lanes, "decode_row", lambda data: decoded.append(1) or msgspec.msgpack.decode(data, type=LaneRow)
    )
    repeated = chain.signed(*[long] * 100)
    assert chain.refusal(repeated) and not chain.run(repeated).unapplied and not decoded
    assert list(map(type, chain.outcomes(repeated))) == [bytes] * 3 + [OutcomeUnknown] * 97


@pytest.mark.parametrize("offset_ms", [0, PERIOD_MS - 1])
def test_a_row_outlives_its_call_and_is_then_deleted(offset_ms):
    chain = Blocks()
    chain.now_ms += offset_ms
    chain.run(data := chain.signed(chain.new_call(lifetime_ms=PERIOD_MS)))
    for step_ms in (1, PERIOD_MS - 2, 1, PERIOD_MS):
        chain.now_ms += step_ms
        chain.run(data)
        assert step_ms != 1 or isinstance(chain.outcomes(data)[0], bytes)
    assert chain.entries == ["a"]
    assert [key for key, _ in chain.state._rows.library.items()] == [b"forgotten", b"header", b"origin", b"rules"]


@pytest.mark.parametrize("periods", [1, 2, 10_000])
def test_no_call_runs_again_after_the_time_is_set_back(periods):
    chain = Blocks()
    chain.now_ms = true_ms = chain.now_ms + PERIOD_MS - 1_000
    chain.run(before := chain.signed(chain.new_call(lifetime_ms=60_000)))
    chain.now_ms = wrong_ms = true_ms + (periods - 1) * PERIOD_MS + 2_000
    chain.run(during := chain.signed(chain.new_call(lifetime_ms=60_000)))
    for chain.now_ms in (true_ms + 1, true_ms + 2_000, wrong_ms + 1):
        chain.run(before, during)
    assert chain.entries == ["a", "a"]


def test_new_calls_and_timers_run_after_the_time_is_set_back():
    chain = Blocks()
    chain.call(Diary.write, "before")
    chain.now_ms += 10_000 * PERIOD_MS
    chain.call(Diary.write, "during")
    chain.now_ms -= 10_000 * PERIOD_MS - 5_000
    chain.run()
    chain.call(Diary.write_in, 1, "after")
    chain.now_ms += 1_000
    chain.run()
    assert chain.entries == ["before", "during", "after"]


def test_after_a_restart_the_hours_of_the_wrong_time_refuse_calls_only_while_one_may_be_repeated():
    chain, calls = Blocks(), []
    for hour in range(1, 9):
        chain.now_ms = START_MS + hour * PERIOD_MS
        calls.append(chain.new_call(lifetime_ms=1_000 if hour == 1 else 60_000))
        chain.run(chain.signed(calls[-1]))
    last = chain.made[-1]
    restarted = genesis_with(parent_hash=last.hash, initial_height=last.height + 1)
    chain = chain.restarted(genesis=restarted)  # its first block has the true time
    chain.now_ms = START_MS + PERIOD_MS - 1
    chain.run(chain.signed(calls[0]))
    assert len(chain.entries) == 8
    for hour in range(2, 9):
        chain.now_ms = START_MS + hour * PERIOD_MS
        assert chain.call(Diary.write, "b") == 7 + hour


_JUMPS = [0, 1, PERIOD_MS // 2, PERIOD_MS - 1, 2 * PERIOD_MS, -PERIOD_MS // 2, -2 * PERIOD_MS]
_STEPS = st.tuples(st.sampled_from(_JUMPS), st.lists(st.integers(0, 11)))


@given(st.lists(_STEPS, max_size=8))
def test_no_order_and_no_time_of_blocks_repeats_a_call(steps):
    chain = Blocks()
    calls = [
        chain.new_call(
            encode_call(Diary.write, str(n)), lane=str(n % 2), number=n + 1, lifetime_ms=n * 7 % 12 * PERIOD_MS // 3
        )
        for n in range(12)
    ]
    for step_ms, indices in steps:
        chain.now_ms += step_ms
        chain.run(*(chain.signed(calls[index]) for index in indices))
    assert len(set(chain.entries)) == len(chain.entries)


# --- Keys ---


def test_a_key_signs_only_for_an_account_that_has_it():
    chain = Blocks()
    for account, key in (("acme", STRANGER), ("acme", SIGNERS["bank"]), ("nobody", STRANGER)):
        data = chain.signed(account=account, key=key)
        assert "does not sign for the account" in chain.refusal(data)
        assert (chain.run(data).unapplied, chain.entries) == ((data,), [])


def test_another_key_calls_only_an_open_command_whose_check_passes_and_a_refusal_is_not_final():
    chain = Blocks()
    commands = WRITE, encode_call(Diary.sign_guest_book, "rude"), encode_call(Diary.sign_guest_book, "a" * 70_000)
    refused = [chain.signed(chain.new_call(each, lane="one"), account="") for each in commands]
    assert all(map(chain.refusal, refused)) and chain.run(*refused).unapplied == tuple(refused)
    assert [key for key, _ in chain.state._rows.library.items()] == [b"header", b"origin", b"rules"]
    polite = chain.signed(chain.new_call(GUEST, lane="one"), account="")
    assert not chain.refusal(polite) and not chain.run(polite).unapplied
    assert chain.entries == [f"{STRANGER.public_key.hex()[:4]}: hello"]


def test_the_execution_repeats_the_check_of_another_key():
    chain = Blocks()
    guest = chain.signed(chain.new_call(GUEST), account="")
    assert chain.run(chain.signed(chain.new_call(encode_call(Diary.write, "closed"))), guest).unapplied == (guest,)
    assert "the door is closed" in str(chain.outcomes(guest)[0])


# --- Quotas ---


def test_a_call_beyond_the_quota_of_a_block_leaves_no_row_and_runs_later():
    chain = Blocks(max_calls_per_block=3)
    long = chain.signed(chain.new_call(encode_call(Diary.zeros, 40_000)))
    short, other = chain.signed(), chain.signed(account="bank")
    assert chain.run(long, short, other).unapplied == (short,)
    assert (chain.entries, chain.outcomes(short)) == (["a"], [None])
    chain.run(short)
    assert chain.entries == ["a", "a"]


@pytest.mark.parametrize("length", [20_000, 40_000, 80_000, 100_000, 1 << 20])
def test_long_results_leave_the_other_names_of_an_account_room_in_the_block(length):
    chain = Blocks(max_calls_per_block=12)
    long = [chain.new_call(encode_call(Diary.zeros, length), name="eve") for _ in range(11)]
    chain.run(data := chain.signed(*long, chain.new_call(name="ann")))
    assert [each is not None for each in chain.outcomes(data)][-2:] == [False, True]


def test_a_key_that_a_block_adds_signs_from_the_next_block():
    chain = Blocks()
    addition = chain.signed(chain.new_call(encode_call(Governance.change_keys, [STRANGER.public_key], [])))
    early = chain.signed(key=STRANGER)
    assert (chain.run(addition, early).unapplied, chain.run(early).unapplied) == ((early,), ())


def test_built_in_calls_neither_use_nor_free_the_room_of_the_others():
    def runs(command, name, **options):
        chain.run(data := chain.signed(chain.new_call(command, name=name, **options)))
        return not isinstance(chain.outcomes(data)[0], QuotaExceeded)

    chain, zeros, junk = Blocks(max_lane_bytes=1 << 16, max_result_bytes=4_000), Diary.zeros, b"\x91\xa8bftkit.x"
    pairs = (encode_call(zeros, 3_000), junk) * 40
    assert not all(runs(each, "eve", lane="one", number=number) for number, each in enumerate(pairs, 1))
    assert not all(runs(junk, "eve") for _ in range(400))
    assert runs(WRITE, "ann") and runs(encode_call(Governance.approve, None), "ann")


def test_a_built_in_call_that_replaces_a_longer_result_makes_no_usage_negative():
    chain = Blocks()
    chain.run(chain.signed(chain.new_call(encode_call(Diary.zeros, 1_000), lane="one")))
    with contextlib.suppress(OverflowError):
        chain.run(chain.signed(chain.new_call(b"\x91\xa8bftkit.x", lane="one", number=2)))
    assert chain.state.committed.header.height == 2


def test_refused_checks_count_towards_the_quota_of_a_block():
    chain = Blocks(max_calls_per_block=1)
    rude = chain.signed(chain.new_call(encode_call(Diary.sign_guest_book, "rude")), account="")
    chain.run(rude, chain.signed(chain.new_call(GUEST), account="", key=KEYS[0]))
    assert chain.entries == []


def test_a_row_of_a_caller_counts_towards_its_half_and_its_account():
    def fill(name):
        chain.run(
            data := chain.signed(*(chain.new_call(encode_call(Diary.zeros, 1_000), name=name) for _ in range(99)))
        )
        return sum(isinstance(each, bytes) for each in chain.outcomes(data))

    chain = Blocks(max_lane_bytes=100_000, max_result_bytes=2_000)
    assert [fill(name) for name in ("eve", "eve", "mallory")] == [43, 0, 22]
    (refusal,) = chain.outcomes(chain.signed(chain.new_call(name="eve")))
    assert isinstance(refusal, QuotaExceeded) and "'acme/eve' has used up" in str(refusal)
    chain.run(chain.signed(chain.new_call(name="ann")), chain.signed(chain.new_call(name="eve"), account="bank"))
    assert chain.entries == ["a", "a"]
    assert sum(fill(str(name)) for name in range(20)) <= 100 - 43 - 22
    assert not chain.refusal(chain.signed(chain.new_call(encode_call(Governance.approve, Change(threshold=1)))))
    chain.now_ms += PERIOD_MS
    assert fill("eve") == 43


@pytest.mark.parametrize(("length", "lanes", "is_limited"), [(1_000, 1, False), (250, 500, False), (300, 500, True)])
def test_only_long_results_in_new_lanes_take_room(length, lanes, is_limited):
    chain, command = Blocks(max_lane_bytes=1 << 16, max_result_bytes=2_000), encode_call(Diary.zeros, length)
    calls = [chain.new_call(command, lane=str(number % lanes), number=number) for number in range(1, 501)]
    assert bool(chain.run(chain.signed(*calls)).unapplied) is is_limited


def test_a_long_command_fails_without_running():
    with pytest.raises(Rejected) as refusal:
        Blocks(max_command_bytes=50).call(Diary.write, "a" * 50)
    assert refusal.value.code == ErrorCode.COMMAND_TOO_LARGE


@pytest.mark.full
def test_long_results_take_bounded_memory():
    chain = Blocks()
    data = chain.signed(*(chain.new_call(encode_call(Diary.zeros, 4 << 20)) for _ in range(200)))
    tracemalloc.start()
    try:
        chain.application.execute(chain.block(data))
        assert 32 << 20 < tracemalloc.get_traced_memory()[1] < 150 << 20
    finally:
        tracemalloc.stop()


def test_the_caller_of_slow_commands_is_named(caplog, monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.node.block_calls.SLOW_BLOCK_S", 0)
    chain = Blocks()
    chain.run(chain.signed(chain.new_call(name="eve")))
    assert "the calls of 'acme/eve' took" in caplog.text


# --- Evidence and poison ---


class Fragile(Diary):
    is_doomed: bool = False

    @command
    def crash(self) -> None:
        raise MemoryError

    @command
    def doom(self) -> None:
        self.is_doomed = True

    @end_of_block
    def explode(self) -> None:
        if self.is_doomed:
            raise MemoryError

    @on_evidence
    def slash(self, validator: bytes) -> None:
        self.write(validator.hex())


def test_the_class_sees_a_block_that_has_only_evidence():
    chain = Blocks(Fragile)
    chain.run(evidence=[KEYS[1].public_key])
    assert chain.entries == [KEYS[1].public_key.hex()]


@pytest.mark.parametrize(("method", "name"), [(Fragile.crash, "crash"), (Fragile.doom, "explode")])
def test_a_poisonous_call_or_hook_is_named_and_can_be_skipped(method, name, caplog):
    caplog.set_level(logging.DEBUG, "bftkit.application")
    chain = Blocks(Fragile)
    data = chain.signed(chain.new_call(encode_call(method), name="eve"), chain.new_call())
    for skip in ([], [f"1/{name}", f"3-9/{name}", "2/write_in"]):
        with pytest.raises(ApplicationError) as stop:
            (chain := chain.restarted(Fragile, skip=skip)).run(data)
        assert f'skip=["2/{name}"]' in stop.value.__notes__[0]
    assert f"block 2 runs '{method.__name__}' for 'acme/eve'" in caplog.text
    chain = chain.restarted(Fragile, skip=[f"2/{name}"])
    chain.run(data)
    assert chain.entries == ["a"] and getattr(chain.outcomes(data)[0], "code", None) in (
        ErrorCode.SKIPPED if name == "crash" else None,
    )


@pytest.mark.parametrize(("name", "entries", "blocks"), [("write", ["a"], 2), ("count", ["a", "a"], 1)])
def test_a_skipped_call_or_hook_has_no_effect_in_its_block_and_runs_in_the_next(name, entries, blocks):
    chain = Blocks(skip=[f"2/{name}"])
    before = chain.call(Diary.seen)[0]
    for _ in range(2):
        chain.run(chain.signed())
    assert (chain.entries, chain.call(Diary.seen)[0] - before) == (entries, blocks)


@pytest.mark.parametrize("head", [b"\x92\xa5", b"\xdc\0\2\xd9\5", b"\xdd\0\0\0\2\xda\0\5", b"\x92\xdb\0\0\0\5"])
def test_the_name_of_a_call_depends_neither_on_its_encoding_nor_on_its_arguments(head):
    assert name_in(head + b"write\xa1a") == name_in(head + b"write" + b"\x91" * 50_000) == "write"
    assert name_in(head[:-1]) == name_in(b"") == ""


# --- With validators ---


class Replayer:
    """A Byzantine validator's application: it learns each app hash from a correct node, and proposes old payloads."""

    def __init__(self, correct):
        self.correct, self.payload, self.replays = correct, None, 0

    async def tip(self):
        return 0

    async def propose(self, context):
        return self.payload

    async def validate(self, block, pending):
        return True

    async def execute(self, block):
        return Executed(block.height, (await self.correct.validator.block(block.height))[1].result.app_hash)

    async def commit(self, block, certificate):
        self.replays += block.proposer == KEYS[3].public_key and len(block.payload) > 1
        self.payload = block.payload or self.payload


@pytest.mark.anyio
@pytest.mark.full
@pytest.mark.parametrize("depth", [1, 4])
async def test_a_validator_that_proposes_old_transactions_repeats_no_command(depth):
    group = Group(term_ms=0, depth=depth)
    async with group.node(0) as first, group.node(1), group.node(2):
        liar = Replayer(first)
        with closing(group.network.connect(KEYS[3].public_key)) as transport, anyio.fail_after(PATIENCE_S):
            async with Validator(group.config(3), KEYS[3], liar, transport=transport):
                count = 0
                while liar.replays < 3:
                    assert await call(first, Diary.write, str(count)) == (count := count + 1)
        assert await call(first, Diary.read) == [str(number) for number in range(count)]


@pytest.mark.anyio
@pytest.mark.parametrize("max_payload_bytes", [1 << 18, 16 << 20])
async def test_the_longest_call_is_admitted(max_payload_bytes):
    group = Group(1, max_payload_bytes=max_payload_bytes)
    room, wide = command_room(group.genesis), "\U0001f600" * 255
    async with group.node(limits=Limits(max_command_bytes=room)) as node:
        longest = replace(node._lanes.new_call(bytes(room), node.now_ms(), 0, wide), lane=wide, number=2**53 - 1)
        with pytest.raises(Rejected, match="no such command"):
            await node.submit_call(longest, timeout=PATIENCE_S)
