"""A node's durable state: a write-ahead log for the blocks in progress, and a database of final blocks.

Each final block is synced in the database before the application's `commit` gets it. Logging its certificate instead,
and writing the database in batches, would save no sync, because `commit` would have to wait for that record. After a
killed process, the newest blocks would also be only in one key's log, where neither the offline tools nor the next key
of a rotation look.
"""

import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from bftkit.chain.durations import Durations
from bftkit.chain.formats.block import PIECE_BYTES, Block, Certificate, FinalBlock, Header
from bftkit.chain.formats.encoding import hash_of
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.messages import MAX_BLOCKS, Fetch, Proposal
from bftkit.chain.formats.records import AcceptedRisk, Dropped, LiveRecords, LostLog, Record
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.watermark import Watermark
from bftkit.chain.protocol.events import (
    Call,
    Downloaded,
    Examination,
    Gathered,
    Inspect,
    Inspected,
    Install,
    Loaded,
    NotLoaded,
    Output,
    Prune,
    ReadFailed,
    Restore,
    Rewrite,
    Scrubbed,
    Shelve,
    Store,
    StoreChanges,
    Stored,
    Write,
)
from bftkit.chain.protocol.key.abstention import is_indispensable
from bftkit.chain.protocol.sync.state_sync import Saved
from bftkit.chain.storage import block_rows as rows, rebuilding
from bftkit.chain.storage.atomic_write import join, make_durable_directory
from bftkit.chain.storage.block_examiner import BlockExaminer
from bftkit.chain.storage.block_reader import BlockReader
from bftkit.chain.storage.block_rows import BLOCKS_FILE, BlockRow, BlockWithState, encode_row
from bftkit.chain.storage.block_source import BlockSource
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.interface import Storage
from bftkit.chain.storage.payload_files import PayloadFiles
from bftkit.chain.storage.pruning import MIN_BLOCK_BYTES, Pruner
from bftkit.chain.storage.signers import (
    LogProgress,
    create_log,
    has_log,
    open_log,
    require_no_failed_restore,
    require_own_directory,
    restored_ms,
    signers_after,
)
from bftkit.chain.storage.snapshot_files import ChunkFiles, Shelf
from bftkit.chain.storage.watermarks import Entry, WatermarkFile, describe_loss, file_name
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import BlockDamaged, CorruptLog, DataDamaged, LogLost, StorageError

LOCK_FILE = "lock"
PAYLOAD_DIRECTORY = "payloads"
SNAPSHOT_DIRECTORY = "snapshot"

COMPACTED_AFTER_BYTES = 4 << 20
"""Growth of the log after which it is compacted, unless its live records were larger."""

LARGE_PAYLOAD_BYTES = 256 << 10
"""Size from which a payload gets a file of its own."""

_RECORD_KIND = 1

_records: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)


class _Batch(msgspec.Struct, frozen=True):
    """Log records, and the commit of the database that must not get ahead of them."""

    records: list[bytes]
    blobs: dict[int, bytes]
    first_block: int
    deleted_bytes: int
    """How much of the blocks below `first_block` the commit deletes."""


def storage_at(place: str | os.PathLike[str] | Storage) -> Storage:
    """Open a data directory, and create it if it is missing."""
    return FileStorage(place) if isinstance(place, (str, os.PathLike)) else place


def directory_of(genesis: Genesis) -> str:
    """Return a chain's own directory within a data directory. A chain that is restarted gets a new one."""
    name = re.sub(r"[^a-z0-9]+", "-", genesis.chain_id.lower())[:32]
    # An operator may try several geneses for one restart, and each keeps its record of signatures.
    digest = genesis.hash if genesis.restarts else hash_of("directory", genesis.chain_id, 0)
    return f"{name}.{digest.hex()[:8]}"


class ChainStore:
    """Performs the `Write` and `Store` outputs of a machine, and recovers what it needs after a restart.

    `stage` never waits for the disk. Any thread may call `read`, `validator_changes` and `examine`, and one at a time
    the others. `on_failure` gets the machine's input about a read that has failed, in the thread of that read.

    If the log lacks something that the key has signed, the store adds a `LostLog`, with which the key abstains.
    `watermarks` is the directory outside the data that helps to notice this. With `accepts_risk`, the store
    instead declares the log complete.

    Raises:
        LogLost: The log is lost, and the other validators are too few to go on. No record was changed.
        StorageError: The data belongs to another genesis, is damaged or in use, or the disk has failed.
    """

    def __init__(  # noqa: PLR0913 - a node passes three of them, and tests the limits
        self,
        storage: Storage,
        genesis: Genesis,
        key: bytes,
        compacted_after_bytes: int = COMPACTED_AFTER_BYTES,
        large_payload_bytes: int = LARGE_PAYLOAD_BYTES,
        chunk_bytes: int = PIECE_BYTES,
        *,
        watermarks: Storage | None = None,
        accepts_risk: bool = False,
        on_failure: Callable[[ReadFailed], None] = lambda _: None,
    ) -> None:
        self._growth = 0
        """The bytes that the log has gained since it was compacted."""
        self._growth_limit = compacted_after_bytes
        self._least_growth = compacted_after_bytes
        self._queued: list[_Batch] = []
        """What the next flush writes, in order."""
        self._records: list[bytes] = []
        """The encoded log records after those."""
        self._needs_sync = False
        """Whether one of these records must be durable before any later output. Otherwise they wait for one that is."""
        self.needs_flush: bool = False
        """Whether a durable write is waiting for the disk."""
        self.live: LiveRecords = LiveRecords()
        """The records that a restart needs."""
        self.directory: str = directory_of(genesis)
        self.shelf: Shelf = Shelf(chunk_bytes)
        """The snapshots that the application has exported."""
        self.chunks: ChunkFiles = ChunkFiles(storage, join(self.directory, SNAPSHOT_DIRECTORY))
        """The snapshot that is being downloaded."""
        self._downloaded: list[Downloaded] = []
        self._rewritten: dict[int, bytes] = {}
        """The repaired rows that the next flush writes, by key."""
        self._genesis = genesis
        self._key = key
        self.syncs: dict[str, Durations] = {"log": Durations(), "blocks": Durations()}
        """How long it has taken to write and sync each file."""
        self.loss: str | None = None
        """How the store has noticed, when it was opened, that the log is lost."""
        self.is_restored: bool = restored_ms(storage) >= 0
        self._watermark_file: WatermarkFile | None = None
        with ExitStack() as opened:
            if watermarks is not None:
                self._watermark_file = WatermarkFile(watermarks, file_name(genesis.hash, key))
                opened.callback(self._watermark_file.close)
            entry = self._watermark_file.entry if self._watermark_file and not accepts_risk else None
            self.watermark: Watermark | None = entry.watermark if entry else None
            """How far the key had signed when the store was opened, according to `watermarks`."""
            self._prepare_directory(storage, entry)
            opened.callback(storage.lock(join(self.directory, LOCK_FILE)).release)
            self._database = opened.enter_context(closing(storage.open_database(join(self.directory, BLOCKS_FILE))))
            storage.sync_directory(self.directory)
            # After a killed process, the last commit can be read although it may not be durable.
            self._database.sync()
            stored = rows.recover_state(self._database, genesis)
            self.state: ChainState = stored or ChainState.at(genesis)
            """The state after the last stored block."""
            if self.state.certificate.result.genesis_hash != genesis.hash:
                text = f"{self.directory} belongs to another genesis; never edit a genesis"
                raise DataDamaged(text, self.directory, cure="")
            # The lost directory may have run this restart too, unless its genesis is later than the restore.
            if stored is None and genesis.restarts and genesis.time_ms <= restored_ms(storage):
                self._database.commit({rows.LOST_LOG: encode_row(LostLog(None))})  # it is synced with the first state
            self._signers = rows.read_signers(self._database)
            require_own_directory(storage, self.directory, key, self.state, self._signers)
            is_missing = key in self._signers and not has_log(storage, self.directory, key)
            if is_missing and not accepts_risk:
                self._note_loss("its log is missing", entry)  # before a new log can hide that
            self._log = opened.enter_context(open_log(storage, self.directory, key, self.state))
            self._durable_state = self.state
            first_block = rows.read_first_block(self._database) or genesis.initial_height
            self.cut_bytes: int = self._log.cut_bytes
            """The size of the incomplete write that was removed from the end of the log."""
            self._files = PayloadFiles(storage, join(self.directory, PAYLOAD_DIRECTORY), large_payload_bytes)
            self._pruner = Pruner(self._database, self._files, first_block, on_failure)
            source = BlockSource(self._database, self._files, on_failure)
            self._reader = BlockReader(source, self.shelf, genesis.initial_height, self._heights, on_failure)
            self._examiner = BlockExaminer(
                source, genesis, lambda: self.first_block, lambda: self._durable_state, on_failure
            )
            self._replay()
            if accepts_risk:
                self.stage([Write(LostLog(0)), Write(AcceptedRisk(None))])
            elif is_missing:
                self.stage([Write(LostLog(None))])
            elif reason := self._what_is_lost(is_new=stored is None):
                self._note_loss(reason, entry)
                self.stage([Write(LostLog(None))])
            is_new_signer = key in self.state.validators and key not in self._signers
            if is_new_signer or not rows.has_intact_state(self._database):
                self._commit({rows.STATE: encode_row(self.state)}, self.first_block, 0)
            if self.needs_flush:
                self.flush()
            self._write_watermark(even_without_power=accepts_risk)
            self._opened = opened.pop_all()

    @property
    def first_block(self) -> int:
        """The lowest height that has not been pruned."""
        return self._pruner.first_block

    @property
    def durable_height(self) -> int:
        """The last block that has been flushed."""
        return self._durable_state.height

    def _heights(self) -> range:
        return range(self._pruner.first_block, self.durable_height + 1)

    def _prepare_directory(self, storage: Storage, entry: Entry | None) -> None:
        require_no_failed_restore(storage)
        is_empty = not storage.exists(join(self.directory, BLOCKS_FILE))
        if is_empty and entry is not None:
            has_lost_votes = entry.has_signed(self._genesis)
            if has_lost_votes and entry.is_indispensable:
                # The directory stays empty, so that a backup can be restored there.
                raise LogLost.because(describe_loss(entry.watermark, is_empty=True))
        make_durable_directory(storage, self.directory)

    def _what_is_lost(self, *, is_new: bool) -> str | None:
        """Return why the log must lack something that the key has signed, or None."""
        own = self.live.watermark(self.state)
        if own is not None and self.watermark is not None and not own.covers(self.watermark):
            return describe_loss(self.watermark, is_empty=is_new)
        if self._key in self._signers and self._log.durable_index < self._signers[self._key].last_index:
            return "its log is older than its blocks"
        return None

    def _note_loss(self, reason: str, entry: Entry | None) -> None:
        """Note durably that the log is lost, unless the key could then never vote again."""
        is_needed = entry.is_indispensable if entry else is_indispensable(self._key, self.state.validators)
        if is_needed:
            raise LogLost.because(reason)
        self.loss = reason
        self._database.commit({rows.LOST_LOG: encode_row(LostLog(None))})
        self._database.sync()

    def _write_watermark(self, *, even_without_power: bool = False) -> None:
        """Bring the watermark up to the log, which must be durable. That of a lost log stays as it is."""
        state = self.state
        key = self._key
        if self._watermark_file is None:
            return
        if (watermark := self.live.watermark(state)) is None:
            return
        if even_without_power or key in state.validators or key in state.last_validators:
            last = self._watermark_file.entry
            is_first = last is not None and not last.has_signed(self._genesis)
            self._watermark_file.write(Entry(watermark, is_indispensable(key, state.validators)), must_sync=is_first)

    def add_signer(self, storage: Storage, key: bytes) -> None:
        """Let a validator's key that has never voted run in this directory, although another key has its log here."""
        if key not in self._signers:
            self._signers[key] = LogProgress(create_log(storage, self.directory, key, self.state), self.state.height)
            rebuilding.commit(self._database, self._files, {rows.SIGNERS: encode_row(self._signers)})
            self._database.sync()

    def _replay(self) -> None:
        live = self.live
        logged = []
        for entry in self._log.records():
            self._growth += len(entry.payload)
            try:
                record = _records.decode(entry.payload)
            except DECODE_ERRORS as error:
                text = f"record {entry.index} of the log is invalid ({error}), as a faulty engine may have left it"
                raise CorruptLog(
                    f"{text}; `bftkit genesis restart` needs only the blocks", self.directory, cure=""
                ) from error
            live.apply(record)
            if isinstance(record, Proposal):
                logged.append(record.block)
        live.lost = live.lost or rows.read_lost_log(self._database)
        live.drop_final(self.state.height, self.state.epoch)
        self._files.recover(logged, range(self._pruner.oldest, self.state.height + 1))
        self._files.drop(block for block in logged if block.hash not in live.proposals)
        for key, proposal in live.proposals.items():
            try:
                live.proposals[key] = replace(proposal, block=self._files.attach(proposal.block))
            except BlockDamaged as error:  # the block is not final, so it belongs to the log
                raise CorruptLog(str(error), error.path) from error

    def saved_download(self) -> Saved:
        """Return what an unfinished state sync has left."""
        return self.chunks.load(self.state.height)

    def gather(self, manifest: bytes) -> Gathered:
        """Perform the output `Gather`."""
        return self.chunks.gather(manifest, self.shelf.snapshots())

    def stage(self, outputs: Iterable[Output]) -> list[Output]:
        """Queue the writes among a machine's outputs, and return the others, which must wait while `needs_flush`."""
        others: list[Output] = []
        for output in outputs:
            if not isinstance(output, Stored):
                others.append(output)
            elif isinstance(output, Write):
                self._apply(output.record)
                data = self._encoded(output.record)
                self._records.append(data)
                self._growth += len(data)
                if output.needs_sync:
                    self._needs_sync = True
                if isinstance(output.record, LostLog):
                    self._queue({rows.LOST_LOG: encode_row(output.record)})
            elif isinstance(output, Store):
                self._stage_blocks(output)
            elif isinstance(output, StoreChanges):
                changes = {header.height: (header, certificate) for header, certificate in output.changes}
                self._queue({rows.CHANGES + height: encode_row(change) for height, change in changes.items()})
            elif isinstance(output, Rewrite):
                self._stage_rewrite(output)
            elif isinstance(output, Shelve):
                self.shelf.add(output)
            elif isinstance(output, Downloaded):
                self._downloaded.append(output)
                if isinstance(output, Install):
                    self.state = output.state
                    self._pruner.skip_to(self.state.height + 1)
                    self.live.drop_final(self.state.height, self.state.epoch)
                    self._queue({rows.STATE: encode_row(self.state)})
            else:
                self._prune(output)
        has_durable_write = self._needs_sync or bool(self._queued or self._downloaded or self._rewritten)
        self.needs_flush = has_durable_write or self._growth > self._growth_limit
        return others

    def _apply(self, record: Record) -> None:
        if isinstance(record, Dropped):
            self._files.drop(each.block for key, each in self.live.proposals.items() if key in record.block_hashes)
        self.live.apply(record)

    def _stage_blocks(self, output: Store) -> None:
        blobs = {rows.STATE: encode_row(output.state)}
        for final in output.blocks:
            before = msgspec.msgpack.encode(replace(self.state, certificate=replace(self.state.certificate, votes=())))
            detached = replace(final, block=self._files.detach(final.block))
            blobs[final.block.height] = encode_row(BlockRow(detached, before))
            if final.certificate.result.next_validators is not None:
                blobs[rows.CHANGES + final.block.height] = encode_row((final.block.header, final.certificate))
            self.state = output.state if final is output.blocks[-1] else self.state.after(final, self._genesis)
        self.live.drop_final(output.state.height, output.state.epoch)
        # Delete more than is added, but leave a backlog to the ticks, so that it does not slow down every block.
        self._queue(blobs, 2 * sum(MIN_BLOCK_BYTES + len(final.block.payload) for final in output.blocks))

    def _stage_rewrite(self, output: Rewrite) -> None:
        final = output.final
        height = final.block.height
        if final.certificate.result.next_validators is not None:
            self._rewritten[rows.CHANGES + height] = encode_row((final.block.header, final.certificate))
        if height >= self.first_block:
            detached = replace(final, block=self._files.detach_again(final.block))
            self._rewritten[height] = encode_row(BlockRow(detached, msgspec.msgpack.encode(output.state)))

    def _prune(self, output: Prune) -> None:
        self._pruner.prune(output.first)
        if output.is_overdue and self._pruner.has_backlog:
            self._queue({rows.STATE: encode_row(self.state)}, self._pruner.take_step())

    def _encoded(self, record: Record) -> bytes:
        if isinstance(record, Proposal):
            record = replace(record, block=self._files.detach(record.block))
        return canonical(record)

    def _queue(self, blobs: dict[int, bytes], deleted_bytes: int = 0) -> None:
        records: list[bytes] = []
        if self._needs_sync:
            records = self._records
            self._records = []
            self._needs_sync = False
        self._queued.append(_Batch(records, blobs, self._pruner.first_block, deleted_bytes))

    def flush(self) -> None:
        """Make the queued writes durable, in their order.

        A stored certificate may rest on this validator's own votes, and the records for a height assume that its parent
        is stored. So neither file may get ahead of the other.
        """
        self._queue({})
        is_replacement_durable = self.durable_height >= min(self.state.height, self._pruner.first_block)
        self._pruner.make_room(is_replacement_durable=is_replacement_durable)
        self._files.write()
        for batch in self._queued:
            self._write(batch.records)
            if batch.blobs:
                self._commit(batch.blobs, batch.first_block, batch.deleted_bytes)
        if self._rewritten:
            self._rewrite_rows()
        self._write_watermark()
        self._queued = []
        self.needs_flush = False
        self._durable_state = self.state
        downloaded = self._downloaded
        self._downloaded = []
        for output in downloaded:
            if isinstance(output, Install):
                self.chunks.clear()
            else:
                self.chunks.write(output, self.durable_height)
        self._files.sweep(self.durable_height, self._stored_block)
        self._files.release(each.block for each in self.live.proposals.values())
        if self._growth > self._growth_limit:
            self._compact()

    def _rewrite_rows(self) -> None:
        for key, blob in self._rewritten.items():
            is_pruned = 0 < key < self.first_block
            if not is_pruned:
                rebuilding.rewrite_row(self._database, self._files, key, blob)
        self._database.sync()
        self._rewritten = {}

    def _stored_block(self, height: int) -> Block | None:
        """Return the block of a height without a detached payload, or None if it is pruned and has no intact row.

        Raises:
            BlockDamaged: The block is retained, but its row cannot be read.
        """
        try:
            return rows.read_row(self._database, height).final.block
        except BlockDamaged:
            if height >= self.first_block:
                raise
            return None

    def _commit(self, blobs: dict[int, bytes], first_block: int, deleted_bytes: int) -> None:
        """Store blobs durably, and delete about `deleted_bytes` of the blocks below `first_block`."""
        self._signers = signers_after(self._signers, self._key, self.state, self._log.durable_index)
        began = time.monotonic()
        blocks = self._pruner.commit(blobs | {rows.SIGNERS: encode_row(self._signers)}, first_block, deleted_bytes)
        self._database.sync()
        self.syncs["blocks"].add(time.monotonic() - began)
        self._files.prune(blocks)

    def _compact(self) -> None:
        """Copy the live records to a new segment, and delete the older segments."""
        first = self._log.end_segment()
        records = [self._encoded(record) for record in self.live]
        self._records = []
        self._write(records)
        self._log.trim(first)
        self._growth = 0
        self._growth_limit = max(self._least_growth, sum(map(len, records)))

    def _write(self, records: list[bytes]) -> None:
        began = time.monotonic()
        for record in records:
            self._log.append(_RECORD_KIND, 0, record)
        self._log.flush_and_sync()
        if records:
            self.syncs["log"].add(time.monotonic() - began)

    @property
    def log_bytes(self) -> int:
        """The size of the write-ahead log."""
        return self._log.total_bytes

    def read(self, first: int, count: int = MAX_BLOCKS) -> tuple[FinalBlock, ...]:
        """Return the flushed block at a height, and as many of the following ones as fit into a reply.

        The result is empty if that block has been pruned, and ends before a later block that is damaged.

        Raises:
            BlockDamaged: The first block is damaged.
        """
        return self._reader.read(first, count)

    def validator_changes(self, first: int) -> Iterator[tuple[Header, Certificate]]:
        """Read the headers that change the validators, from a height up to the last flushed block, even if pruned."""
        return self._reader.validator_changes(first)

    def load(self, first: int) -> Loaded | NotLoaded:
        """Return stored blocks for the application, which has not asked to prune them."""
        try:
            if (found := self.with_state(first)) is None:
                raise DataDamaged(f"block {first} in {BLOCKS_FILE} is missing", BLOCKS_FILE)
            return Loaded(found.state, self.read(first))
        except BlockDamaged as error:
            return NotLoaded(error)

    def examine(self, request: Examination) -> Inspected | Scrubbed:
        """Perform the output `Inspect` or `Scrub`."""
        if not isinstance(request, Inspect):
            return Scrubbed(self._examiner.scrub(request.first))
        try:
            lost = self._examiner.inspect(request.height)
        except StorageError as error:
            return Inspected(None, problem=str(error))
        if lost is None:
            self._pruner.on_intact(request.height)
        return Inspected(lost)

    def reply(self, request: Fetch, inline_bytes: int = PIECE_BYTES) -> bytes | None:
        """Return the encoded answer to a peer's request, if any. One thread at a time may ask for an offer."""
        return self._reader.reply(request, inline_bytes)

    def with_state(self, height: int) -> BlockWithState | None:
        """Return a flushed block, possibly without its payload, and the state before it, without votes."""
        return self._reader.with_state(height)

    def arguments_of(self, call: Call) -> tuple[Any, ...]:
        """Return the arguments for a call of the application."""
        return (call.height, self.chunks.open(call.size)) if isinstance(call, Restore) else astuple(call)

    def close(self) -> None:
        """Release the files. Writes that were not flushed are lost, as in a crash."""
        with self._opened, closing(self.shelf):
            if not self.needs_flush:
                self._pruner.leave_backlog()
