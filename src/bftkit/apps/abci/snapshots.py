"""State sync: an ABCI snapshot travels as one file, which begins with what the node itself needs to continue.

The file consists of frames, each after its length in four bytes: the manifest, and then the application's chunks. The
certified result of the block after the snapshot proves the manifest. So the application is offered a trusted app hash,
as in CometBFT, and only the chunks are a claim.
"""

import logging
import tempfile
from collections import Counter
from hashlib import sha256
from pathlib import Path
from typing import Annotated, BinaryIO

import anyio
import msgspec
from google.protobuf.message import DecodeError

from bftkit import ApplicationError, StorageError
from bftkit.apps.abci import messages
from bftkit.apps.abci.application import AbciApplication
from bftkit.apps.abci.client import method_name
from bftkit.apps.abci.handshake import ask_info
from bftkit.apps.abci.messages import Message
from bftkit.apps.abci.state import EVIDENCE_MAX_AGE, State, address_of
from bftkit.apps.abci.store import Database
from bftkit.chain import BlockResult, Executed, Header, ValidatorSet

MAX_FRAME_BYTES = 16 << 20
"""The size of the largest chunk or manifest. CometBFT's limit for a chunk is slightly lower."""

CHUNK_ATTEMPTS = 10
"""How often a chunk is applied if the application asks for it again."""

_logger = logging.getLogger("bftkit.abci")


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of a snapshot's file."""

    snapshot: bytes
    """The application's `Snapshot` message."""
    state: State
    history: Annotated[list[tuple[Header, ValidatorSet]], msgspec.Meta(max_length=EVIDENCE_MAX_AGE)]
    """The headers up to the snapshot's height that evidence may still refer to, with their validators."""
    following: Header
    """The header after the snapshot, which links those headers to the certified result."""


def is_certified(manifest: Manifest, result: BlockResult, initial_height: int) -> bool:
    """Return whether the result of the block after a snapshot proves the manifest's state and history."""
    state, history = manifest.state, manifest.history
    count = min(EVIDENCE_MAX_AGE, result.height - initial_height)
    if state.height + 1 != result.height or len(history) != count or not history:
        return False
    children = [*(header for header, _ in history[1:]), manifest.following]
    return (
        manifest.following.hash == result.block_hash
        and all(header.hash == child.parent_hash for (header, _), child in zip(history, children, strict=True))
        and all(header.validators_hash == validators.hash for header, validators in history)
        and state.commitment() == result.app_hash
        and state.last_validators == history[-1][1]
        and state.validators.hash == result.validators_hash
        and state.next_validators == (result.next_validators or state.validators)
    )


def _write_frame(file: BinaryIO, data: bytes) -> None:
    if len(data) > MAX_FRAME_BYTES:
        raise ApplicationError(f"a chunk or the metadata has more than {MAX_FRAME_BYTES:,} bytes")
    file.write(len(data).to_bytes(4) + data)
    file.flush()


def _read_frame(file: BinaryIO) -> bytes:
    length = int.from_bytes(prefix := file.read(4))
    if len(prefix) < 4 or not 0 < length <= MAX_FRAME_BYTES or len(data := file.read(length)) < length:
        raise ApplicationError("the snapshot's file is truncated, or has a frame that is empty or too long")
    return data


class Exporter:
    """Copies the application's newest snapshot to a temporary file once a peer asks, without delaying any block."""

    def __init__(self, application: AbciApplication, store: Database, directory: Path) -> None:
        self._connection, self._store, self._directory = application.connections.snapshot, store, directory
        self._first_height = application.chain.initial_height
        self._is_wanted = anyio.Event()
        self._highest, self._copied = 0, self._first_height - 1
        self._ready: tuple[int, BinaryIO] | None = None

    async def export(self, highest: int) -> tuple[int, BinaryIO] | None:
        """Hand over a finished copy, and look for a newer snapshot. The peer asks again."""
        ready, self._ready, self._highest = self._ready, None, highest
        self._is_wanted.set()
        return ready

    async def run(self) -> None:
        """Copy snapshots until cancelled."""
        try:
            while True:
                await self._is_wanted.wait()
                self._is_wanted = anyio.Event()
                try:
                    if self._ready is None:
                        await self._copy_newest()
                except (ApplicationError, StorageError, OSError) as error:
                    _logger.warning("cannot serve the snapshot at height %d: %s", self._copied, error)
        finally:
            if self._ready is not None:
                self._ready[1].close()

    async def _copy_newest(self) -> None:
        listed = (await self._connection.call("list_snapshots")).snapshots
        if not (usable := [each for each in listed if self._copied < each.height <= self._highest]):
            return
        snapshot = max(usable, key=lambda each: (each.height, each.format))
        height = snapshot.height
        state = await self._store.run(Database.state, height)
        following = await self._store.run(Database.history, height + 1, height + 1)
        if state is None or state.app_hash is None or not following:
            return
        self._copied = height  # also if the copy fails, because any peer can ask for another attempt
        history = await self._store.run(
            Database.history, max(self._first_height, height + 1 - EVIDENCE_MAX_AGE), height
        )
        manifest = msgspec.msgpack.encode(Manifest(snapshot.SerializeToString(), state, history, following[0][0]))
        file = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115  # the validator closes it
        try:
            await anyio.to_thread.run_sync(_write_frame, file, manifest)
            for index in range(snapshot.chunks):
                place = {"height": height, "format": snapshot.format, "chunk": index}
                if not (chunk := (await self._connection.call("load_snapshot_chunk", **place)).chunk):
                    raise ApplicationError(f"LoadSnapshotChunk has not returned chunk {index}")
                await anyio.to_thread.run_sync(_write_frame, file, chunk)
        except BaseException:
            file.close()
            raise
        self._ready = height, file


class Importer:
    """Restores a snapshot from peers."""

    def __init__(self, application: AbciApplication, store: Database) -> None:
        self._application, self._store = application, store
        self._rejected: set[bytes | int] = set()
        """The hashes of the offers, and the formats, that the application has rejected."""

    async def restore(self, following: BlockResult, file: BinaryIO, source: bytes | None = None) -> Executed:
        """Verify a snapshot's manifest against the next block's result, and give the chunks to the application.

        Raises:
            ApplicationError: The snapshot is unusable, so the validator should try another.
        """
        data = await anyio.to_thread.run_sync(_read_frame, file)
        try:
            manifest = msgspec.msgpack.decode(data, type=Manifest)
            state, snapshot = manifest.state.certified(), messages.Snapshot.FromString(manifest.snapshot)
        except (msgspec.MsgspecError, DecodeError, RecursionError, ValueError) as error:
            raise ApplicationError(f"the snapshot's manifest is malformed: {error}") from None
        # An application in Go closes the connection if a field has the wrong wire type, which counts as unknown here.
        snapshot.DiscardUnknownFields()
        if not snapshot.chunks:
            raise ApplicationError("the snapshot has no chunks")
        if snapshot.height != state.height or not is_certified(
            manifest, following, self._application.chain.initial_height
        ):
            raise ApplicationError("the snapshot's manifest does not match the certified result")
        self._application.known = None  # the validator may have refused an earlier result
        # After a crash at the very end, the application has the state and may refuse to restore it again.
        if await self._store.run(Database.state, state.height) != state or not await self._has(state):
            await self._apply(snapshot, state, file, address_of(source).hex().encode() if source else b"")
            if not await self._has(state):
                raise ApplicationError("after the last chunk, Info does not return the certified height and app hash")
        await self._store.run(Database.install, state, self._application.chain.validator_set, manifest.history)
        self._application.known = state
        return state.executed()

    async def _has(self, state: State) -> bool:
        info = await ask_info(self._application.connections, self._application.version)
        return bool((info.last_block_height, info.last_block_app_hash) == (state.height, state.app_hash))

    async def _offer(self, snapshot: Message, state: State) -> None:
        digest = sha256(snapshot.SerializeToString()).digest()
        if digest in self._rejected or snapshot.format in self._rejected:
            raise ApplicationError("the application has already rejected this snapshot or its format")
        connection = self._application.connections.snapshot
        response = await connection.call("offer_snapshot", snapshot=snapshot, app_hash=state.app_hash)
        # A verdict on chunks is not kept, because another peer may have good ones for the same offer.
        if response.result in (messages.REJECT_OFFER, messages.REJECT_FORMAT):
            self._rejected.add(digest if response.result == messages.REJECT_OFFER else snapshot.format)
        _expect_acceptance("offer_snapshot", response)

    async def _apply(self, snapshot: Message, state: State, file: BinaryIO, sender: bytes) -> None:
        """Apply the lowest chunk that the application lacks or has asked for again, until there is none."""
        connection, offsets, attempts = self._application.connections.snapshot, [file.tell()], Counter[int]()
        again, first_new = set[int](), 0
        await self._offer(snapshot, state)
        while (index := min(again, default=first_new)) < snapshot.chunks:
            attempts[index] += 1
            if attempts[index] > CHUNK_ATTEMPTS:
                raise ApplicationError(f"the application has refused chunk {index} {CHUNK_ATTEMPTS} times")
            file.seek(offsets[index])
            chunk = await anyio.to_thread.run_sync(_read_frame, file)
            offsets[index + 1 : index + 2] = [file.tell()]
            response = await connection.call("apply_snapshot_chunk", index=index, chunk=chunk, sender=sender)
            first_new = max(first_new, index + 1)
            again = (again - {index}) | {each for each in response.refetch_chunks if each < first_new}
            if response.result == messages.RETRY_CHUNK:
                again.add(index)
            elif response.result == messages.RETRY_SNAPSHOT:
                again, first_new = set(), 0
            else:
                _expect_acceptance("apply_snapshot_chunk", response)
            # All sources of this file have the same bytes, so another sender would not help.
            if sender and sender in response.reject_senders and (again or first_new < snapshot.chunks):
                raise ApplicationError(f"the application has rejected the sender of chunk {index}")
            if not first_new:
                await self._offer(snapshot, state)


def _expect_acceptance(kind: str, response: Message) -> None:
    # Even ABORT only ends this attempt, because a hostile snapshot can cause it.
    if response.result != messages.ACCEPT:
        hint = "; if an interrupted attempt has left it a state, reset it" if kind == "offer_snapshot" else ""
        raise ApplicationError(f"{method_name(kind)} has returned the result {response.result} instead of ACCEPT{hint}")
