"""The loops around a statement of a module's import, and what an expression has been in each of their turns.

The text of `{code.lower(): code for code in CODES}` does not say whether two turns write the same entry, so that the
order of the set decides which one stays. The data does: the keys are computed again from the module's values. Only
expressions without effects are evaluated, and the answer does not depend on the order of any set.
"""

import ast
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

_WITHOUT_EFFECTS = frozenset(
    {
        *("abs", "bool", "divmod", "enumerate", "float", "frozenset", "int", "isinstance", "len", "list", "max"),
        *("min", "ord", "range", "round", "set", "sorted", "str", "sum", "tuple", "type", "zip"),
        *("Decimal", "attrgetter", "chain", "combinations", "itemgetter", "permutations", "product"),
        *("digest", "hexdigest", "isoformat", "normalize", "sha256", "sub"),
        *("difference", "get", "intersection", "items", "keys", "union", "values"),
        *(name for name in dir(str) if not name.startswith("_")),
    }
)
"""The names of the functions and methods that may be called again."""

_MAX_TURNS = 1_000_000
"""A loop that has ended with `break` may have no other end."""


class Namespace(Protocol):
    """The scope in which an expression stands."""

    def value_of(self, node: ast.AST) -> Any:
        """Return what a name stands for after the import, or None."""

    def definition_of(self, node: ast.AST) -> ast.FunctionDef | None:
        """Return the source of the own function that a name stands for."""


@dataclass(frozen=True)
class Binding:
    """A `for` clause, or an assignment as a loop with one turn."""

    clause: ast.comprehension
    namespace: Namespace
    is_shuffled: bool = False
    """Whether the turns come in the order of a set."""

    @property
    def names(self) -> set[str]:
        """The variables that it sets."""
        return names_in(self.clause.target)

    def is_told_by(self, names: set[str]) -> bool:
        """Return whether these variables identify a turn."""
        match self.clause:
            case ast.comprehension(ast.Tuple([ast.Name(key), _]), ast.Call(ast.Attribute(attr="items"))):
                return key in names
        return self.names <= names


type Turns = tuple[Binding, ...]
"""The bindings that lead to a statement, the outermost first."""


def assignment(target: ast.expr, value: ast.expr, namespace: Namespace, *, is_final: bool = True) -> Binding:
    """Return the binding of a variable or a parameter. Unless its value is final, an evaluation that needs it fails."""
    known = value if is_final else ast.Subscript(ast.Name("_unknown"), value)
    return Binding(ast.comprehension(target, ast.List([known]), [], 0), namespace)


def names_in(*nodes: ast.AST) -> set[str]:
    """Return the variables that some expressions use or set."""
    return {each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)}


def may_collide(turns: Turns, since: int, key: ast.expr, value: ast.expr | None, namespace: Namespace) -> bool:
    """Return whether two turns of a loop over a set may have the same key.

    Args:
        turns: The bindings around the key.
        since: The position of the first binding whose turns share a container.
        key: Selects an entry of that container, or a place in it.
        value: What is written there, if turns that write the same value do no harm.
        namespace: That of the key.
    """
    first = next((index for index in range(since, len(turns)) if turns[index].is_shuffled), len(turns))
    outer, inner = turns[:first], turns[first:]
    if _is_told_by_key(inner, key, value):
        return False
    keys = ast.ListComp(key, [each.clause for each in _needed(inner, key, keeps_shuffled=True)])
    others = [each.namespace for each in inner]
    return not _holds_in_all(outer, keys, lambda found: len(set(found)) == len(found), [*others, namespace])


def is_always(turns: Turns, node: ast.expr, test: Callable[[Any], bool], namespace: Namespace) -> bool:
    """Return whether the value of an expression is known to pass a test in every turn."""
    return _holds_in_all(turns, node, test, [namespace])


def _is_told_by_key(turns: Turns, key: ast.expr, value: ast.expr | None) -> bool:
    """Return whether the text shows that turns with equal keys are the same turn, or have equal values."""
    told, used = _plain_names(key), set() if value is None else names_in(value)
    for binding in reversed(turns):
        is_used = value is None or not binding.names.isdisjoint(used - told)
        if binding.is_shuffled and is_used and not binding.is_told_by(told):
            return False
        items = binding.clause.iter
        is_alias = isinstance(items, ast.List) and len(items.elts) == 1 and binding.names <= told
        told = (told - binding.names) | (_plain_names(items) if is_alias else set())
        used = (used - binding.names) | (names_in(items) if is_used else set())
    return True


def _plain_names(key: ast.expr) -> set[str]:
    """Return the variables that a key contains unchanged."""
    if isinstance(key, ast.Tuple | ast.List):
        return {name for each in key.elts for name in _plain_names(each)}
    return {key.id} if isinstance(key, ast.Name) else set()


def _needed(turns: Turns, node: ast.expr, *, keeps_shuffled: bool = False) -> list[Binding]:
    """Return the bindings on which an expression depends."""
    names, needed = names_in(node), list[Binding]()
    for binding in reversed(turns):
        if (keeps_shuffled and binding.is_shuffled) or not names.isdisjoint(binding.names):
            needed.insert(0, binding)
            names = ((names | names_in(*binding.clause.ifs)) - binding.names) | names_in(binding.clause.iter)
    return needed


def _holds_in_all(turns: Turns, node: ast.expr, test: Callable[[Any], bool], namespaces: Sequence[Namespace]) -> bool:
    needed = _needed(turns, node)
    once = assignment(ast.Name("_turn"), ast.Constant(None), namespaces[-1])
    values = ast.GeneratorExp(node, [each.clause for each in (once, *needed)])
    namespaces = [*(each.namespace for each in needed), *namespaces]
    if _may_have_effects(values, namespaces):
        return False
    found = ((name, each.value_of(ast.Name(name))) for each in namespaces for name in sorted(names_in(values)))
    variables = {name: value for name, value in found if value is not None and not isinstance(value, Iterator)}
    try:
        results = eval(ast.unparse(values), variables)  # the module has evaluated the same
        return all(map(test, islice(results, _MAX_TURNS))) and not any(True for _ in results)
    except Exception:  # a variable is gone, or the expression has not run in every turn
        return False


def _may_have_effects(code: ast.AST, namespaces: Sequence[Namespace]) -> bool:
    """Return whether some code may change anything, or call what may. It may call own functions that call no others."""
    for node in ast.walk(code):
        match node:
            case ast.Global() | ast.Nonlocal() | ast.AugAssign() | ast.Delete() | ast.With():
                return True
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                return True
            case (
                ast.Call(ast.Name("filter" | "map"), [function, *_]) | ast.Call(function) | ast.keyword("key", function)
            ):
                if _call_may_have_effects(function, namespaces):
                    return True
    return False


def _call_may_have_effects(function: ast.expr, namespaces: Sequence[Namespace]) -> bool:
    for namespace in namespaces:
        if (definition := namespace.definition_of(function)) is not None:
            return _may_have_effects(ast.Module(definition.body), [])
    match function:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name not in _WITHOUT_EFFECTS
    return not isinstance(function, ast.Lambda | ast.Call)  # which are judged by their own parts
