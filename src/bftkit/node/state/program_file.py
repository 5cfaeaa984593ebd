"""Compare a typed application with the programs that have written a data folder (decision 0066).

Their descriptions lie in a file beside the database, so that they outlast its repair.
"""

from collections.abc import Callable
from hashlib import sha256

import msgspec

from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import ConfigurationError
from bftkit.storage.atomic_write import replace_file
from bftkit.storage.interface import Storage
from bftkit.typed.keys import field_key
from bftkit.typed.machine import TypedMachine
from bftkit.typed.program import Program, differences

PROGRAM_FILE = "state/program"


class _Recorded(msgspec.Struct, frozen=True):
    programs: tuple[Program, ...] = ()
    """The last program of each version from the one in force on, the newest one last."""
    skip: tuple[tuple[int, int], ...] = ()
    """The commands that the last run did not execute."""


class ProgramCheck:
    """Compares at one start of a node. Its methods raise ConfigurationError, with the differences and the way out."""

    def __init__(
        self,
        machine: TypedMachine,
        storage: Storage,
        skip: frozenset[tuple[int, int]],
        accepts_other_results: bool,
        groups: int,
    ) -> None:
        self._is_sharded = groups > 1
        self._machine = machine
        self._storage = storage
        self._old = self._new = self._read()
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

    def compare(self, version: int, had_row: Callable[[bytes], bool]) -> bool:
        """Check that the program can continue with a version in force; return whether it may give other results.

        `had_row` says whether a kept version has a key. A member may yet execute the log from each of them.
        """
        program, programs = self._machine.program, list(self._old.programs)
        is_changed = self.accepts_other_results or not programs or programs[-1].code != program.code
        # An operator may take a program back as long as its version was not ordered.
        while len(programs) > 1 and programs[-1].version > max(version, program.version):
            programs.pop()
        old = programs[-1] if programs else program
        self._refuse(
            old, version, [name for name in old.fields if name not in program.fields and had_row(field_key(name))]
        )
        earlier = [each for each in programs if each.version < program.version]
        first = max((at for at, each in enumerate(earlier) if each.version <= version), default=0)
        self._new = _Recorded((*earlier[first:], program), self._skip)
        return is_changed

    def check_fields(self) -> None:
        """Check that the program has all fields of a state that came from a peer or a backup."""
        self._refuse(self._machine.program, 0, [])

    def _refuse(self, old: Program, version: int, used_before: list[str]) -> None:
        in_use = dict.fromkeys(self._machine.fields_in_use() + used_before)
        found = list(differences(old, self._machine.program, version, in_use, is_sharded=self._is_sharded))
        if found:
            name = self._machine.interface.name
            raise ConfigurationError(f"{name} differs from the program that has written its state: {'; '.join(found)}")

    def record(self) -> None:
        """Store the description of the program that `compare` has accepted."""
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
