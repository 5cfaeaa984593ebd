"""A call that reads a clock, randomness or the environment fails, and leaves no trace in the state."""

import time
from dataclasses import dataclass

import pytest

from bftkit import ConfigurationError, Rejected, Replicated, Table, command
from bftkit.apps.replicated import ErrorCode
from bftkit.apps.replicated.execution.results import with_place
from bftkit.apps.replicated.execution.rules import FIRST_RULES, following
from bftkit.testing import Sandbox
from tests.apps.replicated.model.guard.classes import act, load, source_of
from tests.apps.replicated.model.hosted import Hosted

CLOCK, RANDOM, MACHINE = ErrorCode.READS_CLOCK, ErrorCode.USES_RANDOMNESS, ErrorCode.READS_ENVIRONMENT

DATACLASS = "@dataclasses.dataclass\nclass Order:\n    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)"
SETTINGS = "@dataclasses.dataclass\nclass Settings:\n    fee: int"
STRUCT = "class Order(msgspec.Struct):\n    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)"
PAGING = "class Paging:\n    fee = int(os.getenv('SHOP_PAGE', '10'))\n    step = 1"
ROLES = "ROLES = {'clerk', 'guest'}\n"
TIERS = "TIERS = {'guest': 1, 'clerk': 2}\n"

MISTAKES = [
    (CLOCK, "value = datetime.now(UTC)", ""),
    (CLOCK, "value = dt.date.today()", ""),
    (CLOCK, "value = time.time_ns()", ""),
    (CLOCK, "value = time.strftime('%S')", ""),
    (CLOCK, "value = tick()", "from time import monotonic as tick"),
    (CLOCK, "value = clock()", "clock = datetime.now"),
    (CLOCK, "value = clock()", "clock = functools.partial(datetime.now, UTC)"),
    (CLOCK, "value = CLOCKS['wall']()", "CLOCKS = {'wall': time.time}"),
    (CLOCK, "value = stamp()", "def stamp(clock=time.time): return clock()"),
    (CLOCK, "value = stamp()", "def wrap(clock): return lambda: clock()\nstamp = wrap(time.time)"),
    (CLOCK, "value = Clock.read()", "class Clock:\n    read = staticmethod(time.time)"),
    (CLOCK, "value = CLOCK.at", "class Clock:\n    at = property(lambda self: time.time())\nCLOCK = Clock()"),
    (CLOCK, "value = CLOCK.read()", "class Clock: pass\nCLOCK = Clock()\nCLOCK.read = time.time"),
    (CLOCK, "value = stamp()", "@functools.cache\ndef stamp(): return time.time()"),
    (CLOCK, "value = getattr(time, 'time')()", ""),
    (CLOCK, "clock = time.time\nvalue = clock()", ""),
    (CLOCK, "from time import time as clock\nvalue = clock()", ""),
    (CLOCK, "import time as module\nvalue = module.time()", ""),
    (CLOCK, "try:\n    value = time.time()\nexcept Exception:\n    value = 0", ""),
    (CLOCK, "try:\n    value = time.time()\nexcept:\n    value = 0", ""),
    (CLOCK, "try:\n    value = time.time()\nfinally:\n    raise ValueError", ""),
    (RANDOM, "value = random.random()", ""),
    (RANDOM, "value = sorted('abc', key=lambda _: random.random())", ""),
    (RANDOM, "value = list(map(random.randrange, [9, 9]))", ""),
    (RANDOM, "value = random.Random().random()", ""),
    (RANDOM, "value = random.SystemRandom().random()", ""),
    (RANDOM, "value = DICE.random()", "DICE = random.Random(1)"),
    (RANDOM, "value = secrets.token_hex()", ""),
    (RANDOM, "value = os.urandom(4)", ""),
    (RANDOM, "value = hash('a')", ""),
    (RANDOM, "value = Order()", DATACLASS),
    (RANDOM, "value = Order()", STRUCT),
    (RANDOM, "value = Order()", STRUCT.replace("uuid.uuid4", "lambda: uuid.uuid4()")),
    (MACHINE, "value = os.environ.get('HOME')", ""),
    (MACHINE, "value = 'HOME' in os.environ", ""),
    (MACHINE, "value = 'HOME' in variables", "from os import environ as variables"),
    (MACHINE, "value = os.getenv('HOME')", ""),
    (MACHINE, "value = os.getpid()", ""),
    (MACHINE, "value = id(self)", ""),
    (MACHINE, "value = open(__file__).read()", ""),
    (MACHINE, "value = pathlib.Path(__file__).read_text()", ""),
    (MACHINE, "value = datetime.fromtimestamp(0)", ""),
    (MACHINE, "value = datetime(2030, 1, 1).timestamp()", ""),
    (MACHINE, "value = datetime(2030, 1, 1, tzinfo=UTC).astimezone()", ""),
    (CLOCK, "value = STARTED", "STARTED = time.time()"),
    (CLOCK, "value = YEAR", "TODAY: date = date.today()\nYEAR = TODAY.year"),
    (CLOCK, "value = STARTED", "def stamp(): return time.time()\nSTARTED = stamp()"),
    (CLOCK, "value = stamp()", "def stamp(at=time.time()): return at"),
    (RANDOM, "value = Keys.SALT", "class Keys:\n    SALT = secrets.token_hex()"),
    (MACHINE, "value = FEE", "FEE = int(os.environ.get('FEE', '1'))"),
    (MACHINE, "value = FEE", "if os.getenv('CHEAP'):\n    FEE = 1\nelse:\n    FEE = 2"),
    (MACHINE, "value = FEES['a']", "FEES = {}\nFEES['a'] = os.getenv('FEE')"),
    (MACHINE, "value = SETTINGS.fee", SETTINGS + "\nSETTINGS = Settings(os.getenv('FEE'))"),
    (MACHINE, "value = S.fee", f"{SETTINGS} = dataclasses.field(default_factory=os.getpid)\nS = Settings()"),
    (MACHINE, "value = S.fee", "class Settings:\n    def __init__(self): self.fee = os.getenv('FEE')\nS = Settings()"),
    (MACHINE, "value = fee()", "@functools.cache\ndef fee(): return os.getenv('FEE')\nfee()"),
    (MACHINE, "value = H.fee()", "import types\nH = types.SimpleNamespace(fee=lambda: os.getenv('FEE'))"),
    (MACHINE, "value = A.__subclasses__()[0].f()", "class A: pass\nclass B(A):\n    def f(): return os.getpid()"),
    (MACHINE, "value = A().f(1)", "class A:\n    @functools.singledispatchmethod\n    def f(self, _): os.getpid()"),
    (RANDOM, "value = ROLES[0]", "ROLES = list({'clerk', 'guest'})"),
    (RANDOM, "value = CODES['a']", "NAMES = {'a', 'b'}\nCODES = {name: code for code, name in enumerate(NAMES)}"),
    (RANDOM, "value = ALL", f"{ROLES}ALL = [*ROLES, 'owner']"),
    (RANDOM, "value = ALL", f"{ROLES}ALL = tuple(ROLES.union('x') | {{'owner'}})"),
    (RANDOM, "value = ALL", f"{ROLES}ALL = list(map(str.upper, ROLES))"),
    (RANDOM, "value = ALL", f"{ROLES}ALL = []\nfor each in ROLES: ALL.append(each)"),
    (RANDOM, "value = ALL", f"{ROLES}ZEROS = dict.fromkeys(ROLES)\nALL = list(ZEROS.keys())"),
    (RANDOM, "value = HINT", ROLES + "HINT = f'use one of {ROLES}'"),
    (RANDOM, "value = Staff.ALL", "class Staff:\n    ROLES = frozenset('ab')\n    ALL = tuple(ROLES)"),
    (MACHINE, "value = FEES['a']", "FEES = frozendict(a=os.getenv('FEE'))"),
    (MACHINE, "value = RATE", "import fractions\nRATE = fractions.Fraction(os.getenv('RATE', '1/2'))"),
    (MACHINE, "value = MODE", "class Mode(enum.Enum):\n    LIVE = 'live'\nMODE = Mode(os.getenv('SHOP_MODE', 'live'))"),
    (CLOCK, "value = ZONE", "ZONE = datetime.now().astimezone().tzinfo"),
    (CLOCK, "value = [each() for each in RULES]", "RULES = {lambda: time.time(): 'too late'}"),
    (CLOCK, "value = [each() for each in RULES]", "RULES = {lambda: time.time()}"),
    (CLOCK, "value = globals()['on_' + 'sale']()", "def on_sale(): return time.time()"),
    (CLOCK, "try:\n    raise ExceptionGroup('', [KeyError(), TypeError()])\nexcept* KeyError:\n    time.time()", ""),
]

CORRECT = [
    ("value = random.Random(7).randrange(100)", "", "41"),
    ("value = time.gmtime(0).tm_year", "", "1970"),
    ("value = datetime.fromtimestamp(0, UTC).timestamp()", "", "0.0"),
    ("value = datetime(2030, 1, 1, tzinfo=UTC).astimezone(tz=UTC).year", "", "2030"),
    ("value = datetime(2030, 1, 1, 9).time().hour", "", "9"),
    ("value = uuid.uuid5(uuid.NIL, 'a').version", "", "5"),
    ("value = isinstance(random.Random(1), random.Random)", "", "True"),
    ("value = pathlib.PurePath('a/b').name", "", "'b'"),
    ("value = Door().open()", "class Door:\n    def open(self): return 'open'", "'open'"),
    ("id = open = 3\nvalue = id + open", "", "6"),
    ("value = len({Key(), Key()})", "class Key:\n    def __hash__(self): return hash('a')", "2"),
    ("value = len({Key('a')})", "@dataclasses.dataclass(frozen=True)\nclass Key:\n    name: str", "1"),
    ("value = Order(uuid.NIL).id.int", STRUCT, "0"),
    ("value = stamp(5)", "def stamp(at=None): return at or time.time()", "5"),
    ("value = stamp(5)", "def stamp(at=time.time()): return at", "5"),
    ("import logging\nvalue = logging.getLogger('shop').warning('sold')", "", "None"),
    ("value = SIZE > 0", "SIZE = len(pathlib.Path(__file__).read_text())", "True"),
    ("step = 2\nvalue = t'{1!r:>3}{2}{3!a}'.interpolations[::step][0].conversion", "", "'r'"),
    ("match {'a': [1, 2]}:\n    case {'a': [_, *value]}: pass", "", "[2]"),
    ("try:\n    raise ExceptionGroup('', [KeyError()])\nexcept* KeyError:\n    value = 1", "", "1"),
    ("value = 1\nother = lambda: value\ndel value\nvalue = 2\nvalue = other()", "", "2"),
    ("value = list(both([1]))", "def both[T](items: list[T]):\n    yield from items\n    yield 2", "[1, 2]"),
    ("value = [*each for each in ([1], [2])] + [*{*each for each in ('b', 'a')}]", "", "[1, 2, 'a', 'b']"),
    ("value = ROLES", "ROLES = sorted(list({'clerk', 'guest'}))", "['clerk', 'guest']"),
    ("value = TABLE['one']()", "def stamp(): return time.time()\nTABLE = dict(one=lambda: 1, stamp=stamp)", "1"),
    ("value = Settings(10).fee + Paging.step", f"{SETTINGS}\n{PAGING}", "11"),
    ("value = 1 if self else export()", "def export():\n    import shop_missing_module", "1"),
    ("value = F._fields", "class Form:\n    __slots__ = ('_fields',)\nF = Form()\nF._fields = 1", "1"),
    ("value = days(400)", "@functools.cache\ndef days(n): return n and 1 + days(n - 1)", "400"),
    ("value = ALL", f"{ROLES}ALL = list(ROLES)\nALL.sort()", "['clerk', 'guest']"),
    ("value = ALL", f"{ROLES}ALL = [*ROLES]\nALL = tuple(sorted(ALL))", "('clerk', 'guest')"),
    ("value = 'clerk' in ALL", f"{ROLES}ALL = [*ROLES]\nALL = frozenset(ALL)", "True"),
    ("value = len(ALL)", ROLES + "ALL = {*map(str.upper, ROLES)}", "2"),
    ("value = RATE + Z['clerk']", f"{ROLES}Z = dict.fromkeys(ROLES, 1)\nRATE = Z['guest']", "2"),
    ("value = [*Z]", f"{ROLES}Z = dict.fromkeys(ROLES)\nZ = dict(sorted(Z.items())[::-1])", "['guest', 'clerk']"),
    ("value = [*TIERS]", f"{ROLES}{TIERS}for each in ROLES: TIERS[each] = 0", "['guest', 'clerk']"),
    ("value = [*FREE]", f"{ROLES}{TIERS}FREE = TIERS | dict.fromkeys(ROLES, 0)", "['guest', 'clerk']"),
    ("value = 1", "STARTED = time.time()", "1"),
    ("value = FIRST", "FIRST = random.Random(7).randrange(100)", "41"),
    ("value = FEE", "FEE = 1\nif __name__ == '__main__':\n    port = os.getenv('PORT')", "1"),
]


@pytest.mark.parametrize(("code", "body", "before"), MISTAKES)
def test_a_mistake_fails_its_call_and_changes_nothing(tmp_path, code, body, before):
    hosted = Hosted(load(tmp_path, body, before))
    root = hosted.machine.state_root()
    assert [getattr(act(hosted), "code", None) for _ in range(2)] == [code, code]
    assert hosted.machine.state_root() == root


@pytest.mark.parametrize(("body", "before", "expected"), CORRECT)
def test_a_correct_call_runs(tmp_path, body, before, expected):
    assert act(Hosted(load(tmp_path, body, before))) == expected


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("lazy_whole", "import lazy_whole\nvalue = lazy_whole.work()"),
        ("lazy_part", "from lazy_part import work\nvalue = work()"),
    ],
)
def test_a_lazy_import_behind_an_import_in_a_command_is_followed_on_a_cold_node(tmp_path, monkeypatch, name, body):
    (tmp_path / f"{name}_clock.py").write_text("lazy from time import time\ndef stamp(): return time()")
    (tmp_path / f"{name}.py").write_text(f"lazy from {name}_clock import stamp\ndef work(): return stamp()")
    monkeypatch.syspath_prepend(tmp_path)
    assert act(Hosted(load(tmp_path, body))).code == CLOCK


def test_a_mistake_in_another_module_is_found(tmp_path):
    (tmp_path / "shop_dice.py").write_text("import random\ndef throw(): return random.random()")
    (tmp_path / "shop_late_dice.py").write_text("import random\ndef throw(): return random.random()")
    assert act(Hosted(load(tmp_path, "value = shop_dice.throw()", "import shop_dice"))).code == RANDOM
    late = load(tmp_path, "from shop_late_dice import throw\nvalue = throw()")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        assert act(Hosted(late)).code == RANDOM


@pytest.mark.parametrize("use", ["import {0}\nFEE = {0}.FEE", "from {0} import FEE as RATE\nFEE = 2 * RATE"])
def test_a_constant_from_another_module_is_followed(tmp_path, use):
    (tmp_path / "shop_settings.py").write_text("import os\nFEE = int(os.getenv('FEE', '1'))")
    assert act(Hosted(load(tmp_path, "value = FEE", use.format("shop_settings")))).code == MACHINE
    assert act(Hosted(load(tmp_path, "value = shop_settings.FEE", "import shop_settings"))).code == MACHINE


@dataclass
class Stamped:
    at: float = time.time()


class WithStampedRows(Replicated):
    rows: Table[int, Stamped]

    @command
    def act(self) -> None: ...


class WithStampedField(Replicated):
    at: float = time.time()

    @command
    def act(self) -> None: ...


@pytest.mark.parametrize("owner", [WithStampedRows, WithStampedField])
def test_no_chain_starts_with_a_default_that_differs_between_nodes(owner):
    with pytest.raises(ConfigurationError, match=r"Stamped\w*\.at comes from time\.time"):
        Sandbox(owner())


class WithKeysOfSet(Replicated):
    totals: dict[str, int] = dict.fromkeys({"eur", "usd"}, 0)

    @command
    def act(self) -> None: ...


def test_no_chain_starts_with_a_default_in_the_order_of_a_set():
    with pytest.raises(ConfigurationError, match=r"WithKeysOfSet\.totals comes from the order of a set"):
        Sandbox(WithKeysOfSet())


LOGGED = """
import logging
from logging import info
log = logging.getLogger()
note = logging.LoggerAdapter(log).info
class Order:
    def __str__(self): return f"{len([each for each in range(200)])} items at {time.time()}"
"""


@pytest.mark.parametrize("writer", ["log.info", "logging.info", "info", "note"])
def test_the_log_level_of_a_node_changes_no_result(tmp_path, caplog, writer):
    hosted = Hosted(load(tmp_path, f"[0 for _ in range(900)]\nvalue = {writer}('%s', Order())", LOGGED))
    for level in ("ERROR", "INFO"):
        with caplog.at_level(level):
            assert act(hosted) == "None"
    assert [(each.funcName, each.message[:9]) for each in caplog.records] == [("act", "200 items")]


def test_a_log_record_that_never_ends_is_dropped(tmp_path, caplog):
    before = f"{LOGGED}    def __repr__(self): return [log.debug('%s', self) for _ in range(5_000)] and ''\n"
    before += "class Endless:\n    def __str__(self): return str(len([0 for _ in range(5_000)]))\n"
    hosted = Hosted(load(tmp_path, "value = log.info('%s', Endless())\nlog.info('%r', Order())", before))
    for level in ("ERROR", "INFO"):
        with caplog.at_level(level):
            assert act(hosted) == "None"
    assert [each.message[:24] for each in caplog.records] == ["a log record is dropped:"] * 2


@pytest.mark.parametrize("options", ["extra={'name': 'tea'}", "item='tea'"])
def test_a_log_record_that_raises_is_dropped(tmp_path, caplog, options):
    hosted = Hosted(load(tmp_path, f"value = log.info('sold', {options})", LOGGED))
    for level in ("ERROR", "INFO"):
        with caplog.at_level(level):
            assert act(hosted) == "None"
    assert [each.message[:24] for each in caplog.records] == ["a log record is dropped:"]


def test_a_branch_on_the_log_level_is_alike_on_all_nodes(tmp_path, caplog):
    hosted = Hosted(load(tmp_path, "value = log.isEnabledFor(logging.DEBUG), log.isEnabledFor(logging.INFO)", LOGGED))
    for level in ("ERROR", "DEBUG"):
        with caplog.at_level(level):
            assert act(hosted) == "(False, True)"


def test_a_log_record_caches_no_unguarded_value(tmp_path, caplog):
    cached = "    @functools.cached_property\n    def tags(self): return ''.join(set('fedcbagh'))\n"
    before = f"{LOGGED}{cached}    def __str__(self): return self.tags\n"
    hosted = Hosted(load(tmp_path, "log.info('%s', order := Order())\nvalue = order.tags", before))
    with caplog.at_level("INFO"):
        assert act(hosted) == "'abcdefgh'"


def test_an_installed_library_may_read_the_clock_for_itself(tmp_path, monkeypatch):
    (tmp_path / "shop_metrics.py").write_text("import time\ndef count(): return time.time() > 0")
    (metadata := tmp_path / "shop_metrics-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: shop-metrics\nVersion: 1")
    (metadata / "top_level.txt").write_text("shop_metrics")
    monkeypatch.syspath_prepend(tmp_path)
    assert act(Hosted(load(tmp_path, "value = shop_metrics.count()", "import shop_metrics"))) == "True"


def test_the_error_names_the_line_and_the_remedy_but_the_result_does_not_depend_on_the_line(tmp_path):
    body = "value = datetime.now(UTC)"
    shop, moved = load(tmp_path, body), load(tmp_path, body, "# a new comment\n")
    line = source_of(body).splitlines().index(" " * 8 + body) + 1
    with pytest.raises(Rejected, match=rf"datetime\.now.*now\(\).*{shop.__module__}\.py:{line}, in Shop\.act"):
        Sandbox(shop()).call(shop.act)
    assert (result := act(Hosted(shop))) == act(Hosted(moved))
    assert with_place(result).text.endswith(f".py:{line + 1}, in Shop.act)")


def test_the_program_around_the_class_may_use_its_functions(tmp_path):
    shop = load(tmp_path, "value = stamp()", "def stamp(): return time.time()\n")
    assert act(Hosted(shop)).code == CLOCK
    assert shop.act.__wrapped__.__globals__["stamp"]() > 0


def test_a_block_of_the_first_rules_runs_unguarded(tmp_path):
    hosted = Hosted(load(tmp_path, "value = sum(1 for _ in range(5_000)) + (time.time() > 0)"))
    with following(FIRST_RULES):
        assert act(hosted) == "5001"
