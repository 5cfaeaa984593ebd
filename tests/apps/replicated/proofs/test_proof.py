"""A proof shows what the certified state has, and no forged or altered proof shows anything else."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import cache
from hashlib import sha256
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from bftkit import ConfigurationError, Rejected, Replicated, Table, command
from bftkit.apps.replicated import Caller, ErrorCode, Proof, ProofRequest, encode_call
from bftkit.apps.replicated.execution.blocks import BlockHeader
from bftkit.apps.replicated.execution.lanes import PERIOD_MS, Call, LaneRow, lane_id, row_key
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.execution.user_code import HEADROOM
from bftkit.apps.replicated.state.proof import prove_value
from bftkit.chain import TrustedHeader
from bftkit.core.bounds import unbounded_fields
from bftkit.core.ids import canonical
from tests.apps.replicated.model.hosted import Hosted, run_block
from tests.apps.replicated.proofs.chains import ALICE, KEYS, START_MS, Account, Bank, Chain, code_of

CENTURY = timedelta(days=36_500)
CALL = Call("", "lane", 3, START_MS, encode_call(Bank.deposit, "eve", 5))


def bank(**options: Any) -> Chain:
    chain = Chain(**options)
    chain.deposit("eve", 5)
    return chain


def test_requests_and_proofs_are_bounded_data():
    assert unbounded_fields(Proof) == unbounded_fields(ProofRequest) == []
    proof = bank().prove_row("eve")
    assert Proof.decode(proof.encode()) == proof == msgspec.json.decode(msgspec.json.encode(proof), type=Proof)
    for data in (b"", b"\x91" * 100_000, proof.encode()[:-1]):
        assert code_of(Proof.decode, data) == ErrorCode.PROOF_MALFORMED
    with pytest.raises(TypeError, match="fromhex"):
        Proof.decode(proof.encode().hex())
    for request in ({}, {"row": b"a", "lane": "a"}):
        with pytest.raises(ValueError, match="either a row or a lane"):
            ProofRequest(**request)


def test_a_row_an_absence_a_field_and_a_default_are_proved():
    chain = bank()
    chain.deposit("long", 1, note := "note" * 20_000)
    for key, row in (("eve", Account(5)), ("long", Account(1, note)), ("bob", None)):
        assert chain.prove_row(key).verify(chain.genesis).row(Bank.accounts, key) == row
    for field, value in ((Bank.deposits, 2), (Bank.currency, "EUR")):
        verified = chain.prove_field(field).verify(chain.genesis)
        assert (verified.field(field), verified.trusted.header) == (value, chain.blocks[-1][0])


def test_tables_and_plain_fields_cannot_be_confused():
    chain = bank()
    verified: Any = chain.prove_row("eve").verify(chain.genesis)
    for read, arguments in ((verified.row, (Bank.deposits, "eve")), (verified.field, (Bank.accounts,))):
        with pytest.raises(TypeError, match="expected a"):
            read(*arguments)
    with pytest.raises(TypeError):
        verified.row(Bank.accounts, 7)


def test_a_proof_says_nothing_about_another_key_or_table():
    chain = bank()
    chain.deposit("bob", 9)
    row, absence = (chain.prove_row(key).verify(chain.genesis) for key in ("eve", "ann"))
    for verified, table, key in (
        (row, Bank.accounts, "bob"),
        (row, Bank.debts, "eve"),
        (absence, Bank.accounts, "eve"),
    ):
        assert code_of(verified.row, table, key) == ErrorCode.PROOF_MISMATCH


def test_the_rows_of_another_state_do_not_fit_under_a_certificate():
    chain, forger = bank(), bank()
    forger.deposit("eve", 1_000)
    honest, forged = chain.prove_row("eve"), forger.prove_row("eve")
    mixed = replace(forged, header=honest.header, certificate=honest.certificate)
    assert code_of(mixed.verify, chain.genesis) == ErrorCode.PROOF_MISMATCH
    verified = replace(honest, path=forged.path).verify(chain.genesis)
    assert code_of(verified.row, Bank.accounts, "eve") == ErrorCode.PROOF_MISMATCH


def test_a_long_row_cannot_be_cut_short():
    chain = bank()
    chain.deposit("long", 1, "note" * 10_000)
    proof = chain.prove_row("long")
    verified = replace(proof, path=proof.path[: len(proof.path) // 2]).verify(chain.genesis)
    assert code_of(verified.row, Bank.accounts, "long") == ErrorCode.PROOF_MISMATCH


def test_the_absence_of_a_row_from_the_other_tree_proves_nothing():
    chain = bank()
    chain.record(CALL, canonical(5))
    proof, rows = chain.prove_row("eve"), chain.hosted.machine.rows
    forged = replace(proof, path=prove_value(rows.nodes, rows.trees.library, Bank.accounts.row_of("eve")))
    assert code_of(forged.verify(chain.genesis).row, Bank.accounts, "eve") == ErrorCode.PROOF_MISMATCH
    assert code_of(replace(forged, roots=proof.roots[::-1]).verify, chain.genesis) == ErrorCode.PROOF_MISMATCH


def test_a_proof_needs_a_quorum_of_this_chain():
    chain, twin = bank(), bank(name="a chain with the same keys")
    trusted = chain.prove_row("eve", signers=3).verify(chain.genesis).trusted
    twin.certify()
    for proof in (twin.prove_row("eve"), chain.prove_row("eve", signers=2)):
        assert code_of(proof.verify, chain.genesis) == ErrorCode.PROOF_NOT_FINAL
        assert code_of(proof.verify, trusted, trust_period=CENTURY) == ErrorCode.PROOF_NOT_FINAL


def test_a_majority_certifies_only_for_a_verifier_that_allows_it():
    chain = bank(engine="raft", majority_engines=["raft"])
    proof = chain.prove_row("eve")
    assert code_of(proof.verify, chain.genesis) == ErrorCode.PROOF_NOT_FINAL
    assert proof.verify(chain.genesis, allow_majority=True).row(Bank.accounts, "eve") == Account(5)


def test_the_verifier_follows_each_change_of_the_validators():
    chain = bank()
    first = chain.prove_row("eve").verify(chain.genesis).trusted
    for keys in (KEYS[4:8], KEYS[8:]):
        chain.certify(keys)
    proof = chain.prove_row("eve")
    for changes in ((), proof.changes[:1], proof.changes[1:], proof.changes[::-1]):
        assert code_of(replace(proof, changes=changes).verify, chain.genesis) == ErrorCode.PROOF_NOT_FINAL
    halfway = replace(proof, changes=proof.changes[:1]).advance(first, trust_period=CENTURY)
    assert halfway.header.height == 2
    for trusted in (chain.genesis, first, halfway):
        last = proof.verify(trusted, trust_period=CENTURY).trusted
        assert last.header.height == 4
    assert proof.advance(last, trust_period=CENTURY) == last


def test_replaced_validators_prove_nothing():
    chain, fork = bank(), bank()
    chain.certify(KEYS[4:8])
    trusted = chain.prove_row("eve").verify(chain.genesis).trusted
    fork.deposit("eve", 1_000)
    codes = [code_of(fork.prove_row("eve").verify, trusted, trust_period=CENTURY) for _ in range(3)]
    assert codes == [ErrorCode.PROOF_TOO_OLD, ErrorCode.PROOF_MISMATCH, ErrorCode.PROOF_NOT_FINAL]


def test_an_old_proof_shows_its_height_and_cannot_take_a_verifier_back():
    chain = bank()
    old, unchanged = chain.prove_row("eve"), chain.prove_row("eve")
    chain.deposit("eve", 1)
    new = chain.prove_row("eve")
    assert [each.verify(chain.genesis).trusted.header.height for each in (old, new)] == [1, 3]
    trusted = new.verify(chain.genesis).trusted
    assert code_of(old.verify, trusted, trust_period=CENTURY) == ErrorCode.PROOF_TOO_OLD
    assert new.verify(trusted, trust_period=CENTURY).row(Bank.accounts, "eve") == Account(6)
    second = unchanged.verify(chain.genesis).trusted
    assert old.verify(second, trust_period=CENTURY).trusted == second


def test_a_trusted_header_expires():
    chain = bank()
    trusted = chain.prove_row("eve").verify(chain.genesis).trusted
    proof = chain.prove_row("eve")
    assert code_of(proof.verify, trusted, trust_period=timedelta(days=1)) == ErrorCode.TRUST_EXPIRED
    with pytest.raises(ConfigurationError, match="trust_period"):
        proof.verify(trusted)


# --- Other versions of the class -------------------------------------------------------------------------------------


@dataclass
class OldAccount:
    balance: int = 0


@dataclass
class NewAccount(Account):
    limit: int = 7


def bank_with(**fields: Any) -> Any:
    """Return a class with these fields, each as its type or as its type and default."""
    types = {name: each[0] if isinstance(each, tuple) else each for name, each in fields.items()}
    defaults = {name: each[1] for name, each in fields.items() if isinstance(each, tuple)}
    return type("Bank", (Replicated,), {"__annotations__": types, **defaults})


def test_the_class_of_the_verifier_may_be_older_or_newer():
    chain = Chain()
    chain.deposit("eve", 5, "note")
    verified = chain.prove_row("eve").verify(chain.genesis)
    assert verified.row(bank_with(accounts=Table[str, OldAccount]).accounts, "eve") == OldAccount(5)
    assert verified.row(bank_with(accounts=Table[str, NewAccount]).accounts, "eve") == NewAccount(5, "note", 7)


def test_another_key_type_or_a_missing_table_proves_no_absence():
    chain = bank()
    other = bank_with(accounts=Table[bytes, Account], loans=Table[bytes, Account])
    for table in (other.accounts, other.loans):
        verified = chain.prove_row(b"eve", table).verify(chain.genesis)
        assert code_of(verified.row, table, b"eve") == ErrorCode.PROOF_INCOMPATIBLE


def test_another_default_or_the_length_of_a_table_is_not_the_value_of_a_field():
    chain, other = bank(), bank_with(currency=(str, "USD"), accounts=(int, 0))
    for field in (other.currency, other.accounts):
        assert code_of(chain.prove_field(field).verify(chain.genesis).field, field) == ErrorCode.PROOF_INCOMPATIBLE


def test_a_value_that_an_older_class_cannot_represent_is_incompatible():
    old, new = Enum("Colour", {"RED": 1}), Enum("Colour", {"RED": 1, "BLUE": 2})
    owner = type("Paint", (Bank, bank_with(colour=(new, new.RED))), {})
    chain, field = Chain(owner), bank_with(colour=(old, old.RED)).colour
    chain.hosted.machine.rows.put({field.row: canonical(2)})
    assert code_of(chain.prove_field(field).verify(chain.genesis).field, field) == ErrorCode.PROOF_INCOMPATIBLE


# --- Results ---------------------------------------------------------------------------------------------------------


def test_a_result_is_bound_to_its_caller_lane_number_and_command():
    chain = bank()
    chain.record(CALL, canonical(5))
    verified = chain.prove(lane="lane").verify(chain.genesis)
    assert verified.result(Bank.deposit, ALICE, CALL) == 5
    for method, caller, call in (
        (Bank.deposit, Caller("acme", "bob"), CALL),
        (Bank.deposit, Caller("other", "alice"), CALL),
        (Bank.deposit, ALICE, replace(CALL, lane="other")),
        (Bank.deposit, ALICE, replace(CALL, number=2)),
        (Bank.deposit, ALICE, replace(CALL, command=encode_call(Bank.deposit, "eve", 500))),
        (Bank.count, ALICE, CALL),
    ):
        assert code_of(verified.result, method, caller, call) == ErrorCode.PROOF_MISMATCH
    assert code_of(chain.prove(lane="other").verify(chain.genesis).result, Bank.deposit, ALICE, CALL) == (
        ErrorCode.PROOF_MISMATCH
    )


def test_a_result_is_found_in_the_previous_period_and_for_another_caller():
    chain, bob = bank(), Caller("other", "bob")
    chain.record(CALL, canonical(5), bob)
    chain.time_ms += PERIOD_MS
    assert chain.prove(lane="lane", caller=bob).verify(chain.genesis).result(Bank.deposit, bob, CALL) == 5


def test_a_proved_failure_differs_from_a_failed_proof():
    chain = bank()
    chain.record(CALL, CommandFailure("", "no money", ("Broke",)))
    with pytest.raises(Rejected) as raised:
        chain.prove(lane="lane").verify(chain.genesis).result(Bank.deposit, ALICE, CALL)
    assert (raised.value.code, raised.value.parameters) == (ErrorCode.PROVED_FAILURE, ("Broke", "no money"))


def test_a_row_of_the_application_cannot_pose_as_a_result():
    chain, period = bank(), START_MS // PERIOD_MS
    key = row_key(period, lane_id(ALICE, "lane"))
    row = LaneRow(CALL.number, sha256(CALL.command).digest(), canonical(1_000))
    chain.hosted.machine.rows.put({key: canonical(row)})
    verified = replace(chain.prove(row=key), period=period).verify(chain.genesis)
    assert code_of(verified.result, Bank.deposit, ALICE, CALL) == ErrorCode.PROOF_MISMATCH


@pytest.mark.page("docs/reference/proof-format.md")
def test_the_reference_suffices_to_verify_a_path():
    def digest(*value: Any) -> bytes:
        return sha256(msgspec.msgpack.encode(value)).digest()

    def value_of(root: bytes, key: bytes, path: list[bytes]) -> bytes:
        *summaries, value = path
        slots = [root]
        for summary in summaries:
            assert sha256(summary).digest() in slots
            width = 40 if summary[0] else 32
            slots = [summary[11 + width * place :][:32] for place in range(int.from_bytes(summary[1:3]))]
        assert sha256(len(key).to_bytes(4) + key + value).digest() in slots
        return value

    row, _, field, result = (msgspec.msgpack.decode(each.encode()) for each in samples()[1])
    library, application = row[3]
    assert digest("app hash", [digest("rows", application), digest("library rows", library)]) == row[2][0][5]
    assert value_of(application[0], b"accounts\0\2eve\0\1", row[4]) == canonical({"balance": 5})
    assert value_of(application[0], b"\0bftkit.schema.accounts", row[5])
    assert value_of(application[0], b"\0deposits", field[4]) == canonical(201)
    key = b"period %d/l" % result[6] + digest("acme", "alice", "lane")[:24]
    assert value_of(library[0], key, result[4]) == canonical([3, sha256(CALL.command).digest(), canonical(5)])


# --- Altered proofs --------------------------------------------------------------------------------------------------


@cache
def samples() -> tuple[Chain, list[Proof]]:
    chain = bank()
    for number in range(200):
        chain.deposit(f"customer {number}", 1)
    chain.record(CALL, canonical(5))
    chain.certify(KEYS[2:6])
    proofs = [chain.prove_row("eve"), chain.prove_row("bob"), chain.prove_field(Bank.deposits)]
    return chain, [*proofs, chain.prove(lane="lane")]


def altered(data: st.DataObject, value: Any, donor: Any) -> Any:
    """Change one part of a proof, or replace it with the same part of another proof."""
    if isinstance(value, list | tuple) and value and data.draw(st.integers(0, 5)):
        at = data.draw(st.integers(0, len(value) - 1))
        other = donor[at] if isinstance(donor, list | tuple) and at < len(donor) else None
        return [*value[:at], altered(data, value[at], other), *value[at + 1 :]]
    choices = [donor, None]
    if hasattr(value, "__len__"):
        at = data.draw(st.integers(0, len(value)))
        choices += [value[:at], value[at:], value[:at] + value[at + 1 :], value[: at + 1] + value[at:], value[::-1]]
        if isinstance(value, bytes) and at < len(value):
            choices += [value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]] * 4
    elif isinstance(value, int):
        choices += [not value, value + 1, value - 1]
    return data.draw(st.sampled_from(choices))


@given(st.data())
def test_an_altered_proof_is_rejected_or_says_the_truth(data):
    chain, proofs = samples()
    plain, donor = (msgspec.msgpack.decode(data.draw(st.sampled_from(proofs)).encode()) for _ in range(2))
    for _ in range(data.draw(st.integers(1, 3))):
        plain = altered(data, plain, donor)
    for read, truth in (
        (lambda verified: verified.row(Bank.accounts, "eve"), Account(5)),
        (lambda verified: verified.row(Bank.accounts, "bob"), None),
        (lambda verified: verified.field(Bank.deposits), 201),
        (lambda verified: verified.result(Bank.deposit, ALICE, CALL), 5),
    ):
        with suppress(Rejected):
            verified = Proof.decode(canonical(plain)).verify(chain.genesis)
            assert verified.trusted.header in [header for header, _ in chain.blocks]
            assert read(verified) == truth


# --- In a command ----------------------------------------------------------------------------------------------------


FOREIGN: dict[str, Any] = {}


def below(frames: int, function: Any) -> Any:
    return below(frames - 1, function) if frames else function()


class Auditor(Replicated):
    @command
    def balance(self, trusted: TrustedHeader, proof: Proof) -> int:
        account = proof.verify(trusted, trust_period=timedelta(days=1)).row(Bank.accounts, "eve")
        return account.balance if account else 0

    @command
    def describe(self, data: bytes) -> str:
        try:
            Proof.decode(data)
        except Rejected as error:
            return f"{error} {error.__cause__}"
        return ""

    @command
    def deeply(self, trusted: TrustedHeader, proof: Proof, frames: int) -> bool:
        verified = proof.verify(trusted, trust_period=timedelta(days=1))
        return below(frames, lambda: verified.row(FOREIGN["table"], "eve")) is not None


def run(method: Any, *arguments: Any, time_ms: int = START_MS) -> Any:
    (result,) = run_block(Hosted(Auditor).runner, encode_call(method, *arguments), header=BlockHeader(1, time_ms))
    return result.code if isinstance(result, CommandFailure) else msgspec.msgpack.decode(result)


def test_a_command_measures_the_trust_period_by_the_time_of_its_block():
    chain = bank()
    trusted = chain.prove_row("eve").verify(chain.genesis).trusted
    end_ms, proof = trusted.header.time_ms + 86_400_000, chain.prove_row("eve")
    assert datetime.now(UTC).timestamp() * 1_000 > end_ms
    assert run(Auditor.balance, trusted, proof, time_ms=end_ms - 1) == 5
    assert run(Auditor.balance, trusted, proof, time_ms=end_ms) == ErrorCode.TRUST_EXPIRED


def test_a_command_sees_only_the_code_of_a_failure():
    assert run(Auditor.describe, b"\xc1") == "bftkit.proof_malformed() None"


def test_a_command_that_is_short_of_stack_has_one_result_with_cold_and_warm_caches():
    chain = bank()
    proof = chain.prove_row("eve")
    trusted, outcomes = proof.verify(chain.genesis).trusted, set()
    for frames in range(0, HEADROOM, 7):
        FOREIGN["table"] = table = bank_with(accounts=Table[str, Account]).accounts
        cold = run(Auditor.deeply, trusted, proof, frames)
        proof.verify(chain.genesis).row(table, "eve")
        assert run(Auditor.deeply, trusted, proof, frames) == cold, frames
        outcomes.add(cold)
    assert outcomes == {True, "RecursionError"}
