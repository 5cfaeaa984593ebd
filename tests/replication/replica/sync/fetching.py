"""A member that fetches a state, chunk by chunk, by hand."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from bftkit.replication.replica.messages import FetchSnapshot, SnapshotAvailable
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.snapshot_download import Download
from tests.replication.replica.parts import Host, certified, checkpoint_at, settings_of

STATE = bytes(range(100))


def offered(host: Host, data: bytes = STATE, **fields) -> SnapshotAvailable:
    """Return the offer of a snapshot whose checkpoint certifies its bytes."""
    head, certificate = host.cut(data).head, fields.pop("certificate", certified(checkpoint_at(8, 8)))
    certificate = replace(certificate, checkpoint=replace(certificate.checkpoint, snapshot_root=head.root))
    return replace(SnapshotAvailable(certificate, head), **fields)


PART = 10


def fetching(*offers: int | tuple[int, bytes], members: int = 4) -> Host:
    """A member that lags and has got offers: from whom, and of which state."""
    host = Host(settings_of(0, members, tuning=ReplicaTuning(snapshot_chunk_bytes=PART)))
    host.start()
    for offer in offers:
        member, data = offer if isinstance(offer, tuple) else (offer, STATE)
        host.hear(member, offered(host, data))
    return host


def download_of(host: Host) -> Download:
    download = host.replica.state_transfer.download
    assert download is not None
    return download


def send_chunk(host: Host, sender: int | None = None, state: bytes = STATE, **spoilt) -> None:
    """Let a member send the next chunk of a state that is fetched."""
    download = download_of(host)
    message = host.cut(state).message(download.certificate.position, download.received)
    host.hear(download.source if sender is None else sender, msgspec.structs.replace(message, **spoilt))


def send_all(host: Host) -> None:
    while host.replica.state_transfer.download is not None:
        send_chunk(host)


def asked(host: Host) -> dict[int, int]:
    """Whom each chunk was asked of last."""
    return {message.number: to for to, message in host.messages(FetchSnapshot)}
