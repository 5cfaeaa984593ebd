"""A `Caller` is an ordinary value: a key, a row, an argument, a result, and a part of an event."""

from dataclasses import dataclass
from datetime import timedelta
from random import Random
from typing import Annotated

import pytest

from bftkit import Caller, Index, Replicated, Table, caller, command, emit, now, query, schedule
from bftkit.apps.replicated import Limits
from bftkit.apps.replicated.execution.blocks import BlockHeader
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.export.files import read_export, write_export
from bftkit.apps.replicated.export.lines import parse_line
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import encode_call, procedure_of
from bftkit.apps.replicated.model.samples import random_call
from bftkit.core.ids import DECODE_ERRORS
from bftkit.testing import Sandbox
from tests.apps.replicated.model.hosted import Hosted, run_block

ANN, BOB, KEY = Caller("acme", "ann/2"), Caller("acme"), Caller("ab" * 32)


@dataclass
class Delegated:
    source: Caller
    target: Caller


class Proxies(Replicated, events=[Delegated]):
    proxies: Table[Caller, Caller]
    pairs: Table[tuple[Caller, int], None]
    last: Caller | None = None

    @command
    def delegate(self, target: Caller) -> Caller:
        self.proxies[caller()], self.pairs[caller(), 1], self.last = target, None, caller()
        emit(Delegated(caller(), target))
        schedule(now() + timedelta(days=1), Proxies.delegate, target)
        return caller()

    @query
    def of_account(self, account: str) -> list[str]:
        return [f"{key.name}>{value}" for key, value in self.proxies.items(prefix=(account,))]


def test_a_caller_shows_its_account_and_name_and_only_a_key_has_a_key():
    assert [str(each) for each in (ANN, BOB, KEY)] == ["acme/ann/2", "acme", "ab" * 32]
    assert [each.key for each in (ANN, Caller("ab" * 16), KEY)] == [None, None, b"\xab" * 32]


def test_a_caller_keeps_its_class_wherever_it_is_stored_or_sent():
    sandbox = Sandbox(proxies := Proxies())
    for sandbox.caller in (ANN, BOB, ("globex", "eve")):
        assert repr(sandbox.call(Proxies.delegate, KEY)) == repr(Caller(*sandbox.caller))
    assert sandbox.call(Proxies.of_account, "acme") == [f">{KEY}", f"ann/2>{KEY}"]
    assert repr((next(iter(proxies.pairs)), proxies.last)) == repr(((BOB, 1), Caller("globex", "eve")))
    assert repr(sandbox.emitted(Delegated)[0]) == repr(Delegated(ANN, KEY))


def test_an_index_finds_rows_by_caller():
    class Log(Replicated):
        rows: Annotated[Table[int, Delegated], Index("source")]

        @command
        def add(self) -> int:
            self.rows[len(self.rows)] = Delegated(caller(), KEY)
            return len(list(self.rows.filter(source=caller())))

    sandbox, counts = Sandbox(Log()), []
    for sandbox.caller in (ANN, BOB, ANN, BOB, ANN):
        counts.append(sandbox.call(Log.add))
    assert counts == [1, 1, 2, 2, 3]


def test_a_key_must_have_both_parts():
    with pytest.raises(TypeError, match="expected a tuple of 2 items, got 1"):
        Proxies().proxies["acme",] = ANN  # type: ignore[index]  # the mistake that is tested


def test_random_calls_contain_valid_callers():
    (result,) = run_block(Hosted(Proxies).runner, random_call(procedure_of(Proxies.delegate), Random(0)))
    assert not isinstance(result, CommandFailure)


def test_an_export_keeps_the_callers_of_rows_and_timers(tmp_path):
    source, target = Hosted(Proxies), TypedMachine(Proxies())
    source.machine.begin(1)
    for each in (ANN, BOB, KEY):
        run_block(source.runner, encode_call(Proxies.delegate, ANN), caller=each)
    write_export(tmp_path / "first", source.machine, BlockHeader(1), Limits())
    target.rows.clear()
    read_export(tmp_path / "first", target, Limits(), lambda: None)
    assert dict(target.digests()) == dict(source.machine.digests())


@pytest.mark.parametrize("text", [b'""', b'"Acme"', b'"/ann"', b'["acme", "ann"]'])
def test_a_timer_with_an_invalid_caller_is_not_imported(text):
    with pytest.raises(DECODE_ERRORS, match="caller"):
        parse_line(b'{"timer": 1, "due": "2030-01-01T00:00:00Z", "command": "a", "arguments": {}, "caller": %s}' % text)
