"""Let a package import the names that it exports on first use."""

import dis
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from types import CodeType
from typing import Any


def lazy_exports() -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for the calling package.

    The package lists its names in `__all__`, and imports them under ``if TYPE_CHECKING:``, absolutely and without
    ``as``. Type checkers read these imports, and `__getattr__` carries out the one for the name that is asked for.
    """
    caller = sys._getframe(1)
    package, code = caller.f_globals, caller.f_code

    def get(name: str) -> Any:
        if name not in package["__all__"]:
            raise AttributeError(f"module {package['__name__']!r} has no attribute {name!r}")
        package[name] = getattr(import_module(_homes(code)[name]), name)
        return package[name]

    return get, lambda: sorted({*package, *package["__all__"]})


@cache
def _homes(code: CodeType) -> dict[str, str]:
    """Return the module of each name that the code imports. Not from its source text: an installation may lack that."""
    homes, module = {}, ""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
        elif instruction.opname == "IMPORT_FROM":
            homes[instruction.argval] = module
    return homes
