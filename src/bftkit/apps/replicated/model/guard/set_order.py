"""Find the values of a module that have taken an order from a set while the module was imported.

The module's statements, and the own functions that they call, are followed with taints in place of values. Whatever is
built or changed by an iteration over a set is tainted, until it passes an operation that ignores order.
Where the text cannot tell, as whether two elements have the same key, the module's values do (`turns.py`).

A call may only search, count or sort such a sequence. A dictionary is mostly used to look up values, which is correct
in any order, so a call gets a copy with sorted keys instead.

Importing the module again under other hash seeds would not do. That repeats its side effects, gives a set of two the
same order half of the time, and shows only that a constant differs, not whether a call depends on the difference.
"""

import ast
import inspect
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass
from enum import Enum
from functools import cache, partial
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any

from bftkit.apps.replicated.execution.meter import is_library_module
from bftkit.apps.replicated.model.guard import taints
from bftkit.apps.replicated.model.guard.ownership import is_own_module
from bftkit.apps.replicated.model.guard.shuffled_keys import note_keys
from bftkit.apps.replicated.model.guard.taints import VARIES, Order, Taint, holding, is_shuffled, joined
from bftkit.apps.replicated.model.guard.turns import Binding, Turns, assignment, is_always, may_collide, names_in

_ADD_ONE = "add", "append", "appendleft", "insert", "setdefault"
_ADD_MANY = "extend", "extendleft", "update"
_EMPTY = "[]", "{}", "dict()", "list()", "set()"
"""The containers that are made to be filled, perhaps by another function."""
_IN_TARGETS = ast.Name, ast.Starred, ast.Store, ast.Tuple
"""The nodes of an assignment's target that only sets variables."""
_MAX_CALL_DEPTH = 12
_PLAIN: Taint = ()
_WRAPPERS = FunctionType, type(cache(len))


def taint_of_member(module: Any, name: str) -> Taint:
    """Return the taint of a qualified name. With "()", a class in that name stands for its instances."""
    return _import_of(module).followed().get(name, ()) if is_analysed(module) else ()


def is_analysed(module: Any) -> bool:
    """Return whether a value is a module whose source the guard reads."""
    return isinstance(module, ModuleType) and not is_library_module(module.__name__)


def defaults_of(parameters: ast.arguments) -> Iterator[tuple[str, ast.expr]]:
    """Yield the parameters that have defaults, each with its expression."""
    positional = [*parameters.posonlyargs, *parameters.args]
    pairs = [
        *zip(reversed(positional), reversed(parameters.defaults), strict=False),
        *zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True),
    ]
    yield from ((parameter.arg, default) for parameter, default in pairs if default is not None)


class _Import:
    """What the import of one module has done."""

    def __init__(self, module: ModuleType) -> None:
        self.module: ModuleType = module
        self.names: dict[str, Taint] = {}
        self.functions: dict[str, ast.FunctionDef] = {}
        self.results: dict[Any, tuple[Taint, dict[str, Taint]]] = {}
        """The result and the final variables of each function, for each combination of arguments."""
        self._is_begun = False
        self._is_own: dict[str, bool] = {}

    def leads_into(self, module: Any) -> bool:
        """Return whether a module that this one uses is followed too. An installed library is not."""
        if not is_analysed(module):
            return False
        if (name := module.__name__) not in self._is_own:
            importer = getattr(self.module.__spec__, "name", self.module.__name__)
            self._is_own[name] = is_own_module(name, [importer.partition(".")[0]])
        return self._is_own[name]

    def taint_in(self, module: Any, name: str) -> Taint:
        """Return the taint of a qualified name in a module that this one uses."""
        return taint_of_member(module, name) if self.leads_into(module) else ()

    def followed(self) -> dict[str, Taint]:
        """Return the taints of the module's qualified names."""
        if not self._is_begun:
            self._is_begun = True  # modules may import each other
            try:
                tree = ast.parse(inspect.getsource(self.module))
            except OSError, TypeError, SyntaxError:  # a notebook has no source file, and a file may have changed
                return self.names
            scope = _Scope(self, self.names, vars(self.module))
            scope.follow(tree.body)
            scope.note_dictionaries()
        return self.names


_import_of = cache(_Import)


@dataclass
class _Scope:
    """The body of a module, a class or a called function."""

    home: _Import
    names: dict[str, Taint]
    values: Mapping[str, Any]
    """The variables after the import. Those of a function are gone."""
    prefix: str = ""
    depth: int = 0
    in_loop: bool = False
    """Whether the present statement runs once for each element of a set."""
    condition: Taint = ()
    """The taint of what decides whether it runs."""
    growing: set[str] = field(default_factory=set)
    """The variables that such a loop is changing. What they hold so far differs between nodes."""
    temporary: set[str] = field(default_factory=set)
    """The variables that each turn of such a loop replaces."""
    starts: dict[str, ast.expr] = field(default_factory=dict)
    """The expression that was last assigned to each variable."""
    aliases: dict[str, ast.expr] = field(default_factory=dict)
    """For each variable that stands for another container or for a part of one, where that is."""
    turns: Turns = ()
    """The loops around the present statement, and the variables whose values the module does not keep."""
    changes: Counter[str] = field(default_factory=Counter)
    """How many places in the function, or else in the outermost loop, set or change each variable."""
    shared: set[str] = field(default_factory=set)
    """The names that are declared `global`."""
    result: Taint = ()

    def follow(self, statements: list[ast.stmt]) -> None:
        """Note what some statements do."""
        for each in statements:
            self._follow(each)

    def note_dictionaries(self) -> None:
        """Remember the dictionaries that have ended up in the order of a set."""
        for name, taint in self.names.items():
            if Order.KEYS in taint:
                note_keys(self.value_of(_parsed(name)), taint, self._first_keys(self.starts.get(name)))

    def _follow(self, statement: ast.AST) -> None:
        match statement:
            case ast.Assign(targets, value):
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(target, value=ast.expr() as value):
                self._assign(target, value)
            case ast.AugAssign(target, operator, value):
                self._augment(target, operator, self._taint(value))
            case ast.For():
                self._loop(statement)
            case ast.If(test) if ast.unparse(test) == "__name__ == '__main__'":
                pass
            case ast.If(test, body, otherwise) | ast.While(test, body, otherwise):
                self._branch(taints.if_varying(self._taint(test)), body, otherwise)
            case ast.Return(ast.expr() as value):
                is_first_match = self.in_loop and not isinstance(value, ast.Constant)
                self.result = joined(self.result, self.condition, VARIES if is_first_match else self._taint(value))
            case ast.Global(names):
                self.shared.update(names)
            case ast.FunctionDef(name, parameters):
                self.home.functions[self.prefix + name] = statement
                self.names.update({f"{name}.{each}": self._taint(value) for each, value in defaults_of(parameters)})
            case ast.ClassDef(name, body=body):
                kind = self.values.get(name)
                values = vars(kind) if isinstance(kind, type) else {}
                inner = _Scope(self.home, {}, values, f"{self.prefix}{name}.", self.depth)
                inner.follow(body)
                inner.note_dictionaries()
                self.names.update({f"{name}.{each}": taint for each, taint in inner.names.items()})
            case ast.ImportFrom(module, aliases, level):
                package = (self.home.module.__package__ or "").rsplit(".", level - 1)[0] if level else ""
                imported = sys.modules.get(".".join(filter(None, (package, module))))
                for each in aliases:
                    for name in getattr(imported, "__dict__", {}).copy() if each.name == "*" else [each.name]:
                        self.names[each.asname or name] = self.home.taint_in(imported, name)
            case ast.expr():
                self._taint(statement)
            case _:
                for child in ast.iter_child_nodes(statement):
                    self._follow(child)

    def _branch(self, tested: Taint, body: list[ast.stmt], otherwise: list[ast.stmt]) -> None:
        condition, before = self.condition, dict(self.names)
        self.condition = joined(condition, tested)
        self.follow(body)
        after = dict(self.names)
        self.names.update(before)
        self.follow(otherwise)
        self.names.update({name: joined(taint, self.names[name]) for name, taint in after.items()})
        self.condition = condition

    def _loop(self, loop: ast.For) -> None:
        before = self.in_loop, self.condition, self.growing, self.temporary, self.turns
        nodes = list(ast.walk(loop))
        if not self.turns and not self.depth:
            self.changes = Counter(_changed_by(nodes))
        is_over_set = is_shuffled(items := self._taint(loop.iter))
        if is_over_set:
            self.in_loop, self.growing, self.temporary = True, self.growing | set(_changed_by(nodes)), set()
            if any(isinstance(each, ast.Break) for each in nodes):
                self.condition = VARIES
        self._bind_element(ast.comprehension(loop.target, loop.iter, [], 0), items)
        self.follow(loop.body)
        for name in self.temporary if is_over_set else ():
            self._table_of(name)[name] = VARIES  # the last turn has won
        self.in_loop, self.condition, self.growing, self.temporary, self.turns = before
        self.follow(loop.orelse)

    def _bind_element(self, loop: ast.comprehension, taint: Taint) -> None:
        element = taints.element_of(taint)
        self.turns += (Binding(loop, self, is_shuffled(taint)),)
        match loop.target, loop.iter:
            case ast.Tuple([key, value]), ast.Call(ast.Attribute(attr="items") | ast.Name("enumerate")):
                self._bind(key, taints.if_varying(element))
                self._bind(value, taints.content_of(element))
            case _:
                self._bind(loop.target, element)

    def _bind(self, target: ast.expr, taint: Taint) -> None:
        match target:
            case ast.Tuple(targets) | ast.List(targets):
                for each in targets:
                    self._bind(each, VARIES if is_shuffled(taint) else taints.content_of(taint))
            case ast.Starred(inner):
                self._bind(inner, holding(Order.FIXED, taint))
            case ast.Subscript(slice=key):
                self._change(target, joined(taint, taints.if_varying(self._taint(key))))
            case _:
                name = ast.unparse(target)
                self._table_of(name)[name] = taint
                self.growing.discard(name)
                if self.in_loop:
                    self.temporary.add(name)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        name = ast.unparse(target)
        match target, value:
            case ast.Tuple(targets), ast.Tuple(values) if len(targets) == len(values):
                for each, taint in zip(targets, [*map(self._taint, values)], strict=True):
                    self._bind(each, taint)
            case _, ast.BinOp(left, operator, right) if self.in_loop and ast.unparse(left) == name:
                self._augment(target, operator, self._taint(right))
            case ast.Subscript(owner), ast.BinOp(ast.Call(ast.Attribute(read, "get")), ast.Add()) if ast.compare(
                owner, read
            ):
                self._bind(target, self._appended(self._taint(value)))
            case ast.Name(), ast.Constant() if self.in_loop:  # a flag, or a counter for this turn
                self.names[name], self.starts[name] = (), value
                self.growing.discard(name)
            case _, ast.Call(ast.Name("max" | "min"), [left, right], []) if ast.unparse(left) == name:
                self._change(target, self._taint(right))
            case _:
                self._bind(target, joined(self._taint(value), self.condition, self._overwritten(target, value)))
                if name not in names_in(value):
                    self.starts[name] = value
        if isinstance(target, ast.Name):
            self._note_alias(name, self._origin_of(value))
        if (self.turns or self.depth) and all(isinstance(each, _IN_TARGETS) for each in ast.walk(target)):
            is_final = all(self.changes[each] == 1 for each in names_in(target)) and ast.unparse(value) not in _EMPTY
            self.turns += (assignment(target, value, self, is_final=is_final),)

    def _note_alias(self, name: str, origin: ast.expr) -> None:
        self.aliases.pop(name, None)
        if isinstance(_path_of(origin)[0], ast.Name | ast.Attribute):
            self.aliases[name] = origin

    def _origin_of(self, container: ast.expr) -> ast.expr:
        """Return an expression for the same container that begins with no alias."""
        root, keys = _path_of(container)
        origin = self.aliases.get(ast.unparse(root), root)
        for key in keys:
            origin = ast.Subscript(origin, key)
        return origin

    def _overwritten(self, entry: ast.expr, value: ast.expr) -> Taint:
        """Return the taint that an entry gets if the order of a set decides which value stays in it."""
        if not isinstance(entry, ast.Subscript):
            return ()
        is_total = any(ast.compare(entry.value, each) for each in ast.walk(value))  # as in `max(highest[key], new)`
        return VARIES if not is_total and self._is_repeated(entry, value) else ()

    def _augment(self, target: ast.expr, operator: ast.operator, added: Taint) -> None:
        if self.in_loop and isinstance(operator, ast.Add) and self._is_text(target):
            self._change(target, VARIES)
        elif isinstance(target, ast.Subscript):
            self._bind(target, self._appended(added) if isinstance(operator, ast.Add) else added)
        elif not isinstance(operator, ast.Add):
            self._change(target, joined(added, (Order.KEYS,)) if self.in_loop and taints.is_mapping(added) else added)
        elif added:  # a sequence
            self._change(target, joined(taints.listed(added), (Order.ITEMS,) if self._is_repeated(target) else ()))

    def _is_text(self, target: ast.expr) -> bool:
        """Return whether several turns of a loop may change the same text, in a variable or in a dictionary."""
        if isinstance(target, ast.Subscript) and isinstance(owner := self.value_of(target.value), Mapping):
            return any(isinstance(each, str | bytes) for each in owner.values())
        start = self.starts.get(ast.unparse(target))
        value = start.value if isinstance(start, ast.Constant) else self.value_of(target)
        return isinstance(value, str | bytes) and self._is_repeated(target)

    def _appended(self, added: Taint) -> Taint:
        """Return what `+` does to a total. Numbers have no taint, and may be added in any order."""
        return added and joined(taints.listed(added), (Order.ITEMS,) if self.in_loop else ())

    def _is_repeated(self, container: ast.expr, value: ast.expr | None = None) -> bool:
        """Return whether several turns of a loop over a set may change the same container, or give it other values."""
        root, keys = _path_of(self._origin_of(container))
        name = ast.unparse(root)
        if not self.in_loop or name in self.temporary:
            return False
        since = max((index + 1 for index, each in enumerate(self.turns) if name in each.names), default=0)
        return not keys or may_collide(self.turns, since, ast.Tuple(keys), value, self)

    def _change(self, container: ast.expr, taint: Taint) -> None:
        """Add a taint to a container, and to the variables that hold it."""
        self._change_path(container, taint)
        self._change_path(self._origin_of(container), taint)

    def _change_path(self, container: ast.expr, taint: Taint) -> None:
        match container:
            case ast.Subscript(owner, key) | ast.Call(ast.Attribute(owner, "get" | "setdefault"), [key, *_]):
                is_new_key = not names_in(key).isdisjoint(self.temporary | self.growing)
                self._change_path(
                    owner, holding(Order.KEYS if is_new_key and self._is_repeated(owner) else Order.FIXED, taint)
                )
            case ast.Name() | ast.Attribute():
                name = ast.unparse(container)
                is_global = name not in self.names and name in self.home.names
                table = self.home.names if is_global else self.names
                table[name] = joined(table.get(name, ()), taint, self.condition)

    def _table_of(self, name: str) -> dict[str, Taint]:
        return self.home.names if name in self.shared else self.names

    def _taint(self, node: ast.AST) -> Taint:
        """Return the taint of an expression, and note what it changes."""
        return self._narrowed(node, self._taint_of_text(node))

    def _narrowed(self, node: ast.AST, taint: Taint) -> Taint:
        """Clear the taint of a plain part of a container, such as a name that only stands beside a set."""
        worst = max(taint, default=Order.FIXED)
        if not (Order.SET <= worst < Order.VARIES and isinstance(node, ast.expr) and self._is_part(node)):
            return taint
        is_plain = partial(taints.is_plain, may_be_container=worst is Order.SET)
        return () if is_always(self.turns, node, is_plain, self) else taint

    def _is_part(self, node: ast.expr) -> bool:
        """Return whether an expression picks a value from a container."""
        if isinstance(node, ast.Name):
            return any(node.id in each.names for each in self.turns)
        return isinstance(node, ast.Attribute) or bool(_path_of(node)[1])

    def _taint_of_text(self, node: ast.AST) -> Taint:
        match node:
            case ast.Name() | ast.Attribute():
                return VARIES if ast.unparse(node) in self.growing else self._taint_of_variable(node)
            case ast.Call(ast.Name("dict"), [ast.GeneratorExp(pair, loops) | ast.ListComp(pair, loops)], []) if (
                isinstance(pair, ast.Tuple) and len(pair.elts) == 2
            ):
                return self._taint(ast.DictComp(pair.elts[0], pair.elts[1], loops))
            case ast.Call():
                return self._taint_of_call(node)
            case ast.Starred(value):  # an argument, which stands for all the items
                items = self._taint(value)
                return joined(taints.element_of(items), (Order.ITEMS,) if is_shuffled(items) else ())
            case ast.Lambda() | ast.Constant():
                return ()
            case ast.Set(items) if all(isinstance(each, ast.Constant) and type(each.value) is int for each in items):
                return ()
            case ast.Set(items):
                return holding(Order.SET, *(taints.content_of(self._taint_of_item(each)) for each in items))
            case ast.List(items) | ast.Tuple(items):
                return joined((Order.FIXED,), *map(self._taint_of_item, items))
            case ast.Dict(keys, values):
                return joined((Order.FIXED_KEYS,), *map(self._taint_of_entry, keys, values, strict=True))
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                return self._taint_of_comprehension(node)
            case ast.Subscript(owner, ast.Slice()):
                return VARIES if is_shuffled(whole := self._taint(owner)) else whole
            case ast.Subscript(owner, key):
                return joined(taints.picked_from(self._settled(owner)), taints.if_varying(self._taint(key)))
            case ast.FormattedValue(value) | ast.BinOp(ast.Constant(str()), ast.Mod(), value):
                return taints.printed(self._taint(value))
            case ast.Compare(left, _, others):
                return taints.if_varying(*map(self._settled, [left, *others]))
            case ast.IfExp(test, one, other):
                return joined(taints.if_varying(self._taint(test)), self._taint(one), self._taint(other))
            case ast.NamedExpr(target, value):
                self._bind(target, taint := self._taint(value))
                return taint
            case ast.Yield(ast.expr() as value) | ast.YieldFrom(value):
                item = self._taint_of_item(value if isinstance(node, ast.Yield) else ast.Starred(value))
                self.result = joined(self.result, item, self.condition, (Order.ITEMS,) if self.in_loop else ())
                return ()
            case ast.BinOp(left, ast.BitAnd() | ast.BitOr() | ast.BitXor() | ast.Sub(), right):
                both = joined(self._taint(left), self._taint(right))
                is_set = taints.outer(both) is Order.ITEMS or _is_view(left) or _is_view(right)
                return holding(Order.SET, taints.content_of(both)) if is_set else both
        return joined(*map(self._taint, ast.iter_child_nodes(node)))

    def _settled(self, node: ast.expr) -> Taint:
        """Return the taint of a container in which something is looked up, as a loop does to count or group."""
        if isinstance(node, ast.Name | ast.Attribute):
            return self._narrowed(node, self._taint_of_variable(node))
        return self._taint(node)

    def _taint_of_item(self, item: ast.expr) -> Taint:
        if isinstance(item, ast.Starred):
            return taints.listed(self._taint(item.value))
        return holding(Order.FIXED, self._taint(item))

    def _taint_of_entry(self, key: ast.expr | None, value: ast.expr) -> Taint:
        if key is None:
            return self._taint(value)
        return holding(Order.FIXED_KEYS, self._taint(value), taints.if_varying(self._taint(key)))

    def _taint_of_comprehension(self, node: ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp) -> Taint:
        inner = _Scope(self.home, dict(self.names), self.values, self.prefix, self.depth, growing=set(self.growing))
        inner.turns = self.turns
        tests: list[Taint] = []
        for loop in node.generators:
            items = inner._taint(loop.iter)
            inner.in_loop |= is_shuffled(items)
            inner._bind_element(loop, items)
            tests += [items, *map(inner._taint, loop.ifs)]
        if isinstance(node, ast.DictComp):
            entry = (None, node.key) if node.value is None else (node.key, node.value)  # `**` leaves no value
            order, item = Order.KEYS, inner._taint_of_entry(*entry)
            if node.value is not None and may_collide(inner.turns, len(self.turns), node.key, node.value, inner):
                item = VARIES
        else:
            order, item = Order.ITEMS, inner._taint_of_item(node.elt)
        own = names_in(*(loop.target for loop in node.generators))
        self.names.update({name: taint for name, taint in inner.names.items() if name not in own})
        if isinstance(node, ast.SetComp):
            return holding(Order.SET, taints.content_of(item), taints.if_varying(*tests))
        return joined(item, (order,) if inner.in_loop else (), taints.if_varying(*tests))

    def _taint_of_variable(self, node: ast.Name | ast.Attribute) -> Taint:
        name, value = ast.unparse(node), self.value_of(node)
        taint = self.names.get(name, self.home.names.get(name, ()))
        if isinstance(node, ast.Attribute):
            owner = self.value_of(node.value)
            kind = owner if isinstance(owner, type) else type(owner)  # a class also stands for an unknown instance
            members = (f"{kind.__qualname__}{suffix}.{node.attr}" for suffix in ("", "()"))
            of_class = joined(*(self.home.taint_in(sys.modules.get(kind.__module__), each) for each in members))
            held = taints.content_of(self._taint(node.value))
            taint = joined(taint, self.home.taint_in(owner, node.attr), of_class, held)
        if taints.outer(taint) is Order.SET and isinstance(value, set | frozenset):
            return taint if not value or taints.taint_of_value(value) else ()  # an empty one may have been drained
        return joined(taint, taints.taint_of_value(value))

    def _taint_of_call(self, call: ast.Call) -> Taint:
        function = self._own_callee(call.func)
        name = call.func.attr if isinstance(call.func, ast.Attribute) else ast.unparse(call.func)
        options = {each.arg: self._taint(each.value) for each in call.keywords}
        if name == "map" and len(call.args) == 2:
            each = ast.Name("each", ast.Store())
            loop = ast.comprehension(each, call.args[1], [], 0)
            return self._taint(ast.GeneratorExp(ast.Call(call.args[0], [ast.Name("each")]), [loop]))
        operands = [self._taint(each) for each in call.args]
        if function is not None:
            return self._taint_of_own_call(function, call, operands, options)
        if name in taints.SORTING and "key" in options and not self._may_tie(call):
            del options["key"]
        if isinstance(call.func, ast.Attribute) and name != "fromkeys":
            owner = call.func.value
            if isinstance(owner, ast.Call) or not isinstance(self.value_of(owner), ModuleType | type):
                receiver = self._settled(owner)
                self._call_method(owner, receiver, name, operands, options)
                if name == "setdefault" and len(call.args) == 2:
                    self._change(owner, self._overwritten(ast.Subscript(owner, call.args[0]), call.args[1]))
                operands = [receiver, *operands]
        return taints.result_of(name, operands, options)

    def _own_callee(self, node: ast.AST) -> Any:
        """Return the own function or class that a name stands for, or None."""
        function = self.value_of(node)
        function = inspect.unwrap(function) if isinstance(function, _WRAPPERS) else function
        if isinstance(function, FunctionType | type) and self.home.leads_into(sys.modules.get(function.__module__)):
            return function
        return None

    def definition_of(self, node: ast.AST) -> ast.FunctionDef | None:
        """Return the source of the own function that a name stands for."""
        if (function := self._own_callee(node)) is None:
            return None
        home = _import_of(sys.modules[function.__module__])
        home.followed()
        return home.functions.get(function.__qualname__)

    def _may_tie(self, call: ast.Call) -> bool:
        """Return whether the key of `sorted` or the like may leave the order of two elements to their set."""
        key = next(each.value for each in call.keywords if each.arg == "key")
        match call:
            case ast.Call(ast.Attribute(items, "sort")) | ast.Call(args=[items]) if is_shuffled(self._taint(items)):
                loop = Binding(ast.comprehension(ast.Name("_element", ast.Store()), items, [], 0), self, True)
            case _:
                return True
        if any(Order.ITEMS in self._taint(ast.Name(name)) for name in names_in(key)):
            return True
        return may_collide((*self.turns, loop), len(self.turns), ast.Call(key, [ast.Name("_element")]), None, self)

    def _call_method(
        self, owner: ast.expr, taint: Taint, name: str, operands: list[Taint], options: dict[str | None, Taint]
    ) -> None:
        """Note how a method changes its container."""
        if name == "sort" and isinstance(owner, ast.Name | ast.Attribute):
            self.names[ast.unparse(owner)] = taints.result_of("sorted", [taint], options)
        elif name in _ADD_ONE or name in _ADD_MANY:
            added = joined(*operands) if name in _ADD_MANY else holding(Order.FIXED, *operands)
            if name == "add" or taints.outer(taint) is Order.SET or isinstance(self.value_of(owner), set):
                self._change(owner, holding(Order.SET, taints.element_of(added)))
            elif name in ("setdefault", "update"):
                added = taints.keyed(added) if name == "update" else added
                self._change(owner, joined(added, (Order.KEYS,) if self._is_repeated(owner) else ()))
            else:
                self._change(owner, joined(taints.listed(added), (Order.ITEMS,) if self._is_repeated(owner) else ()))

    def _taint_of_own_call(
        self, function: Any, call: ast.Call, operands: list[Taint], options: dict[str | None, Taint]
    ) -> Taint:
        home, is_class = _import_of(sys.modules[function.__module__]), isinstance(function, type)
        home.followed()
        name = function.__qualname__ + (".__init__" if is_class else "")
        definition = home.functions.get(name)
        if self.depth == _MAX_CALL_DEPTH or definition is None:
            if not is_class:
                return taints.result_of(name, operands, options)
            self._follow_post_init(function, home, operands, options)
            return holding(Order.FIXED, *operands, *options.values())
        parameters = [each.arg for each in (*definition.args.posonlyargs, *definition.args.args)]
        values: dict[str, type] = {}
        if parameters[:1] in (["self"], ["cls"]):
            owner = function
            if isinstance(call.func, ast.Attribute) and not is_class:
                self._taint(call.func.value)  # it may be a call of the constructor
                owner = self.value_of(call.func.value)
            values[parameters.pop(0)] = owner if isinstance(owner, type) else type(owner)
        variables = self._defaults_of(definition.args, home) | dict(zip(parameters, operands, strict=False))
        variables |= {key: each for key, each in options.items() if key}
        if definition.args.vararg:
            variables[definition.args.vararg.arg] = holding(Order.FIXED, *operands[len(parameters) :])
        if any(isinstance(each, ast.Starred) and is_shuffled(self._taint(each.value)) for each in call.args):
            variables = dict.fromkeys(variables, VARIES)
        depends_on_values = self.in_loop or any(each >= Order.SET for taint in variables.values() for each in taint)
        key = name, call if depends_on_values else None, self.in_loop, *values.values(), *variables.items()
        if key not in home.results:
            home.results[key] = (), {}  # the function may call itself
            changes = Counter(_changed_by(list(ast.walk(definition))))
            turns = (*self.turns, *self._arguments_of(call, parameters, changes))
            inner = _Scope(home, variables, values, f"{name}.<locals>.", self.depth + 1, turns=turns, changes=changes)
            inner.follow(definition.body)
            home.results[key] = inner.result, variables
            inner._note_attributes()
            if self.in_loop:  # for the globals that it changes; its result does not depend on the loop
                repeated = _Scope(home, dict(variables), values, inner.prefix, inner.depth, in_loop=True)
                repeated.turns, repeated.changes = turns, changes
                repeated.temporary.update(parameters)
                repeated.follow(definition.body)
                if not is_class:
                    repeated._note_attributes()
        result, variables = home.results[key]
        for parameter, argument, before in zip(parameters, call.args, operands, strict=False):
            if (after := variables.get(parameter, before)) != before and not _replaces(definition, parameter):
                self._change(argument, after)
        return result

    def _arguments_of(self, call: ast.Call, parameters: list[str], changes: Counter[str]) -> Iterator[Binding]:
        for name, value in (*zip(parameters, call.args, strict=False), *((k.arg, k.value) for k in call.keywords)):
            if name is not None:
                yield assignment(ast.Name(name), value, self, is_final=not changes[name])

    def _defaults_of(self, signature: ast.arguments, home: _Import) -> dict[str, Taint]:
        """Return the taint that each parameter of a function has unless a call gives it."""
        parameters = (each.arg for each in (*signature.posonlyargs, *signature.args, *signature.kwonlyargs))
        outside = _Scope(home, {}, {}, depth=self.depth + 1)
        defaults = {parameter: outside._taint(default) for parameter, default in defaults_of(signature)}
        return dict.fromkeys(parameters, _PLAIN) | defaults

    def _follow_post_init(
        self, kind: type, home: _Import, operands: list[Taint], options: dict[str | None, Taint]
    ) -> None:
        """Note the attributes that a dataclass derives from its fields."""
        name = f"{kind.__qualname__}.__post_init__"
        if is_dataclass(kind) and name in home.functions and self.depth < _MAX_CALL_DEPTH:
            given = [*zip((each.name for each in fields(kind) if each.init), operands, strict=False), *options.items()]
            variables = {f"self.{each}": taint for each, taint in given}
            inner = _Scope(home, {"self": (), **variables}, {"self": kind}, f"{name}.<locals>.", self.depth + 1)
            inner.follow(home.functions[name].body)
            inner.names = {each: taint for each, taint in inner.names.items() if variables.get(each) != taint}
            inner._note_attributes()

    def _note_attributes(self) -> None:
        """Give the attributes of all instances of a method's class the taints that the method has left in `self`."""
        for name, taint in list(self.names.items()):
            if name.startswith("self.") and "self" in self.values:
                owner = self.prefix.removesuffix(".<locals>.").rpartition(".")[0]
                attribute = f"{owner}(){name.removeprefix('self')}"
                self.home.names[attribute] = joined(self.home.names.get(attribute, ()), taint)

    def value_of(self, node: ast.AST) -> Any:
        """Return what a name such as `settings.CURRENCIES` stands for after the import, or None."""
        match node:
            case ast.Name(name) if name not in self.temporary and self.names.get(name) != VARIES:
                is_local = name in self.names
                return self.values.get(name, None if is_local else vars(self.home.module).get(name))
            case ast.Attribute(owner, "value") if isinstance(member := self.value_of(owner), Enum):
                return member.value
            case ast.Attribute(owner, name):
                found = inspect.getattr_static(self.value_of(owner), name, None)
                return found.__func__ if isinstance(found, classmethod | staticmethod) else found
            case ast.Call(function) if isinstance(kind := self.value_of(function), type):
                return kind  # whose methods the instance has
            case ast.Subscript(owner, ast.Constant(key)) if type(value := self.value_of(owner)) is dict:
                return value.get(key)
        return None

    def _first_keys(self, node: ast.expr | None, depth: int = 0) -> list[Any]:
        """Return the keys with which a dictionary was written out."""
        match node:
            case ast.Dict([None, *_], [first, *_]) | ast.BinOp(first) | ast.Call(args=[first]):
                return self._first_keys(first, depth)
            case ast.Dict(keys):
                written = takewhile(lambda each: each is not None, keys)
                return [each.value for each in written if isinstance(each, ast.Constant)]
            case ast.Name(name) if depth < _MAX_CALL_DEPTH:
                return self._first_keys(self.starts.get(name), depth + 1)
        return []


def _path_of(container: ast.expr) -> tuple[ast.expr, list[ast.expr]]:
    """Return the outermost container of an entry, and the keys that lead from there to the entry."""
    match container:
        case ast.Subscript(slice=ast.Slice()):  # a copy
            pass
        case ast.Subscript(owner, key) | ast.Call(ast.Attribute(owner, "get" | "setdefault"), [key, *_]):
            root, keys = _path_of(owner)
            return root, [*keys, key]
    return container, []


def _changed_by(nodes: list[ast.AST]) -> Iterator[str]:
    for each in nodes:
        match each:
            case ast.Subscript(target, ctx=ast.Store()) | (ast.Name(ctx=ast.Store()) as target):
                yield ast.unparse(target)
            case ast.Call(ast.Attribute(target, method)) if method in _ADD_ONE or method in _ADD_MANY:
                yield ast.unparse(target)


def _replaces(function: ast.FunctionDef, parameter: str) -> bool:
    stored = (each for each in ast.walk(function) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store))
    return any(each.id == parameter for each in stored)


def _is_view(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in ("items", "keys")


def _parsed(name: str) -> ast.expr:
    return ast.parse(name, mode="eval").body
