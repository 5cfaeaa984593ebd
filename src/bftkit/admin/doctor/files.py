"""Checks of configuration files, keys and certificates."""

import stat
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio
import msgspec
from cryptography import x509

from bftkit.admin.backup.writing import LAST_BACKUP_FILE
from bftkit.admin.config_check import checked_machine
from bftkit.admin.doctor.findings import CannotCheck, Observation, Verdict, judge_expiry
from bftkit.admin.doctor.site import LocalNode, Site
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.host.config.errors import Problem
from bftkit.host.config.loader import NODE_FILE, load_genesis
from bftkit.host.config.node_schema import UNIX
from bftkit.host.network.certificate_watch import has_issued
from bftkit.host.network.credentials import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    certificate_expiry,
    client_context,
    credential_files,
    read_signing_key,
)
from bftkit.host.platform import private_file_problem
from bftkit.node.from_files import EditedGenesis
from bftkit.node.signing.channel import ChannelLost, SignerHello, dial_signer
from bftkit.plugins import load_engines

OLD_BACKUP = timedelta(hours=26)
"""A daily backup may be two hours late."""
STALE_BACKUP = timedelta(days=8)

START_SIGNER = "Start the signer, or read its log. The member goes on when it is back."
RENEW = "Issue a new one: `bftkit certs renew`."


def config(node: LocalNode) -> Iterator[Observation]:
    """The node's file and its genesis file are valid."""
    try:
        problems = node.load().warnings
    except ConfigurationError as error:
        problems = tuple(error.problems) or (Problem(file=NODE_FILE, message=str(error)),)
    for problem in problems:
        evidence = f"{Path(problem.file).name}:{problem.line}: {problem.message}"
        way_out = problem.suggestion or "`bftkit config check FOLDER` shows the lines."
        yield Observation("FAIL" if problem.severity == "error" else "WARN", evidence, way_out)
    if not problems:
        yield Observation("PASS", "no errors")


def file_modes(site: Site) -> Iterator[Observation]:
    """Private keys are private, and other users cannot change a node's files."""
    private: list[Path] = []
    others: list[Path] = []
    if site.cluster is not None:
        private += [path for pattern in ("keys", "*", "*/keys") for path in site.cluster.glob(f"{pattern}/*.key")]
        # The keys of other nodes are examined with those nodes.
        private = [path for path in private if not any(path.is_relative_to(each.folder) for each in site.folders)]
    for node in site.nodes:
        try:
            settings = node.config
        except CannotCheck as reason:
            yield Observation("SKIP", str(reason), subject=node.name)
            continue
        keys = settings.keys
        private += map(Path, filter(None, (keys.consensus, keys.tls_key, keys.operator)))
        private += Path(keys.consensus).parent.glob("consensus-*.key")
        others += map(Path, (settings.path, settings.node.genesis, settings.node.data, keys.authority))
    private = [path for path in dict.fromkeys(private) if path.exists()]
    for path in private:
        if problem := private_file_problem(path, path.stat()):
            yield Observation("FAIL", problem[0], f"Run this check as the user of the key, or: {problem[1]}")
    for path in others:
        if path.exists() and path.stat().st_mode & stat.S_IWOTH:
            yield Observation("WARN", f"every user may change {path}", f"chmod o-w {path}")
    if private:
        yield Observation("PASS", f"{len(private)} private keys are private")


def keys(node: LocalNode) -> Iterator[Observation]:
    """The node's key is the one that its group has for it, and the genesis is the one that it has started with."""
    settings = node.config
    own = "" if settings.signer.address else settings.keys.consensus
    paths = [Path(path) for path in (own, settings.keys.operator) if path]
    try:
        for path in paths:
            _require_private(path)
            read_signing_key(path)
        checked_machine(settings)
    except EditedGenesis as error:
        yield Observation("FAIL", str(error).removesuffix(f" {error.REMEDY}"), error.REMEDY)
    except ConfigurationError as error:
        yield _failure(error, "Restore the member's own keys and genesis file.")
    else:
        yield Observation("PASS", "key and genesis fit")


def signer(node: LocalNode) -> Iterator[Observation]:
    """The node's signer answers, and the certificate for it has days left."""
    own = node.config.signer

    async def greet() -> None:
        async with dial_signer(own, SignerHello(node.name, node.config.genesis.cluster.group)):
            return

    if not own.address:
        yield Observation("PASS", "the node needs none: it holds its key")
        return
    try:
        anyio.run(greet)
    except (ChannelLost, ConfigurationError) as error:
        yield Observation("FAIL", f"{own.address}: {error}", START_SIGNER)
        return
    yield Observation("PASS", f"it answers at {own.address}")
    if not own.address.startswith(UNIX):
        days = _days_until(certificate_expiry(Path(own.certificates, CERTIFICATE_FILE)))
        yield judge_expiry(days, "Issue new ones: `bftkit signer certs`.")


def _failure(error: ConfigurationError, way_out: str) -> Observation:
    """Return a FAIL with this way out, unless the file is only closed to this user."""
    if isinstance(error.__cause__, PermissionError):
        way_out = "Let the node's user read that file, and run this check as that user."
    return Observation("FAIL", str(error), way_out)


def _require_private(path: Path) -> None:
    if path.is_file() and private_file_problem(path, path.stat()):
        raise CannotCheck("its key is not private, see file-modes")


def tls(node: LocalNode) -> Iterator[Observation]:
    """The node uses TLS."""
    if node.config.runtime.insecure:
        status: Verdict = "WARN" if node.is_for_tests else "FAIL"
        yield Observation(
            status, "it connects without TLS", "Set insecure = false in [runtime] of all members and clients."
        )
    else:
        yield Observation("PASS", "TLS is on")


def certificate(node: LocalNode) -> Iterator[Observation]:
    """The node's certificate is its own, fits its key, and has days left."""
    settings = node.config
    if settings.runtime.insecure:
        raise CannotCheck("TLS is off")
    path, key = Path(settings.keys.tls_certificate), Path(settings.keys.tls_key)
    _require_private(key)
    try:
        files = credential_files(path, key, Path(settings.keys.authority))
        client_context(files)
    except ConfigurationError as error:
        yield _failure(error, RENEW)
        return
    if (files.cluster_id, files.role, files.name) != (settings.genesis.cluster.id, "node", node.name):
        yield Observation("FAIL", f"it is for {files.role} {files.name} of the cluster {files.cluster_id}", RENEW)
    else:
        yield judge_expiry(_days_until(files.expires_at), RENEW)


def authority(node: LocalNode) -> Iterator[Observation]:
    """The authority that the node trusts has issued its certificate, and has days left."""
    if node.config.runtime.insecure:
        raise CannotCheck("TLS is off")
    yield _judge_authority(Path(node.config.keys.tls_certificate), Path(node.config.keys.authority))


def client(site: Site) -> Iterator[Observation]:
    """The client's files are valid, and its certificate has days left."""
    site.require_cluster()
    try:
        folder, file = site.client()
        load_genesis(folder / file.genesis, load_engines())
    except ConfigurationError as error:
        yield Observation("FAIL", str(error).splitlines()[0], "Correct the file, or copy the client's folder again.")
        return
    if file.insecure:
        raise CannotCheck("TLS is off")
    path = folder / file.keys / CERTIFICATE_FILE
    trust = _judge_authority(path, folder / file.keys / AUTHORITY_FILE)
    if trust.status != "PASS":
        yield trust._replace(subject="its authority")
    if trust.status != "FAIL":
        yield judge_expiry(_days_until(x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc), RENEW)


def _judge_authority(path: Path, authority_path: Path) -> Observation:
    copy = f"Copy the cluster's {AUTHORITY_FILE} here, and a certificate that it has issued: `bftkit certs renew`."
    try:
        issued = x509.load_pem_x509_certificate(path.read_bytes())
        trusted = x509.load_pem_x509_certificates(authority_path.read_bytes())
    except (OSError, ValueError) as error:
        return Observation("FAIL", f"{path.name} or {authority_path.name} cannot be read: {error}", copy)
    for issuer in trusted:
        if not has_issued(issuer, issued):
            continue
        way_out = "Create a new authority, and issue all certificates anew."
        return judge_expiry(_days_until(issuer.not_valid_after_utc), way_out)
    return Observation("FAIL", f"{authority_path.name} has not issued {path.name}", copy)


def _days_until(moment: datetime) -> int:
    return (moment - datetime.now(UTC)).days


class _LastBackup(msgspec.Struct):
    at: datetime
    height: int | None
    file: str


def backup(site: Site) -> Iterator[Observation]:
    """A backup was saved from this cluster's folder recently."""
    path, way_out = site.require_cluster() / LAST_BACKUP_FILE, "Run `bftkit snapshot save FILE` daily."
    try:
        last = msgspec.json.decode(path.read_bytes(), type=_LastBackup)
    except FileNotFoundError:
        yield Observation("WARN", "none was saved from this folder", way_out)
        return
    except DECODE_ERRORS as error:
        yield Observation("WARN", f"{path} cannot be read: {error}", way_out)
        return
    age = datetime.now(UTC) - (last.at if last.at.tzinfo else last.at.replace(tzinfo=UTC))
    if age < -timedelta(hours=1):
        yield Observation("WARN", f"its time is in the future: {last.at:%Y-%m-%d %H:%M}", f"Set the clock. {way_out}")
        return
    status: Verdict = "FAIL" if age > STALE_BACKUP else "WARN" if age > OLD_BACKUP else "PASS"
    hours = max(0, int(age.total_seconds() // 3600))
    old = f"{age.days} days" if age.days > 1 else f"{hours} h"
    extent = "all groups" if last.height is None else f"height {last.height:,}"
    yield Observation(status, f"{old} old, {extent}: {last.file}", way_out)
