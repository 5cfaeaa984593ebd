"""Account for the records that bftkit keeps in a typed state until they expire, such as idempotency keys.

The counters are rows, so they are committed and rolled back with the records. They do not depend on the configuration,
so a record can be released after its authority has been removed.
"""

from bftkit.app.execution.budget import Budget, authority_of, is_within
from bftkit.app.execution.context import command_context
from bftkit.app.typed.keys import KeyCodec
from bftkit.app.typed.table import Table
from bftkit.app.typed.timers import LIBRARY_FIELDS
from bftkit.app.typed.transaction import ObjectState
from bftkit.app.typed.values import ValueCodec
from bftkit.core.ids import digest_of

_USED = LIBRARY_FIELDS + "record_bytes"
_CODECS = KeyCodec(_USED, bytes, _USED), ValueCodec(int, _USED)


class RecordBudget:
    """The size of each holder's and each authority's records.

    Call the methods inside a transaction of the state.
    """

    def __init__(self, state: ObjectState) -> None:
        self._used: Table[bytes, int] = Table(state, _USED, *_CODECS)

    def has_room(self, holder: str, size: int) -> bool:
        """Return whether a holder may store `size` more bytes under the running command's limits."""
        of_authority, of_holder = (self._used.get(key, 0) + size for key in _keys(holder))
        return is_within(Budget.of(command_context().limits).records, of_authority, of_holder)

    def charge(self, holder: str, size: int) -> None:
        """Add `size` bytes to a holder's usage, even if they exceed its budget."""
        for key in _keys(holder) if size else ():
            if used := self._used.get(key, 0) + size:
                self._used[key] = used
            else:
                del self._used[key]

    def release(self, holder: str, size: int) -> None:
        """Subtract `size` bytes that were charged earlier."""
        self.charge(holder, -size)


def _keys(holder: str) -> tuple[bytes, ...]:
    # Hashed, so that a long name cannot exceed `max_key_bytes`.
    return digest_of("authority", authority_of(holder)), digest_of("holder", holder)
