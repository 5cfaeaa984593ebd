"""Code of the application that runs while a value is encoded or decoded fails its call, and stops no member."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum

import msgspec
import pytest

from bftkit import Cluster, CommandFailed, ConfigurationError, Rejected, Replicated, Table, command, now, query
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.batteries.counter import Counter
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.execution.user_code import CommandRunner, failure_of
from bftkit.apps.replicated.model.encoding import MAX_DEPTH, _map_header, is_nested_too_deep
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.core.ids import canonical
from tests.apps.replicated.model.hosted import Hosted, run_block

RAISED: list[BaseException] = []
"""What the types below raise from now on; it stands for a rule that depends on the agreed time."""


def raise_if_due() -> None:
    for error in RAISED:
        raise error


@dataclass
class Offer:
    until: datetime

    def __post_init__(self):
        if self.until < now():
            raise ValueError("an offer must end in the future")


class Price(msgspec.Struct):
    amount: int
    since: datetime

    def __post_init__(self):
        raise_if_due()


class Rounded(msgspec.Struct):
    amount: int

    def __post_init__(self):
        if self.amount > 100:
            self.amount /= 1


class Grade(Enum):
    GOOD = 1

    @classmethod
    def _missing_(cls, value):
        raise_if_due()
        member = object.__new__(cls)
        member._name_, member._value_ = "OTHER", value
        return member


class Market(Replicated):
    offers: Table[str, Offer]
    prices: Table[str, list[Price]]
    rounded: Table[str, Rounded]
    grades: Table[str, Grade]

    @command
    def offer(self) -> None:
        self.offers["tea"] = Offer(now() + timedelta(hours=1))

    @command
    def fill(self) -> None:
        self.prices.update(small=[Price(1, datetime(2030, 1, 1))], large=[Price(2**70, datetime(2030, 1, 1))])
        self.rounded["tea"], self.grades["tea"] = Rounded(1), Grade(2)

    @command
    def pop(self, table: str, key: str) -> None:
        getattr(self, table).pop(key)

    @query
    def look(self, table: str, key: str) -> None:
        getattr(self, table).get(key)

    @command
    def set_rounded(self, amount: int) -> None:
        self.rounded["tea"].amount = amount

    @command
    def year_of(self, timestamp: int) -> int:
        return datetime.fromtimestamp(timestamp, UTC).year


def filled() -> Hosted:
    RAISED.clear()
    market = Hosted(Market)
    assert market.call(Market.fill) is None
    return market


@pytest.mark.anyio
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_a_row_that_has_aged_fails_the_call_that_reads_it(engine):
    async with Cluster.in_memory(4, Market, engine=engine) as cluster:
        await cluster.within(60).call(Market.offer)
        await cluster.advance(timedelta(hours=2), timeout=60)
        with pytest.raises(CommandFailed, match="ValueError"):
            await cluster.within(60).call(Market.pop, "offers", "tea")
        for node in cluster.nodes:
            await node.within(60).call(Market.offer)


@pytest.mark.parametrize("row", [("prices", "small"), ("prices", "large"), ("grades", "tea")], ids="-".join)
@pytest.mark.parametrize(
    "error",
    [ValueError(), TypeError(), KeyError(), Rejected("no"), ValueError("got `ext`"), msgspec.ValidationError("own")],
    ids=repr,
)
def test_any_exception_while_a_row_is_decoded_fails_only_the_call(row, error):
    market = filled()
    RAISED.append(error)
    assert isinstance(market.call(Market.pop, *row), CommandFailure)
    assert isinstance(market.call(Market.look, *row), CommandFailure)
    RAISED.clear()
    assert market.call(Market.pop, *row) is None


def test_no_row_is_stored_that_cannot_be_read():
    market = filled()
    assert market.call(Market.set_rounded, 101) == CommandFailure("TypeError")
    assert market.call(Market.pop, "rounded", "tea") is None


def test_a_row_of_another_program_still_stops_the_node():
    market = filled()
    market.machine.rows.put({Market.prices.row_of("small"): canonical([{"amount": "one"}])})
    with pytest.raises(ConfigurationError, match="another program has written"):
        market.call(Market.pop, "prices", "small")


def test_a_timestamp_out_of_range_is_not_a_fault_of_the_machine():
    assert isinstance(filled().call(Market.year_of, 2**62), CommandFailure)


class Unprintable(Exception):
    def __repr__(self):
        raise RuntimeError


@pytest.mark.parametrize("error", [Rejected("\udcff"), Rejected(7), Unprintable()], ids=["surrogate", "number", "repr"])
def test_the_refusal_of_any_check_can_be_sent(error):
    class Picky(Counter):
        @Counter.add.check
        def refuse(self, number: int) -> None:
            raise error

    (failure,) = run_block(CommandRunner(TypedMachine(Picky())), encode_call(Counter.add, 1))
    assert msgspec.msgpack.decode(canonical(failure), type=CommandFailure) == failure


def test_no_method_of_a_reason_runs_outside_its_command():
    class Translated(str):
        def __getitem__(self, language):
            raise KeyError(language)

    assert failure_of(Rejected(Translated("no"))) == CommandFailure("", "no")


@pytest.mark.parametrize("size", [1, 15, 16, pytest.param(70_000, marks=pytest.mark.full)])
@pytest.mark.parametrize(("depth", "is_too_deep"), [(MAX_DEPTH, False), (MAX_DEPTH + 1, True)])
def test_the_nesting_of_a_map_is_measured_without_hashing_its_keys(size, depth, is_too_deep):
    empty_map, nested = b"\x80", b"\x91" * depth + b"\0"  # no dict could have a map as its key
    assert is_nested_too_deep(_map_header(size) + empty_map * (2 * size - 1) + nested) == is_too_deep


@pytest.mark.parametrize(("depth", "is_too_deep"), [(MAX_DEPTH, False), (MAX_DEPTH + 1, True)])
def test_no_format_of_msgpack_hides_or_adds_nesting(depth, is_too_deep):
    values = [None, True, False, 0.1, msgspec.Raw(b"\xca" + b"\x91" * 4)]
    values += [sign * 2**bits for sign in (1, -1) for bits in range(64)]
    for size in (0, 1, 2, 3, 4, 8, 15, 16, 31, 32, 256, 65_536):
        values += ["a" * size, b"\x91" * size, msgspec.msgpack.Ext(1, b"\x91" * size), [0] * size]
    nested = msgspec.Raw(b"\x91" * depth + b"\0")
    for value in values:
        assert is_nested_too_deep(msgspec.msgpack.encode([value, nested])) == is_too_deep
