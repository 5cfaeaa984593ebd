"""Store the executor's last block, pending reconfigurations and sessions as rows of a typed state.

These rows are committed together with the application's rows, so no command is executed twice after a crash. The
sessions root authenticates them, so a peer cannot forge any part of a snapshot.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from bftkit.app.execution.blocks import LastBlock
from bftkit.app.execution.sessions import RowKey
from bftkit.core.bounds import Number
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import StateDamaged
from bftkit.protocol.reconfig.commands import ChangeState
from bftkit.protocol.state import tree
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.nodes import NodeStore, Ref
from bftkit.protocol.state.rows import Rows
from bftkit.protocol.state.stream import Loader, StreamReader

_PLACE, _BLOCK = b"place", b"block"


def library_changes(
    height: int, changes: ChangeState, sessions: Mapping[RowKey, bytes | None], last_block: LastBlock
) -> dict[bytes, bytes | None]:
    """Return the library rows that must be written after executing `height`."""
    rows = {_PLACE: canonical((height, changes)), **{canonical(id): data for id, data in sessions.items()}}
    return rows | {_BLOCK: canonical(last_block)}


class LibraryRows(NamedTuple):
    """The decoded rows that the library keeps in a typed state."""

    height: int
    changes: ChangeState
    sessions: dict[bytes, bytes]
    """Encoded sessions and results, by row key."""
    last_block: LastBlock

    @classmethod
    def read(cls, nodes: NodeStore, root: Ref) -> "LibraryRows":
        """Read the library's rows from the tree at `root`.

        Raises:
            StateDamaged: The rows are invalid.
        """
        rows = {key: tree.read(nodes, root, key) or b"" for key in tree.keys_in(nodes, root)}
        try:
            height, changes = msgspec.msgpack.decode(rows.pop(_PLACE, b""), type=tuple[Number, ChangeState])
            last_block = msgspec.msgpack.decode(rows.pop(_BLOCK, b""), type=LastBlock)
        except DECODE_ERRORS as error:
            raise StateDamaged(f"cannot decode the state's height and last block: {error}") from error
        return cls(height, changes, rows, last_block)

    @classmethod
    def from_stream(cls, stream: Iterable[bytes], checkpoint: Checkpoint) -> "LibraryRows":
        """Read the library's rows from a snapshot stream.

        Raises:
            StateDamaged: The stream does not match `checkpoint`.
        """
        reader = StreamReader(stream)
        loader = Loader(MemoryDatabase(), reader)
        return cls.read(loader.nodes, loader.tree(reader.top(checkpoint).library, is_indexed=False))

    def sessions_root(self) -> bytes:
        """Return the Merkle root of these rows."""
        place = library_changes(self.height, self.changes, {}, self.last_block)
        return Rows().flush({**self.sessions, **place}).roots[1]
