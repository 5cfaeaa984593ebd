"""Export a backup as JSON Lines (decision 0114)."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bftkit.admin.backup.backup_set import BackupSet
from bftkit.admin.backup.restore import new_generation, require_certified, require_whole
from bftkit.app.export.exporter import exported_lines
from bftkit.app.export.lines import EXPORT_FORMAT, SIZE_LIMITS, EndLine, ExportHeader
from bftkit.app.export.placement import name_of, shard_key_text
from bftkit.core.checkpoint import block_count
from bftkit.core.epoch import Limits
from bftkit.errors import ConfigurationError
from bftkit.host.storage.plain_file import writing_private_file
from bftkit.node.backup.file import BackupFile
from bftkit.node.backup.progress import ProgressMeter, ShowProgress
from bftkit.protocol.state.stream import rows_in_stream


class ExportedBackup(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of an export."""

    generation: int
    """The generation of a cluster that starts from the export."""
    lines: dict[str, int]
    """The number of lines for each table, field and scheduled command, and for the idempotency keys."""
    dropped_sessions: int
    has_dropped_change: bool = msgspec.field(name="dropped_change")
    """Whether a reconfiguration was pending in the backup."""


def export_backup(
    path: Path,
    target: Path,
    show: ShowProgress,
    *,
    allow_uncertified: bool = False,
    allow_mixed: bool = False,
    generation: int | None = None,
) -> ExportedBackup:
    """Write a backup file, or the backup directory of a sharded cluster, to a new file `target`.

    The options are those of `restore_groups`. The application need not be installed.

    Raises:
        ConfigurationError: The backup is unusable or has no typed state, or `target` exists or cannot be written.
    """
    if target.exists():
        raise ConfigurationError(f"{target} already exists; remove it or choose another path")
    show(f"verifying {path}")
    if is_sharded := path.is_dir():
        backups = BackupSet(path).verified(None, allow_mixed=allow_mixed)
    else:
        backups = [BackupFile(path)]
        require_whole(backups[0])
    for backup in () if allow_uncertified else backups:
        require_certified(backup)
    header, counts, encode = _header(backups, generation), Counter[str](), msgspec.json.Encoder().encode
    meter = ProgressMeter(show, f"writing {target}", sum(each.manifest.head.size for each in backups))
    with writing_private_file(target) as file:
        file.write(encode(header) + b"\n")
        for group, backup in enumerate(backups):
            if (schema := backup.schema()) is None:
                raise ConfigurationError(f"cannot export {path}: its application is not a `Replicated` class")
            rows = ((meter.count(key), meter.count(value)) for key, value in rows_in_stream(backup.chunks))
            for line in exported_lines(rows, schema, group if is_sharded else None):
                counts[name_of(line)] += 1
                file.write(encode(line) + b"\n")
        file.write(encode(EndLine(True, counts.total())) + b"\n")
    return ExportedBackup(
        generation=header.generation,
        lines=dict(sorted(counts.items())),
        dropped_sessions=sum(len(each.sessions) for each in backups),
        has_dropped_change=any(each.has_pending_change for each in backups),
    )


def _header(backups: Sequence[BackupFile], generation: int | None) -> ExportHeader:
    heights = [each.manifest.checkpoint.height for each in backups]
    limits = [each.changes.limits or each.manifest.genesis.config.limits for each in backups]
    highest = {name: max(getattr(each, name) for each in limits) for name in SIZE_LIMITS}
    schemas = filter(None, (each.schema() for each in backups if each.manifest.first.groups))
    commands = {name: each for schema in schemas for name, each in schema.methods.items() if each.kind == "command"}
    return ExportHeader(
        EXPORT_FORMAT,
        generation=new_generation(heights, generation),
        blocks=max(map(block_count, heights)),
        time=max(each.last_block.header.time for each in backups),
        application_version=max(each.changes.application_version for each in backups),
        groups=len(backups),
        shard_keys={name: shard_key_text(each) for name, each in commands.items()},
        limits={name: value for name, value in highest.items() if value > getattr(Limits(), name)},
    )
