"""A call sees each set in an order that depends only on its elements."""

import pytest

from bftkit.apps.replicated import ErrorCode
from tests.apps.replicated.model.guard.classes import act, load
from tests.apps.replicated.model.hosted import Hosted

LETTERS = "abcdefghijklmnop"
"""So many that Python's own order is sorted under no hash seed that a test will meet."""

LITERAL = f"{{{', '.join(map(repr, LETTERS))}}}"

BEFORE = f"""
TEXT = {LETTERS[::-1]!r}
CONSTANT = set(TEXT)
NESTED = {{"a": [frozenset(TEXT)]}}
GROUPS = __import__("collections").defaultdict(set, a=set(TEXT))
LARGE = dict.fromkeys(range(2_000), CONSTANT)
ZEROS = {{each: 0 for each in CONSTANT}}
PROXY = __import__("types").MappingProxyType(dict.fromkeys(CONSTANT) | {{"a": 1}})
FILLED = {{}}
for letter in CONSTANT: FILLED[letter] = 0
def zeros(): return {{each: 0 for each in ZEROS}}
RETURNED = zeros()
class Role(enum.Enum):
    ALL = frozenset(TEXT)
class Tags(set): pass
Group = __import__("collections").namedtuple("Group", "name letters")
ROLE = Group("a", CONSTANT)
class Bag(msgspec.Struct):
    letters: set = set()
class Name:
    def __init__(self, name): self.name = name
class Holder:
    letters = frozenset(TEXT)
    zeros = dict.fromkeys(letters)
@dataclasses.dataclass(frozen=True)
class Tag:
    name: str
@dataclasses.dataclass
class Box:
    letters: set = dataclasses.field(default_factory=set)
"""

USES = [
    "list(set(TEXT))",
    "[*frozenset(TEXT)]",
    "[each for each in {*TEXT}]",
    "tuple({each for each in TEXT})",
    f"list({LITERAL})",
    f"[each for each in {LITERAL}]",
    "list(set(TEXT[:9]) | set(TEXT[9:]))",
    "list(set(TEXT).intersection(TEXT).copy())",
    "list(set.union(set(TEXT), TEXT))",
    "list(set[str](TEXT))",
    "list(Role.ALL.value)",
    "list(GROUPS['a'])",
    "list(Tags(TEXT))",
    "[*Tags(TEXT)]",
    "list(LARGE[0])",
    "(bag := Bag()).letters.update(TEXT) or tuple(bag.letters)",
    "[each.name for each in {Name(each) for each in TEXT}]",
    "[str(each) for each in {pathlib.PurePath(each) for each in TEXT}]",
    "list(dict.fromkeys(TEXT).keys() - {'z'})",
    "list(dict.fromkeys(TEXT).keys() & dict.fromkeys(TEXT).keys())",
    "list(dict.fromkeys(set(TEXT)))",
    "''.join(set(TEXT))",
    "sorted(set(TEXT), key=len)",
    "(lambda *each: each)(*set(TEXT))",
    "(lambda left: [left.pop() for _ in TEXT])(set(TEXT))",
    "list(next(map(set, [TEXT])))",
    "list(CONSTANT)",
    "list(NESTED['a'][0])",
    "list(Holder.letters)",
    "dict(ZEROS)",
    "PROXY.keys()",
    "FILLED.copy()",
    "RETURNED",
    "[sorted(letters, key=len) for _, letters in [ROLE]][0]",
    "(bag := Bag()).letters.update(TEXT) or sorted(bag.letters, key=len)",
    "Holder.zeros",
    "Tags(TEXT)",
    "(bag := Bag()).letters.update(TEXT) and '' or '-'.join(bag.letters)[::2]",
    "[each.name for each in {Tag(each) for each in TEXT}]",
    "[each[1] for each in {(None, each) for each in TEXT}]",
    "filter(str.isalpha, str(set(TEXT)))",
    "(box := Box()).letters.update(TEXT) or list(box.letters)",
    "(groups := __import__('collections').defaultdict(set))[0].update(TEXT) or list(groups[0])",
]


@pytest.mark.parametrize("use", USES)
def test_a_set_yields_its_elements_in_order(tmp_path, use):
    assert act(Hosted(load(tmp_path, f"value = ''.join({use})", BEFORE))) == repr(LETTERS)


@pytest.mark.parametrize(
    "truth",
    [
        "isinstance({1}, set) and isinstance(CONSTANT, set | frozenset) and not isinstance({1}, frozenset)",
        "set(TEXT) == CONSTANT and 'a' in CONSTANT and {frozenset('a'): 1}[frozenset('a')] == 1",
        "type({1}) is set and type({1}).__name__ == 'set'",
        "msgspec.json.decode(b'[1]', type=set[int]) == {1}",
        "(left := {3, 1}).pop() == 1 and not left.add(2) and [left.pop(), left.pop()] == [3, 2]",
        "len({object(), object()}) == 2",
        "{1}.isdisjoint({object(), object()}) and not CONSTANT.isdisjoint('za') and not {1}.isdisjoint({1, 2})",
        "list({None, 2, 'a', 1.5}) == list({'a', 1.5, 2, None})",
        "__import__('copy').deepcopy({1}) == {1}",
    ],
)
def test_a_set_behaves_as_usual_otherwise(tmp_path, truth):
    assert act(Hosted(load(tmp_path, f"value = {truth}", BEFORE))) == "True"


def test_a_set_of_objects_without_values_has_no_order(tmp_path):
    assert act(Hosted(load(tmp_path, "value = len(list({object(), object()}))"))).code == ErrorCode.UNORDERED_SET
