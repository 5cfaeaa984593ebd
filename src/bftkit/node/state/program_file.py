"""Notice that the code of a typed application has changed, so that the node executes its log again (decision 0066).

The digest of the code lies in a file beside the database, so that it outlasts a repair.
"""

import inspect
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Any

import msgspec

from bftkit.app.typed.machine import TypedMachine
from bftkit.app.typed.replicated import Replicated
from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import ConfigurationError
from bftkit.host.storage.atomic_write import replace_file
from bftkit.host.storage.interface import Storage

PROGRAM_FILE = "state/program"


class _Recorded(msgspec.Struct, frozen=True):
    code: bytes = b""
    """Digest of the methods of the last program, and of the files that define it."""
    first_schema: bytes = b""
    """The schema of the first state, for a newer program that has to build that state again."""
    skip: tuple[tuple[int, int], ...] = ()
    """The commands that the last run did not execute."""


class ProgramCheck:
    """Compares at one start of a node."""

    def __init__(
        self,
        machine: TypedMachine,
        storage: Storage,
        skip: frozenset[tuple[int, int]],
        accepts_other_results: bool,
    ) -> None:
        self._machine = machine
        self._storage = storage
        self._old = self._new = self._read()
        machine.schema.first = self._old.first_schema or machine.schema.first
        self._skip = tuple(sorted(skip))
        self.has_run: bool = storage.exists(PROGRAM_FILE)
        """Whether a program has started in this folder before."""
        self.accepts_other_results: bool = accepts_other_results or self._skip != self._old.skip
        """Whether an operator wants the log to be executed again, with any results."""

    def _read(self) -> _Recorded:
        """Return the content of the file. A damaged one counts as missing: the results are compared then."""
        if not self._storage.exists(PROGRAM_FILE):
            return _Recorded()
        data = self._storage.read(PROGRAM_FILE, 0, self._storage.size(PROGRAM_FILE))
        if sha256(data[DIGEST_BYTES:]).digest() != data[:DIGEST_BYTES]:
            return _Recorded()
        return msgspec.msgpack.decode(data[DIGEST_BYTES:], type=_Recorded)

    def compare(self, *, is_first_epoch: bool) -> bool:
        """Return whether the program may give other results than the last one."""
        schema, code = self._machine.schema, code_digest(part.owner for part in self._machine.interface.parts)
        if is_first_epoch:  # the file may be lost, or the state may come from a backup
            schema.first = schema.encoded() or schema.first
        self._new = _Recorded(code, schema.first, self._skip)
        return self.accepts_other_results or code != self._old.code

    def record(self) -> None:
        """Store the digest of the program, once its results are accepted."""
        if self._new != self._old:
            data = canonical(self._new)
            replace_file(self._storage, PROGRAM_FILE, (sha256(data).digest() + data,))
        self._old = self._new

    def other_results(self, height: int) -> ConfigurationError:
        """Return the error for a program that executes the log otherwise than the one before it."""
        return ConfigurationError(
            f"{self._machine.interface.name} has changed, and up to height {height} its commands give other results "
            "or another state than before. Start the earlier program again; new behaviour belongs in a new "
            "command. Only if the members have different states and this program repairs that, set "
            "`accept_other_results = true` in the section [node] for one start"
        )


def code_digest(classes: Iterable[type]) -> bytes:
    """Return a digest of the methods of classes, and of the files that define them."""
    digest = sha256()
    for base in (base for owner in classes for base in owner.__mro__):
        if base in (Replicated, object):
            continue
        # The file has the constants and the helpers beside the class; a class from a notebook has no file.
        with suppress(OSError, TypeError):
            digest.update(Path(inspect.getfile(base)).read_bytes())
        for method in vars(base).values():
            code = getattr(inspect.unwrap(getattr(method, "__func__", method)), "__code__", None)
            digest.update(repr(_code_parts(code)).encode())
    return digest.digest()


def _code_parts(code: Any) -> Any:
    if isinstance(code, CodeType):
        return code.co_code, code.co_names, list(map(_code_parts, code.co_consts))
    return sorted(map(repr, code)) if isinstance(code, frozenset) else code
