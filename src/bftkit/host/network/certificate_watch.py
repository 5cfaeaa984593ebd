"""Watch a running node's certificate files for renewal and approaching expiry."""

from collections.abc import Callable, Sequence
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread

from bftkit.errors import ConfigurationError
from bftkit.host.clock import Clock
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.host.network.credentials import CredentialFiles, credential_files, server_context
from bftkit.protocol.wire.handshake import LocalIdentity, grant_problem

EXPIRY_WARNING_DAYS: Final = 30
"""Number of days before expiry at which the node starts warning."""
DAY_S: Final = 86_400
LOOK_S: Final = 1.0
"""Seconds between checks of the certificate files.

The files are polled because notifications would miss mounts that are updated by swapping a symlink.
"""


class CertificateWatch:
    """Tracks a node's current certificate and polls its files for a renewal."""

    def __init__(
        self,
        files: CredentialFiles,
        users: Sequence[Callable[[CredentialFiles], None]],
        clock: Clock,
        hello: Callable[[], LocalIdentity] | None,
    ) -> None:
        """Watch `files`.

        After a renewal, each callback in `users` receives the new credentials. `hello` returns the node's current
        identity, which lists the trusted authorities; without it, a certificate from any key is adopted.
        """
        self.files: CredentialFiles = files
        """The credentials in use."""
        self._users = users
        self._clock = clock
        self._hello = hello
        self._contents = _contents(files)

    def days_left(self) -> int:
        """Return the number of whole days until the current certificate expires.

        The result is negative if the certificate has expired.
        """
        return (self.files.expires_at - self._clock.wall_time()).days

    async def warn(self, report: Callable[[datetime], None]) -> None:
        """Check the certificate daily until cancelled, and call `report` with the expiry date if it is near."""
        while True:
            if self.days_left() < EXPIRY_WARNING_DAYS:
                report(self.files.expires_at)
            await anyio.sleep(DAY_S)

    async def follow(self, renewed: Callable[[datetime], None], refused: Callable[[str], None]) -> None:
        """Reload changed files until cancelled.

        `renewed` receives the new expiry date. If the files are invalid, `refused` receives the error message once.
        """
        last = reported = ""
        while True:
            await anyio.sleep(to_next_tick_s(LOOK_S))
            problem = ""
            try:
                # In a thread, because a mount may hang.
                found = await anyio.to_thread.run_sync(self._read_changed, abandon_on_cancel=True)
                if found is not None:
                    self._use(*found)
                    renewed(self.files.expires_at)
            except ConfigurationError as error:
                problem = str(error)
            # The key and certificate are not replaced atomically, so report an error only if it persists.
            if problem and problem == last and problem != reported:
                refused(problem)
                reported = problem
            elif not problem:
                reported = ""
            last = problem

    def _use(self, files: CredentialFiles, contents: tuple[bytes, ...]) -> None:
        for use in self._users:
            use(files)
        self.files, self._contents = files, contents

    def _read_changed(self) -> tuple[CredentialFiles, tuple[bytes, ...]] | None:
        """Return the new credentials and file contents, or None if the files are unchanged.

        Raises:
            ConfigurationError: The new files are invalid.
        """
        old, contents = self.files, _contents(self.files)
        if contents == self._contents:
            return None
        new = credential_files(old.certificate, old.key, now=self._clock.wall_time())
        if (new.cluster_id, new.role, new.grant.holder) != (old.cluster_id, old.role, old.grant.holder):
            raise ConfigurationError(
                f"certificate identity mismatch: {new.certificate} is for {new.role} {new.grant.holder} of cluster "
                f"{new.cluster_id}; expected {old.role} {old.grant.holder} of cluster {old.cluster_id}"
            )
        # The files are checked again every second, so the node adopts them as soon as an epoch lists their issuer.
        if self._hello is not None and (problem := grant_problem(self._hello(), new.grant)):
            raise ConfigurationError(
                f"cannot use {new.certificate}: {problem}; restart the node if it has missed a later epoch"
            )
        server_context(new, ())  # raises if the key is incomplete or does not match the certificate
        return new, contents


def _contents(files: CredentialFiles) -> tuple[bytes, ...]:
    """Read the certificate and a digest of the private key.

    Raises:
        ConfigurationError: A file cannot be read.
    """
    return _read(files.certificate), sha256(_read(files.key)).digest()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
