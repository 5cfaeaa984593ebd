"""Report the installed bftkit release and its protocol and file format versions."""

from functools import cache
from importlib import metadata

from bftkit.client.status.node_status import Versions
from bftkit.core.ids import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION
from bftkit.host.config.schema import CONFIGURATION_FORMAT
from bftkit.host.storage.snapshots import file as snapshot_file
from bftkit.host.storage.wal import segment


@cache
def own_versions() -> Versions:
    """Return the release, protocol and file format versions of this installation.

    If the package metadata is missing, the release is reported as "unknown".
    """
    try:
        release = metadata.version("bftkit")
    except metadata.PackageNotFoundError:
        release = "unknown"
    return Versions(
        release=release,
        protocol=PROTOCOL_VERSION,
        oldest_protocol=OLDEST_PROTOCOL_VERSION,
        log=segment.VERSION,
        snapshot=snapshot_file.VERSION,
        configuration=CONFIGURATION_FORMAT,
    )
