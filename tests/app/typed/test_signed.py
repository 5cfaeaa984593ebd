"""A relay can neither forge, alter, repeat nor burn a transaction, even with the help of a Byzantine member."""

import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from bftkit import (
    Cluster,
    ConfigurationError,
    Rejected,
    Replicated,
    SignedTransaction,
    SigningKey,
    Table,
    caller,
    command,
    emit,
    encode_call,
    now,
    query,
    schedule,
    sign_transaction,
)
from bftkit.app.execution.blocks import BlockHeader, after_block
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.execution.user_code import CommandRunner
from bftkit.app.typed import schema
from bftkit.app.typed.machine import Interface, TypedMachine
from bftkit.app.typed.procedures import procedure_of
from bftkit.app.typed.replay import KeyedCall, decode_outcome, period_ms
from bftkit.app.typed.signed import transaction_call
from bftkit.core.batch import CommittedBatch
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.testing import Sandbox

ANN, BOB, STRANGER = (SigningKey(bytes([number]) * 32) for number in (1, 2, 3))
CLUSTER, RELAY = b"c" * 32, b"r" * 32


class Coins(Replicated):
    balances: Table[bytes, int]

    def __init__(self) -> None:
        self.balances[ANN.public_key] = self.balances[BOB.public_key] = 100

    @command(open_to_all=True)
    def pay(self, to: bytes, amount: int) -> int:
        if amount == 13:
            raise Rejected("unlucky")
        self.balances[caller()] = self.balances.get(caller(), 0) - amount
        self.balances[to] = self.balances.get(to, 0) + amount
        emit(bytes(1_000))
        return self.balances[caller()]

    @pay.check
    def is_covered(self, to: bytes, amount: int) -> None:
        if not 0 < amount <= self.balances.get(caller(), 0):
            raise Rejected("not covered")

    @command(open_to_all=True)
    def pay_later(self, to: bytes, amount: int, note: Any = None, tip: Decimal = Decimal(0)) -> None:
        schedule(now() + timedelta(seconds=1), Coins.pay, to, amount)

    @pay_later.check
    def is_known(self, to: bytes, amount: int, note: Any = None, tip: Decimal = Decimal(0)) -> None:
        self.is_covered(to, 1)

    @command
    def mint(self, to: bytes, amount: int) -> bytes:
        self.balances[to] = amount
        return caller()

    @command
    def shout(self, size: int) -> None:
        emit(bytes(size))

    @query
    def balance(self, owner: bytes) -> int:
        return self.balances.get(owner, 0)


def signed(amount: int = 5, key: SigningKey = ANN, **fields: Any) -> bytes:
    arguments = f'{{"to": "AAAA", "amount": {amount}}}'
    transaction = replace(SignedTransaction(CLUSTER, key.public_key, "1", 60_000, "pay", arguments), **fields)
    return replace(transaction, signature=key.sign(transaction.statement)).encode()


class Member:
    """Executes whatever a Byzantine origin orders, and reports each outcome as a state or a reason."""

    def __init__(self, kind: type[Coins] = Coins, **limits: int) -> None:
        self.coins, self.limits = kind(), Limits(**limits)
        self.machine = TypedMachine(self.coins)
        self.runner = CommandRunner(self.machine, cluster_id=CLUSTER)

    def run(self, *commands: bytes, at: int = 0, relay: bytes = RELAY, holder: str = "a/gateway") -> list[str]:
        clients = ((relay, len(commands)),)
        self.results = self.runner.run(
            CommittedBatch(0, 1, list(commands), clients, limits=self.limits, time_ms=at, holders=(holder,))
        )
        return [
            each.kind or each.reason.partition(":")[0]
            if isinstance(each, CommandFailure)
            else decode_outcome(each).state.name
            for each in self.results
        ]

    def check(self, command: bytes, at: int = 0) -> str:
        """Return what a relay's query reports for a transaction, or an empty string if it passes."""
        with after_block(BlockHeader(1, at), self.limits):
            answer = self.runner.query(command, 1)
        if isinstance(answer, CommandFailure):
            return answer.reason.partition(":")[0]
        return decode_outcome(answer).state.name if answer else ""

    def refusal(self, command: bytes) -> str:
        """Return the reason, which must be the same before ordering and at execution, and leave no trace."""
        before, reason = self.machine.state_root(), self.check(command)
        assert self.run(command) == [reason]
        assert (self.machine.state_root(), self.runner.emitted.transactions) == (before, [])
        return reason


def test_a_transaction_runs_once_as_its_signer_among_bad_ones():
    member = Member()
    states = member.run(signed()[:-1], signed(60), signed(60), encode_call(Coins.mint, b"x", 1))
    assert states == ["malformed transaction", "EXECUTED", "REPEATED", "EXECUTED"]
    assert (member.runner.emitted.transactions, member.results[-1]) == ([1], canonical(RELAY))
    assert member.check(signed(60)) == "REPEATED"
    assert member.run(signed(60), relay=b"s" * 32, holder="b/other") == ["REPEATED"]
    assert member.coins.balances[ANN.public_key] == 40


def test_no_byte_can_be_altered():
    member, data = Member(), signed()
    for index, byte in enumerate(data):
        for flip in (1, 32, 128):
            assert member.run(data[:index] + bytes([byte ^ flip]) + data[index + 1 :]) != ["EXECUTED"]
    assert member.run(data) == ["EXECUTED"]


def test_forged_and_foreign_transactions_are_refused():
    member, identity = Member(), (1).to_bytes(32, "little")
    weak = replace(SignedTransaction.decode(signed()), signer=identity, signature=identity + bytes(32))
    assert member.refusal(weak.encode()) == "invalid signature"
    assert member.refusal(signed(key=STRANGER, signer=ANN.public_key)) == "invalid signature"
    assert member.refusal(signed() + b"00" * 96) == "malformed transaction"
    assert member.refusal(signed(cluster_id=b"d" * 32)) == "wrong cluster"
    assert member.refusal(signed(arguments="{" + " " * 20_000 + "}")) == "transaction too large"


def test_only_open_commands_are_reachable():
    class Later(Coins):
        @command(open_to_all=True, retired=True)
        def pay(self, to: bytes, amount: int) -> int:
            return 0

        @command
        def pay_later(self, to: bytes, amount: int, note: Any = None, tip: Decimal = Decimal(0)) -> None:
            pass

    for method in ("mint", "balance", "pay", "pay_later", "bftkit.once"):
        assert Member(Later).refusal(signed(method=method)) == "no such open command"


def test_the_check_guards_every_way_to_an_open_command():
    member, call = Member(), encode_call(Coins.pay, b"x", 5)
    assert member.refusal(signed(key=STRANGER)) == "not covered"
    assert member.run(call, canonical(KeyedCall(b"k", 0, call))) == ["not covered"] * 2
    member.run(*(signed(60, method="pay_later", nonce=nonce) for nonce in "12"))
    member.run(at=1_000)
    assert member.coins.balances[ANN.public_key] == 40


def test_a_refused_signer_leaves_no_row_in_a_block_with_records():
    first, second = Member(), Member()
    first.run(signed())
    second.run(signed(), signed(key=STRANGER))
    assert first.machine.state_root() == second.machine.state_root()


def test_a_rejection_by_the_command_is_final():
    member = Member()
    assert member.run(signed(13), signed(13)) == ["unlucky", "REPEATED"]
    assert member.runner.emitted.transactions == [0]
    member.run(signed(13))
    assert member.runner.emitted.transactions == []


def test_a_nonce_belongs_to_one_transaction_of_one_signer():
    member = Member()
    assert member.run(signed(), signed(6), signed(key=BOB)) == ["EXECUTED", "REUSED", "EXECUTED"]
    assert [member.check(each) for each in (signed(), signed(6), signed(nonce="2"))] == ["REPEATED", "REUSED", ""]


def test_a_transaction_is_never_valid_for_longer_than_its_record():
    times = sorted(period_ms(Limits()) * period + offset for period in range(1, 6) for offset in (-1, 0, 1))
    for expires_ms in times:
        member = Member()
        states = [member.run(signed(expires_ms=expires_ms), at=at)[0] for at in (0, *times)]
        assert states.count("EXECUTED") == 1


def test_an_expired_transaction_is_refused():
    assert Member().check(signed(), at=60_000) == "LATE"
    assert Member().run(signed(), at=60_000) == ["LATE"]
    assert Member(clock_ms=0).refusal(signed()) == "agreed time is disabled"


def test_a_relay_cannot_burn_a_transaction():
    member, shouts = Member(), [encode_call(Coins.shout, (1 << 20) - 32)] * 16
    assert "events" in member.run(*shouts, signed())[-1]
    assert "no such command" in member.run(canonical(KeyedCall(b"1", 0, signed())))[0]
    assert member.run(signed()) == ["EXECUTED"]


def test_a_full_block_does_not_burn_an_idempotency_key():
    member, call = Member(), canonical(KeyedCall(b"1", 0, encode_call(Coins.shout, 1_000)))
    assert "event" in member.run(*[encode_call(Coins.shout, (1 << 20) - 32)] * 16, call)[-1]
    assert member.run(call) == ["EXECUTED"]


def test_a_signer_cannot_exhaust_its_relay():
    member, flood = Member(replay_bytes=14_000), [signed(1, nonce=str(number)) for number in range(20)]
    assert member.run(*flood, signed(key=BOB))[-2:] == ["NO_ROOM", "EXECUTED"]
    assert member.run(flood[-1], holder="b/gateway") == ["EXECUTED"]


@pytest.mark.parametrize(
    "members",
    [
        '"to": "AAAA"',
        '"to": "AAAA=", "amount": 1',
        '"to": "AAAA", "amount": 1, "amount": 2',
        '"to": "AAAA", "amount": 1, "more": 2',
        '"to": "AAAA", "amount": 1e999999999',
        '"to": "AAAA", "amount": true',
        '"to": "AAAA", "amount": 1, "note": "\\ud800"',
        '"to": "AAAA", "amount": 1, "tip": "NaN"',
        '"to": "AAAA", "amount": 1, "tip": ' + "9" * 5_000,
        *('"to": "AAAA", "amount": 1, "note": ' + "[" * depth + "]" * depth for depth in (70, 600, 7_000)),
    ],
    ids=len,
)
def test_invalid_arguments_have_one_result(members):
    assert Member().refusal(signed(method="pay_later", arguments=f"{{{members}}}")) == "invalid arguments"


def test_the_number_of_values_is_limited():
    def run(note: str) -> list[str]:
        return Member().run(signed(method="pay_later", arguments=f'{{"to": "", "amount": 1, "note": {note}}}'))

    assert run(str([0] * 253)) == run('"' + r"\":,[{" * 1_000 + '"') == ["EXECUTED"]
    for note in (str([0] * 254), rf'["\\", {[0] * 300}, ""]', '{"' + r"0\u002c" * 300 + '" : 0}'):
        assert run(note) == ["invalid arguments"]


def test_the_unicode_version_of_the_interpreter_does_not_matter():
    for digit in ("\u0661", "\U00011f51"):  # the second is a digit since Python 3.12
        data = signed(method="pay_later", arguments=f'{{"to": "", "amount": 1, "tip": "{digit}"}}')
        with pytest.raises(Rejected, match="invalid arguments"):
            transaction_call(SignedTransaction.decode(data), procedure_of(Coins.pay_later))
        assert Member().refusal(data) == "invalid arguments"


def test_the_digit_limit_of_the_interpreter_does_not_matter():
    data = signed(method="pay_later", arguments='{"to": "", "amount": 1, "tip": ' + "9" * 700 + "}")
    expected, limit = Member().run(data), sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(640)
    try:
        assert Member().run(data) == expected == ["invalid arguments"]
    finally:
        sys.set_int_max_str_digits(limit)


class Veto(Replicated):
    @Coins.pay.check
    def never(self, to: bytes, amount: int) -> None:
        raise Rejected("vetoed")


class NewCoins(Coins, name="Coins", version=2, previous=Coins):
    veto: Veto

    @command(open_to_all=True)
    def mint(self, to: bytes, amount: int) -> bytes:
        return caller()

    @mint.check
    def always(self, to: bytes, amount: int) -> None:
        pass


def test_a_new_program_opens_and_checks_nothing_before_the_upgrade():
    member = Member(NewCoins)
    member.machine.begin(1)
    assert member.run(signed(method="mint"), signed()) == ["no such open command", "EXECUTED"]
    member.machine.schema.upgrade(member.machine.interface.program, migrate=lambda: True)
    assert member.run(signed(method="mint", nonce="2"), signed(nonce="3")) == ["EXECUTED", "vetoed"]


class LaterCoins(NewCoins, name="Coins", version=2, previous=Coins):
    @command(open_to_all=True, retired=True)
    def pay(self, to: bytes, amount: int) -> int:
        return 0


def test_a_transaction_keeps_its_outcome_when_its_command_is_retired():
    member = Member(LaterCoins)
    member.machine.begin(1)
    assert member.run(signed()) == ["EXECUTED"]
    member.machine.schema.upgrade(member.machine.interface.program, migrate=lambda: True)
    assert [member.check(signed()), *member.run(signed(), signed(6))] == ["REPEATED", "REPEATED", "REUSED"]
    assert member.refusal(signed(nonce="2")) == "no such open command"


def test_an_open_command_keeps_its_check():
    class Unchecked(Coins):
        @command(open_to_all=True)
        def mint(self, to: bytes, amount: int) -> bytes:
            return caller()

    with pytest.raises(ConfigurationError, match=r"Unchecked\.mint has no check"):
        Interface(Unchecked)
    (difference,) = schema.differences(Interface(NewCoins).program.schema, Interface(Coins).program.schema)
    assert "mint has open_to_all=True" in difference


def test_signing_refuses_what_the_cluster_would_misread():
    arguments = {"to": b"x", "amount": 1}
    with pytest.raises(TypeError, match="is not open"):
        sign_transaction(ANN, CLUSTER, Coins.mint, arguments)
    with pytest.raises(TypeError, match="JSON cannot represent"):
        sign_transaction(ANN, CLUSTER, Coins.pay_later, arguments | {"note": b"bytes"})
    with pytest.raises(Rejected, match="malformed transaction"):
        sign_transaction(ANN, CLUSTER, Coins.pay, arguments, nonce="1\n2")


class Item(msgspec.Struct):
    due: datetime
    parts: dict[tuple[int, str], float] = {}


def test_a_sandbox_relays_structured_arguments():
    class Orders(Replicated):
        @command(open_to_all=True)
        def order(self, extras: list[int] | None = None, *, item: Item, count: int) -> tuple[Item, int, bytes]:
            return item, count, caller()

        @order.check
        def always(self, extras: list[int] | None = None, *, item: Item, count: int) -> None:
            pass

    sandbox = Sandbox(Orders(), time=datetime.now(UTC))
    item = Item(sandbox.now, {(1, "é\n"): 0.1})
    transaction = sign_transaction(ANN, sandbox.cluster_id, Orders.order, {"item": item, "count": 1 << 80})
    assert sandbox.relay(Orders.order, transaction) == (item, 1 << 80, ANN.public_key)
    with pytest.raises(Rejected, match="wrong method"):
        sandbox.relay(Coins.pay, transaction)
    sandbox.advance(timedelta(hours=3))
    with pytest.raises(Rejected, match="expired"):
        sandbox.relay(Orders.order, transaction)


@pytest.mark.anyio
async def test_a_block_names_the_signer_of_a_relayed_transaction():
    async with Cluster.in_memory(1, Coins, engine="raft") as cluster:
        transaction = sign_transaction(ANN, cluster.cluster_id, Coins.pay, {"to": b"x", "amount": 60})
        for _ in range(2):
            assert await cluster.within(60).relay(Coins.pay, transaction) == 40
            block = await cluster.block_at(await cluster.newest_height(timeout=60), timeout=60)
            assert block.callers == (ANN.public_key,)
