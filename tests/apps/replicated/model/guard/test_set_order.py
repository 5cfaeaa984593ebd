"""Constants that a module has made from a set at its import are alike on all nodes, or a call cannot use them."""

import pytest

from bftkit.apps.replicated.execution.error_codes import ErrorCode
from bftkit.apps.replicated.execution.rules import FIRST_RULES, following
from tests.apps.replicated.model.guard.classes import act, load
from tests.apps.replicated.model.hosted import Hosted

SET = "S = set('abcdefgh')\n"
LETTERS = list("abcdefgh")

REFUSED = [
    "Z = ['x']\nZ.extend(S)",
    "Z = []\nfor c in S: Z += [c]",
    "Z = ''\nfor c in S: Z += c",
    "Z = {}\nfor c in S: Z.setdefault(len(c), []).append(c)",
    "Z = {}\nfor c in S: Z[1] = Z.get(1, []) + [c]",
    "Z = {}\nfor c in S: Z[c] = len(Z)",
    "Z, n = {}, 0\nfor c in S:\n    Z[c] = n\n    n += 1",
    "for c in S: Z = c",
    "Z, *_ = S",
    "Z = sorted(S, key=len)",
    "Z = sorted(enumerate(S))",
    "Z = next(iter(S))",
    "def f():\n    s = set('abc')\n    return list(s)\nZ = f()",
    "def f(items): return [c for c in items]\nZ = f(S)",
    "def f(into): into.extend(S)\nZ = []\nf(Z)",
    "def f():\n    for c in S: yield c\nZ = tuple(f())",
    "R = {'a': S}\nZ = {name: list(each) for name, each in R.items()}",
    "Z = []\nY = Z\nY.extend(S)",
    "Z, T = [], set(S)\nwhile T: Z.append(T.pop())",
    "Z = []\ndef add(c): Z.append(c)\nfor c in S: add(c)",
    "Z = []\n[Z.append(c) for c in S]",
    "Z = {'k': ''}\nfor c in S: Z['k'] += c",
    "class K:\n    T = S\n    @classmethod\n    def f(cls): return list(cls.T)\nZ = K.f()",
    "@functools.cache\ndef f(items=S): return list(items)\nZ = f()",
    "Z = hash('a')",
    "Z = {len(c): c for c in S}",
    "Z = dict((len(c), c) for c in S)",
    "Z = {a: b for a in S for b in S}",
    "Z = {}\nfor c in S:\n    size = len(c)\n    Z[size] = c",
    "Z = {}\nfor c in S: Z.setdefault(len(c), c)",
    "Z = {}\nfor c in S:\n    row = Z.setdefault(len(c), [])\n    row.append(c)",
    "Z = {}\ndef note(c): Z[len(c)] = c\nfor c in S: note(c)",
    "def f(items): return {len(c): c for c in items}\nY = f({'a', 'bb'})\nZ = f(S)",
    "def f():\n    own = {'z'}\n    own.update(S)\n    return sorted(own, key=len)\nZ = f()",
    "Y = list(S)\nZ = sorted(S, key=Y.index)",
    "import re\nZ = re.compile('|'.join(S))",
    "Z = enum.Enum('Z', list(S))",
    "Z = list(set('abc').difference('a'))",
    "Z = list(itertools.chain.from_iterable([S, S]))",
    "import graphlib\nZ = [*graphlib.TopologicalSorter({'z': S}).static_order()]",
    "class K(enum.Enum):\n    ALL = frozenset(S)\nZ = list(K.ALL.value)",
    "class K:\n    def __init__(self, own): self.own = own\n    def f(self): return list(self.own)\nZ = K(S).f()",
]

ACCEPTED = [
    ("Z = {'x': 1, **dict.fromkeys(S)}", "list(Z)", ["x", *LETTERS]),
    ("Z = {'a': dict.fromkeys(S)}", "list(Z['a'])", LETTERS),
    ("Z = {}\nZ.update(dict.fromkeys(S))", "list(Z)", LETTERS),
    ("Z = {}\nfor c in S: Z.setdefault(c, 0)", "list(Z)", LETTERS),
    ("Z = dict.fromkeys(map(str.lower, S))", "list(Z)", LETTERS),
    ("Z = S.union(map(str.lower, S))", "list(Z)", LETTERS),
    ("Z = (*S, 'x')", "'a' in Z, 'y' not in Z", (True, True)),
    ("Z = 0\nfor c in S: Z += len(c)", "Z", 8),
    ("Z = {}\nfor c in S: Z.setdefault(len(c), set()).add(c)", "list(Z[1])", LETTERS),
    ("def f(items): return sorted(items)\nZ = f(S)", "Z", LETTERS),
    ("R = {'a': S}\nZ = [f'{name}:{len(each)}' for name, each in R.items()]", "Z", ["a:8"]),
    ("Z = {}\nfor t in 'yx':\n    for c in S: Z[t] = Z.get(t, 0) + 1", "Z", {"y": 8, "x": 8}),
    ("def f(c):\n    row = []\n    row.append(c)\n    return row\nZ = {c: f(c) for c in S}", "Z['a']", ["a"]),
    ("Z = {**{c: 0} for c in S}", "list(Z)", LETTERS),
    ("Z = hash(1)", "Z", 1),
    ("Z = {c.upper(): c for c in S}", "Z['A']", "a"),
    ("Z = {len(c): 0 for c in S}", "Z", {1: 0}),
    ("Z = {}\nfor c in S:\n    key = c.upper()\n    Z[key] = c", "Z['A']", "a"),
    ("Z = {}\ndef note(each): Z[each.upper()] = each\nfor c in S: note(c)", "Z['A']", "a"),
    ("Z = {t: {c.upper(): c for c in S} for t in 'yx'}", "Z['x']['A']", "a"),
    ("Z = {}\nfor t in 'yx':\n    for c in S: Z.setdefault(c, []).append(t)", "Z['a']", ["y", "x"]),
    ("Z = sorted(S, key=str.upper)", "Z", LETTERS),
    ("def rank(c): return len(c), c\nZ = max(S, key=rank)", "Z", "h"),
    ("Z = tuple(S)", "len(Z), sorted(Z), 'ant'.startswith(Z)", (8, LETTERS, True)),
    ("R = [('a', S)]\nZ = [name.upper() for name, _ in R]", "Z", ["A"]),
    ("R = {'tiers': ['b', 'a'], 'kinds': S}\nZ = ''.join(R['tiers'])", "Z", "ba"),
    ("Z = functools.partial(sorted, S)", "Z()", LETTERS),
    ("def f(c, among=tuple(S)): return c in among", "f('a')", True),
]

REGISTRY = """
class Registry:
    def __init__(self): self.listed, self.keyed = [], {}
    def register(self, c):
        self.listed.append(c)
        self.keyed[c] = 0
R = Registry()
for c in S: R.register(c)
"""
DERIVED = """
@dataclasses.dataclass
class Role:
    rights: set
    def __post_init__(self): self.listed = list(self.rights)
R = Role(S)
"""
ACCEPTED += [(REGISTRY, "list(R.keyed)", LETTERS), (DERIVED, "list(R.rights)", LETTERS)]


@pytest.mark.parametrize("before", REFUSED)
def test_a_constant_in_the_order_of_a_set_fails_the_call(tmp_path, before):
    assert act(Hosted(load(tmp_path, "value = Z", SET + before))).code == ErrorCode.USES_RANDOMNESS


@pytest.mark.parametrize(
    ("before", "use"), [(REGISTRY, "R.listed"), (DERIVED, "R.listed"), ("def f(all=tuple(S)): return all", "f()")]
)
def test_so_does_an_attribute_or_a_default(tmp_path, before, use):
    assert act(Hosted(load(tmp_path, f"value = {use}", SET + before))).code == ErrorCode.USES_RANDOMNESS


def test_a_key_with_an_effect_is_not_computed_again(tmp_path):
    before = "SEEN = []\ndef rank(c):\n    SEEN.append(c)\n    return c\nZ = sorted(S, key=rank)"
    assert act(Hosted(load(tmp_path, "value = len(SEEN)", SET + before))) == "8"


@pytest.mark.parametrize(("before", "use", "expected"), ACCEPTED)
def test_a_use_that_needs_no_such_order_succeeds(tmp_path, before, use, expected):
    assert act(Hosted(load(tmp_path, f"value = {use}", SET + before))) == repr(expected)


def test_blocks_of_the_first_rules_see_the_constants_as_they_are(tmp_path):
    shop = load(tmp_path, "value = Z == list(Y) == list(S)", f"{SET}Z = []\nZ.extend(S)\nY = dict.fromkeys(Z)")
    with following(FIRST_RULES):
        assert act(Hosted(shop)) == "True"
