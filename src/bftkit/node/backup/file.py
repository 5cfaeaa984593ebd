"""The backup file format: a snapshot and the certificates needed to verify it.

::

    preamble 16 | length 8 | manifest | SHA-256 of the manifest 32 | state

The manifest holds the chain of epochs, the certified checkpoint, and the Merkle root of the state. The state is a
stream of `bftkit.protocol.state.stream` or, for bytes, of `bftkit.app.execution.snapshot_codec`. It is never in memory
as a whole.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import msgspec

from bftkit.app.execution.blocks import LastBlock, milliseconds_of
from bftkit.app.execution.executor import sessions_root_of
from bftkit.app.execution.library_rows import LibraryRows
from bftkit.app.execution.sessions import SessionTable
from bftkit.app.execution.snapshot_codec import open_snapshot_stream
from bftkit.app.typed.schema import SCHEMA_ROW, Schema, decode_schema
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DECODE_ERRORS, DIGEST_BYTES, canonical
from bftkit.core.merkle import MerkleRoot, MerkleTree
from bftkit.errors import ConfigurationError, StorageError
from bftkit.host.storage.file_header import PREAMBLE_BYTES, check_preamble, encode_preamble
from bftkit.protocol.reconfig.commands import ChangeState
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, WholeChain, verify_epoch_chain
from bftkit.protocol.reconfig.inclusion_proof import certification_problem, genesis_for_checkpoint
from bftkit.protocol.state.stream import is_stream_of, rows_in_stream, verify_stream
from bftkit.protocol.wire.auth import verify

MAGIC = b"bftback\0"
VERSION = 3
MAX_CHUNK_BYTES = 512 * 1024
"""Maximum size of a backup chunk, chosen so that a chunk and its Merkle path fit into one frame."""
MIN_CHUNK_BYTES = 64 * 1024
"""Minimum size of a backup chunk.

Readers keep a digest for each chunk, so tiny chunks could use more memory than the state itself.
"""
_LENGTH_BYTES = 8
_MAX_MANIFEST_BYTES = 1 << 28


class BackupManifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes the contents of a backup and carries the signatures that certify them."""

    first: Genesis
    """The genesis of the cluster's first epoch."""
    links: WholeChain
    certificate: CheckpointCertificate
    head: MerkleRoot
    """Merkle root and size of the serialized state."""
    saved_at: Annotated[datetime, msgspec.Meta(tz=True)]
    is_certified: bool = True
    """Whether a quorum signed the checkpoint.

    This is false if the state was rebuilt from a single member's log, or imported.
    """

    @property
    def checkpoint(self) -> Checkpoint:
        """Return the checkpoint, which holds the state's height and roots."""
        return self.certificate.checkpoint

    @property
    def genesis(self) -> Genesis:
        """Return the genesis of the epoch that the state belongs to."""
        return genesis_for_checkpoint(self.first, self.links, self.certificate)

    @property
    def is_typed(self) -> bool:
        """Return whether the state belongs to a typed application, whose checkpoint commits to the serialized state."""
        return is_stream_of(self.checkpoint, self.head)

    def chain_problem(self) -> str | None:
        """Return the reason why the backup's epoch chain is invalid, or None if the chain is valid."""
        problem = self.first.first_epoch_problem()
        if problem is None:
            try:
                verify_epoch_chain(self.first, self.links, verify)
            except BrokenChain as broken:
                return str(broken)
        return problem

    def snapshot_problem(self) -> str | None:
        """Return the reason why the snapshot's size or certificate is invalid, or None if both are valid."""
        if self.head.size < 1 or not MIN_CHUNK_BYTES <= self.head.chunk_bytes <= MAX_CHUNK_BYTES:
            return "its size is invalid"
        return certification_problem(self.genesis, self.certificate, verify) if self.is_certified else None

    def library_state(self, chunks: Iterable[bytes]) -> tuple[ChangeState, SessionTable, LastBlock]:
        """Read the reconfiguration state, the client sessions and the last block from a backup's first chunks.

        Raises:
            StorageError: The data is malformed or does not match the checkpoint.
        """
        sessions = SessionTable(self.first.config.limits)
        if self.is_typed:
            library = LibraryRows.from_stream(chunks, self.checkpoint)
            sessions.load_each(library.sessions.values())
            return library.changes, sessions, library.last_block
        header, _ = open_snapshot_stream(chunks)
        try:
            sessions.load(header.sessions)
        except DECODE_ERRORS as error:
            raise StorageError(f"cannot decode the client sessions: {error}") from error
        found = header.height, sessions_root_of(sessions, header.changes, header.last_block)
        if found != (self.checkpoint.height, self.checkpoint.sessions_root):
            raise StorageError(f"checkpoint mismatch: the height ({header.height}) or sessions root is not certified")
        return header.changes, sessions, header.last_block

    def encode(self) -> bytes:
        """Encode the backup file's header, which precedes the state."""
        data = canonical(self)
        return encode_preamble(MAGIC, VERSION) + len(data).to_bytes(_LENGTH_BYTES, "big") + data + sha256(data).digest()


class BackupFile:
    """A backup file whose checksums and signatures have been verified.

    For a byte-level state machine, only the application can compute the state root. The caller must compare that root
    with the checkpoint.
    """

    def __init__(self, path: Path) -> None:
        """Open the file and verify its entire content.

        Raises:
            ConfigurationError: The file is unreadable, not a backup, damaged, truncated or not certified.
            UnsupportedFormat: The file was written by an incompatible version of bftkit.
        """
        self.path = path
        try:
            self.manifest: BackupManifest
            self.manifest, self._state_at = self._read_manifest()
            deque(self.chunks(), maxlen=0)
            problem = self.manifest.chain_problem() or self.manifest.snapshot_problem()
        except OSError as error:
            raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
        if problem is not None:
            raise self._unusable(problem)
        try:
            self.changes: ChangeState
            self.sessions: SessionTable
            self.last_block: LastBlock
            self.changes, self.sessions, self.last_block = self.manifest.library_state(self.chunks())
            if self.manifest.is_typed:
                verify_stream(self.chunks(), self.manifest.checkpoint)
        except StorageError as error:
            raise self._unusable(str(error)) from error

    @property
    def has_pending_change(self) -> bool:
        """Return whether a reconfiguration was pending, which a new cluster discards."""
        return self.changes.open is not None or bool(self.changes.governance.requests)

    def start_block(self, height: int, *, reset_time: bool) -> LastBlock:
        """Return the backup's last block, renumbered to the starting height of the restored cluster.

        If `reset_time` is true, the block's time is capped at the time when the backup was saved.
        """
        header = self.last_block.header
        time_ms = min(header.time_ms, milliseconds_of(self.manifest.saved_at)) if reset_time else header.time_ms
        return LastBlock(msgspec.structs.replace(header, height=height, time_ms=time_ms), self.last_block.hash)

    def sessions_root_with(self, changes: ChangeState, last_block: LastBlock) -> bytes:
        """Compute the sessions root after replacing the pending reconfigurations and the last block."""
        if not self.manifest.is_typed:
            return sessions_root_of(self.sessions, changes, last_block)
        library = LibraryRows.from_stream(self.chunks(), self.manifest.checkpoint)
        return library._replace(height=last_block.header.height, changes=changes, last_block=last_block).sessions_root()

    def schema(self) -> Schema | None:
        """Return the active schema, or None if the application is not typed."""
        rows = rows_in_stream(self.chunks) if self.manifest.is_typed else ()
        data = next((value for key, value in rows if key == SCHEMA_ROW), None)
        return None if data is None else decode_schema(data)

    def _read_manifest(self) -> tuple[BackupManifest, int]:
        """Return the manifest and the file offset at which the state begins."""
        with self.path.open("rb") as file:
            size, preamble = os.fstat(file.fileno()).st_size, file.read(PREAMBLE_BYTES)
            if not file.seekable():
                raise self._unusable("a backup cannot be read from a pipe; write it to a file first")
            if not check_preamble(preamble, MAGIC, VERSION, str(self.path)):
                raise self._unusable("unknown or damaged header; expected a file written by `bftkit snapshot save`")
            length = int.from_bytes(file.read(_LENGTH_BYTES), "big")
            state_at = PREAMBLE_BYTES + _LENGTH_BYTES + length + DIGEST_BYTES
            if state_at > size or length > _MAX_MANIFEST_BYTES:
                raise self._unusable(f"invalid manifest length {length}; the file is truncated or damaged")
            data = file.read(length)
            if sha256(data).digest() != file.read(DIGEST_BYTES):
                raise self._unusable("manifest checksum mismatch; the manifest is damaged")
        try:
            manifest = msgspec.msgpack.decode(data, type=BackupManifest)
        except DECODE_ERRORS as error:
            raise self._unusable(f"damaged manifest: {error}") from error
        expected = state_at + manifest.head.size
        if size != expected or manifest.head.chunk_bytes < MIN_CHUNK_BYTES:
            fault = "truncated" if size < expected else "damaged"
            raise self._unusable(f"the file is {fault}: found {size:,} bytes, expected {expected:,}")
        return manifest, state_at

    def chunks(self) -> Iterator[bytes]:
        """Yield the state in chunks.

        The chunks of a typed state are not checked here, because their reader verifies each tree node.

        Raises:
            ConfigurationError: A chunk is damaged. This is detected only after the last chunk has been yielded.
        """
        head, digests = self.manifest.head, list[bytes]()
        with self.path.open("rb") as file:
            file.seek(self._state_at)
            while chunk := file.read(min(head.chunk_bytes, MAX_CHUNK_BYTES)):
                digests.append(sha256(chunk).digest())
                yield chunk
        if not self.manifest.is_typed and MerkleTree(head.size, head.chunk_bytes, digests).head != head:
            raise self._unusable("Merkle root mismatch; the state is damaged")

    def _unusable(self, problem: str) -> ConfigurationError:
        return ConfigurationError(f"{self.path} is not a usable backup: {problem}")
