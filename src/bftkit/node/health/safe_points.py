"""Decide where in the application's code a query may be interrupted."""

import dis
import sys
from collections.abc import Iterable
from functools import lru_cache
from os import sep
from types import CodeType, FrameType

from bftkit.app.execution import user_code

_UNINTERRUPTED = frozenset(("<module>", "__enter__", "__exit__", "__del__"))
_STORES = frozenset(("STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "DELETE_SUBSCR", "DELETE_ATTR"))
_MUTATORS = frozenset(
    {"acquire", "appendleft", "popleft", *dir(list), *dir(dict), *dir(set)}
    - {"get", "items", "keys", "values", "fromkeys", *dir(tuple), *dir(frozenset)}
)


class OwnCode:
    """The packages that define an application's classes, and the modules next to a single-file application."""

    def __init__(self, modules: Iterable[str]) -> None:
        self._packages = {name.partition(".")[0] for name in modules} - {"bftkit", *sys.stdlib_module_names}
        files = filter(None, (getattr(sys.modules.get(name), "__file__", None) for name in self._packages))
        self._directories = {each for each in map(_directory, files) if not each.endswith("-packages")}

    def interruptible(self, frame: FrameType | None) -> list[FrameType]:
        """Return the application's frames in a stack, innermost first, or no frames if one of them must finish.

        Commands may use a module-level cache, so a half-finished update could make this member diverge.
        """
        # With Python 3.11, the result is outdated if the walk outlasts the switch interval.
        frames, code, is_own, known = [], None, False, dict[int, bool]()
        while frame is not None:
            if frame.f_code is not code:
                code, names = frame.f_code, frame.f_globals
                if names is vars(user_code):  # the query begins here
                    break
                if id(code) not in known:
                    package = names.get("__name__", "").partition(".")[0]
                    known[id(code)] = package in self._packages or _directory(code.co_filename) in self._directories
                    if known[id(code)] and (code.co_name in _UNINTERRUPTED or names.keys() & _changed_globals(code)):
                        return []
                is_own = known[id(code)]
            if is_own:
                frames.append(frame)
            frame = frame.f_back
        return frames


def _directory(file: str) -> str:
    return file.rpartition(sep)[0]


@lru_cache(maxsize=1_024)
def _changed_globals(code: CodeType) -> frozenset[str]:
    """Return the global names that a function assigns, or changes as in `NAME[key] = value` and `NAME.append(item)`."""
    loaded, changed = dict[object, str](), set[str]()
    for each in dis.get_instructions(code):
        start = each.positions and (each.positions.lineno, each.positions.col_offset)
        is_mutator = each.opname in ("LOAD_ATTR", "LOAD_METHOD") and each.argval in _MUTATORS
        if each.opname == "LOAD_GLOBAL":
            loaded[start] = each.argval
        elif each.opname == "STORE_GLOBAL":
            changed.add(each.argval)
        elif start in loaded and (is_mutator or each.opname in _STORES):
            changed.add(loaded[start])
    return frozenset(changed)


@lru_cache(maxsize=1_024)
def safe_offsets(code: CodeType) -> frozenset[int]:
    """Return the offsets of the first instructions of a function and of its loops.

    The jump at the end of a loop is the only way out of a loop that catches every exception. It is included only if
    there is no cleanup, because CPython may omit it from the enclosing `with` or `try` block.
    """
    instructions = list(dis.get_instructions(code))
    jumps = [each for each in instructions if "JUMP_BACKWARD" in each.opname and "NO_INTERRUPT" not in each.opname]
    starts = {each.argval for each in jumps}
    starts |= {each.offset for each in instructions if each.opname == "RESUME" and not each.arg}
    offsets = [each.offset for each in instructions if each.opname not in ("NOP", "RESUME")]
    heads = frozenset(next(offset for offset in offsets if offset >= start) for start in starts)
    return heads if _has_cleanup(instructions) else heads | {each.offset for each in jumps}


def _has_cleanup(instructions: list[dis.Instruction]) -> bool:
    """Return whether a function may have a `with` or `finally` block, or a handler that re-raises its exception."""
    names = [each.opname for each in instructions]
    handlers = (names[index + 1 : index + 3] for index, name in enumerate(names) if name == "PUSH_EXC_INFO")
    return any(each[0] != "POP_TOP" and each[-1] != "CHECK_EXC_MATCH" for each in handlers) or any(
        each.opname == "RAISE_VARARGS" and not each.arg for each in instructions
    )
