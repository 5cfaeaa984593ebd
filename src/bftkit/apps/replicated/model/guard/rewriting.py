"""Add the counting of steps and the screening of values to a function.

The bytecode is rewritten, not the source, because a class from a notebook or from `exec` has none, and neither has the
`__init__` of a dataclass. Screening costs a call, so it is added only where a value may need it.
"""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import batched, chain
from opcode import opmap
from types import CodeType, FunctionType
from typing import Any, cast

from bytecode import BinaryOp, Bytecode, Instr, Label

from bftkit.apps.replicated.execution.meter import remaining_steps
from bftkit.apps.replicated.model.guard.constants import Varying
from bftkit.apps.replicated.model.guard.screening import (
    consumed,
    counted,
    ordered,
    screen,
    screen_callee,
    screen_owner,
    screen_variable,
)

_CALLED_BY_THE_LIBRARY = "__eq__", "__hash__", "__init__", "__repr__"
"""The methods whose calls are not steps, because hashes and the codecs decide how often they run."""

_MAY_HASH = "__hash__"
"""The method in which `hash` and `id` are harmless, because no order depends on them."""

_SET_OPERATORS = [BinaryOp[kind + name] for kind in ("", "INPLACE_") for name in ("AND", "OR", "SUBTRACT", "XOR")]
_SET_METHODS = {"SET_ADD": set.add, "SET_UPDATE": set.update}
_CONSUMERS = "GET_ITER", "LIST_EXTEND", "UNPACK_SEQUENCE", "UNPACK_EX"
_CONSUMING_FUNCTIONS = [(True, name) for name in ("enumerate", "iter", "list", "tuple")]
"""The arguments of the instructions that load these built-in functions for a call."""

_IGNORING_ORDER = [(True, name) for name in ("endswith", "frozenset", "len", "set", "sorted", "startswith")]
"""The same for the functions and methods whose result does not depend on the order of their only argument."""

_LOADS_OF_LOCALS = "LOAD_DEREF", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK"
_LOADS_OF_TWO_LOCALS = "LOAD_FAST_LOAD_FAST", "LOAD_FAST_BORROW_LOAD_FAST_BORROW", "STORE_FAST_LOAD_FAST"
_INTERPOLATION, _SLICE = opmap["BUILD_INTERPOLATION"], opmap["BUILD_SLICE"]
_ASYNCHRONOUS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


@dataclass(frozen=True)
class Suspects:
    """The names under which a function may meet a value that needs screening."""

    variables: frozenset[str] = frozenset()
    """Globals, built-ins, variables of a closure, and parameters with a default."""
    attributes: frozenset[str] = frozenset()
    varying_globals: frozenset[Varying] = frozenset()
    varying_defaults: frozenset[Varying] = frozenset()
    varying_attributes: frozenset[Varying] = frozenset()


def rewritten(code: CodeType, suspects: Suspects) -> CodeType:
    """Return code that counts its steps and screens its values, as does the code of the functions in it."""
    if code.co_flags & _ASYNCHRONOUS:
        return code  # a call cannot await it
    # `bytecode` misreads the instruction of a t-string. A slice, which has the same operands, stands in for it.
    hidden = [each for each in batched(code.co_code, 2, strict=True) if each[0] in (_INTERPOLATION, _SLICE)]
    program = Bytecode.from_code(_with_slices_replaced(code, ((_SLICE, 2 + (flags & 1)) for _, flags in hidden)))
    instructions = list(program)
    program.clear()
    program.extend(_Rewriter(code, suspects).rewrite(instructions))
    return _with_slices_replaced(program.to_code(), iter(hidden))


def _with_slices_replaced(code: CodeType, replacements: Iterator[tuple[int, ...]]) -> CodeType:
    """Replace each instruction that builds a slice or a part of a t-string by the next of some others."""
    units = batched(code.co_code, 2, strict=True)
    replaced = (next(replacements) if each[0] in (_INTERPOLATION, _SLICE) else each for each in units)
    return code.replace(co_code=bytes(chain.from_iterable(replaced)))


class _Rewriter:
    """Rewrites the instructions of one code object."""

    def __init__(self, code: CodeType, suspects: Suspects) -> None:
        self._suspects = suspects
        self._variables = suspects.variables - ({"hash", "id"} if code.co_name == _MAY_HASH else set())
        self._screened_variables = self._variables | {each.name for each in suspects.varying_defaults}
        self._counts_call = code.co_name not in _CALLED_BY_THE_LIBRARY
        self._has_views = not {"keys", "items"}.isdisjoint(code.co_names)
        """Whether an operator may make a set of a dictionary's keys."""

    def rewrite(self, instructions: list[Any]) -> Iterator[Any]:
        """Yield the new instructions, with the labels and the bounds of the `try` blocks."""
        loops: set[Label] = set()
        consuming_calls = set(_calls_of(_loads_consumer, instructions))
        order_free_calls = set(_calls_of(_loads_order_free, instructions))
        for index, each in enumerate(instructions):
            following = next((other for other in instructions[index + 1 : index + 6] if isinstance(other, Instr)), None)
            if isinstance(each, Instr):
                if each.name == "JUMP_BACKWARD" and each.arg in loops:
                    yield from _step(each)
                if index in consuming_calls:
                    yield from _apply(consumed, each)
                following = following or each
                ignores_order = following.name == "CONTAINS_OP" or index + 1 in order_free_calls
                yield from self._replacement(each, following, ignores_order=ignores_order)
                continue
            if isinstance(each, Label) and following is not None and following.name != "FOR_ITER":
                loops.add(each)  # a `for` loop takes its steps in its iterator, which is faster
            yield each

    def _replacement(self, instruction: Instr, following: Instr, *, ignores_order: bool = False) -> list[Instr]:
        name, argument = instruction.name, cast(Any, instruction.arg)
        if name == "RESUME" and argument == 0 and self._counts_call:
            return [instruction, *_step(instruction)]
        if name == "LOAD_CONST" and isinstance(argument, CodeType):
            return [_like(instruction, name, rewritten(argument, self._suspects))]
        if name == "GET_ITER" and argument == 0:  # any other argument is for `yield from`
            return [*_apply(counted, instruction), instruction]
        if name in _CONSUMERS:
            return [*_apply(consumed, instruction), instruction]
        if name in _SET_METHODS:
            return _as_method_call(instruction)
        if name in _LOADS_OF_TWO_LOCALS and not self._screened_variables.isdisjoint(argument):
            first = _like(instruction, "STORE_FAST" if name.startswith("STORE") else "LOAD_FAST", argument[0])
            second = _like(instruction, "LOAD_FAST", argument[1])
            return [
                *self._replacement(first, second),
                *self._replacement(second, following, ignores_order=ignores_order),
            ]
        makes_set = name == "BUILD_SET" or (name == "BINARY_OP" and argument in _SET_OPERATORS and self._has_views)
        if makes_set and following.name != "CONTAINS_OP":
            return [instruction, *_apply(ordered, instruction)]
        return self._screened(instruction, following, ignores_order=ignores_order)

    def _screened(self, load: Instr, following: Instr, *, ignores_order: bool) -> list[Instr]:
        """Return an instruction, with the screening of its value if it loads a suspect."""
        name, argument = load.name, cast(Any, load.arg)
        is_called = False  # whether the instruction also pushes a method's `self`, or a placeholder
        if name in ("LOAD_GLOBAL", "LOAD_ATTR"):
            is_called, identifier = argument
        elif name in _LOADS_OF_LOCALS or name == "IMPORT_FROM":
            identifier = getattr(argument, "name", argument)
        else:
            return [load]
        suspects, is_attribute = self._suspects, name in ("LOAD_ATTR", "IMPORT_FROM")
        variables = suspects.varying_globals if name == "LOAD_GLOBAL" else suspects.varying_defaults
        screens = [
            instruction
            for each in (suspects.varying_attributes if is_attribute else variables)
            if each.name == identifier and not (each.has_same_items and ignores_order)
            for instruction in _apply(partial(screen_owner if is_attribute else screen_variable, each), load)
        ]
        before, after = (screens, []) if is_attribute else ([], screens)
        if identifier in (suspects.attributes if is_attribute else self._variables) or name == "IMPORT_FROM":
            after += _apply(screen_callee if is_called or following.name == "PUSH_NULL" else screen, load)
        if after and is_called:
            return [*before, _like(load, name, (False, identifier)), *after, _like(load, "PUSH_NULL")]
        return [*before, load, *after]


def _calls_of(loads_function: Callable[[Any, Any], bool], instructions: list[Any]) -> Iterator[int]:
    """Yield the positions of the calls of some functions with one argument.

    `loads_function` gets the previous instruction too.
    """
    for start, load in enumerate(instructions):
        if loads_function(instructions[start - 1], load):
            depth = 0  # of the stack above the function
            for index in range(start + 1, len(instructions)):
                if not isinstance(each := instructions[index], Instr) or each.has_jump() or depth < 0:
                    break
                if (each.name, each.arg, depth) == ("CALL", 1, 1):
                    yield index
                    break
                depth += each.stack_effect()


def _loads_order_free(_previous: Any, load: Any) -> bool:
    return isinstance(load, Instr) and load.name in ("LOAD_ATTR", "LOAD_GLOBAL") and load.arg in _IGNORING_ORDER


def _loads_consumer(previous: Any, load: Any) -> bool:
    """Return whether an instruction loads one of the consuming functions, or the `join` of a literal string.

    Such a function may get a set that the call has not made itself.
    """
    if not isinstance(load, Instr):
        return False
    if load.name == "LOAD_ATTR" and load.arg == (True, "join"):
        return isinstance(previous, Instr) and previous.name in ("LOAD_COMMON_CONSTANT", "LOAD_CONST")
    return load.name == "LOAD_GLOBAL" and load.arg in _CONSUMING_FUNCTIONS


def _as_method_call(instruction: Instr) -> list[Instr]:
    """Replace an instruction that fills a new set, because the interpreter accepts no subclass there."""
    return [
        _like(instruction, "COPY", cast(int, instruction.arg) + 1),
        _like(instruction, "LOAD_CONST", _SET_METHODS[instruction.name]),
        _like(instruction, "SWAP", 3),
        _like(instruction, "CALL", 1),
        _like(instruction, "POP_TOP"),
    ]


def _like(model: Instr, name: str, *argument: Any) -> Instr:
    """Return an instruction that belongs to the same place in the source as another."""
    return Instr(name, *argument, location=model.location)


def _apply(function: Callable[[Any], Any], place: Instr) -> list[Instr]:
    """Return the instructions that replace the top of the stack with the result of a function for it."""
    return [_like(place, "LOAD_CONST", function), _like(place, "SWAP", 2), _like(place, "CALL", 0)]


def _step(place: Instr) -> list[Instr]:
    """Return the instructions for `next(remaining_steps.get())`."""
    return [
        _like(place, "LOAD_CONST", next),
        _like(place, "PUSH_NULL"),
        _like(place, "LOAD_CONST", _current_steps),
        _like(place, "PUSH_NULL"),
        _like(place, "CALL", 0),
        _like(place, "CALL", 1),
        _like(place, "POP_TOP"),
    ]


_current_steps = remaining_steps.get


def set_apart(function: FunctionType, run: Callable[..., Any]) -> FunctionType:
    """Make a function run through `run_apart` or the like, and return the function to which its code has moved."""
    inner = FunctionType(
        function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    )
    inner.__kwdefaults__, inner.__annotate__ = function.__kwdefaults__, function.__annotate__
    template = _entry.__code__
    constants = tuple({"RUN": run, "INNER": inner}.get(each, each) for each in template.co_consts)
    # A function accepts only code with as many free variables as it has. This code does not read them.
    function.__code__ = template.replace(
        co_consts=constants, co_freevars=inner.__code__.co_freevars, co_name=inner.__name__
    )
    vars(function).setdefault("__wrapped__", inner)  # for `inspect.signature`
    return inner


def _entry(*arguments: Any, **options: Any) -> Any:
    """The code of a function that is set apart. Its two strings are replaced."""
    run: Any = "RUN"
    return run("INNER", arguments, options)
