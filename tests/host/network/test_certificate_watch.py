"""A node takes renewed certificate files, keeps its certificate if they are unusable, and warns before the expiry."""

from datetime import datetime, timedelta
from pathlib import Path

import anyio
import pytest

from bftkit.host.clock import SystemClock
from bftkit.host.network import certificate_watch
from bftkit.host.network.certificate_watch import EXPIRY_WARNING_DAYS, CertificateWatch
from bftkit.host.network.credentials import (
    CERTIFICATE_FILE,
    CERTIFICATE_KEY_FILE,
    Credentials,
    certificate_digest,
    create_authority,
    issue,
    read_credentials,
    write_credentials,
)
from bftkit.protocol.wire.handshake import LocalIdentity

pytestmark = pytest.mark.anyio

AUTHORITY = create_authority("demo")
NEW = issue(AUTHORITY, "node", "n0")


def watch_in(directory: Path, users=(), days: int = 100) -> CertificateWatch:
    write_credentials(issue(AUTHORITY, "node", "n0", valid_days=days), directory)
    local = LocalIdentity("demo", "peer", "n0", AUTHORITY.key, b"", authorities=(AUTHORITY.entry(),))
    return CertificateWatch(read_credentials(directory), users, SystemClock(), lambda: local)


def overwrite(directory: Path, credentials: Credentials) -> None:
    (directory / CERTIFICATE_KEY_FILE).write_bytes(credentials.key_pem)
    (directory / CERTIFICATE_FILE).write_bytes(credentials.certificate_pem)


async def test_a_long_lived_certificate_causes_no_warning(tmp_path):
    said = []
    with anyio.move_on_after(0.02):
        await watch_in(tmp_path, days=EXPIRY_WARNING_DAYS + 1).warn(said.append)
    assert said == []


async def test_a_certificate_that_expires_soon_causes_a_warning_daily(tmp_path, monkeypatch):
    monkeypatch.setattr(certificate_watch, "DAY_S", 0.001)
    watch, said = watch_in(tmp_path, days=12), []
    with anyio.fail_after(60), anyio.CancelScope() as scope:

        def tell(at: datetime) -> None:
            said.append(at)
            if len(said) == 2:
                monkeypatch.setattr(certificate_watch, "DAY_S", 3_600)  # a short day could end before the cancellation
                scope.cancel()

        await watch.warn(tell)
    assert said == [watch.files.expires_at] * 2


FOREIGN = issue(create_authority("demo"), "node", "n0")
UNUSABLE = {
    "does not contain a certificate": Credentials(NEW.certificate_pem[:300], NEW.key_pem, NEW.grant),
    "cannot load": Credentials(NEW.certificate_pem, NEW.key_pem[:100], NEW.grant),
    "does not match the certificate": Credentials(NEW.certificate_pem, FOREIGN.key_pem, NEW.grant),
    "is for node main/n1": issue(AUTHORITY, "node", "n1"),
    "expired on": issue(AUTHORITY, "node", "n0", now=SystemClock().wall_time() - timedelta(days=9), valid_days=1),
    "is for node dark/n0": issue(create_authority("demo", "dark"), "node", "n0"),
    "unknown authority": FOREIGN,
}


async def test_unusable_files_are_reported_and_usable_ones_are_taken_afterwards(tmp_path, monkeypatch):
    monkeypatch.setattr(certificate_watch, "LOOK_S", 0.001)
    used = []
    watch = watch_in(tmp_path, (used.append,))
    send, said = anyio.create_memory_object_stream[object](100)
    with anyio.fail_after(60), send, said:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch.follow, send.send_nowait, send.send_nowait)
            for reason, credentials in UNUSABLE.items():
                overwrite(tmp_path, credentials)
                assert reason in str(await said.receive())
            assert (used, watch.days_left()) == ([], 99)
            overwrite(tmp_path, NEW)
            assert await said.receive() == watch.files.expires_at
            tasks.cancel_scope.cancel()
    assert [files.digest for files in used] == [certificate_digest(NEW.certificate_pem)]
    assert watch.days_left() > 800
