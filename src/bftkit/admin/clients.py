"""Issue, list and revoke client credentials."""

import shutil
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

import msgspec

from bftkit.admin.certificates import newest_configs, require_issuer, running_epochs, valid_authority
from bftkit.admin.testnet import AUTHORITY_DIR, CLIENTS_DIR, ISSUED_DIR, record_issued, write_client
from bftkit.client.config import OPERATOR_TLS_DIR, SIGNING_KEY_FILE, find_client_file, read_client_file
from bftkit.client.reconfigure import AlreadyDone
from bftkit.core.epoch import EpochConfig, Revocation
from bftkit.errors import ConfigurationError, Rejected
from bftkit.host.config.chain_file import CHAIN_FILE
from bftkit.host.config.groups import group_dirs
from bftkit.host.network.credentials import (
    CERTIFICATE_DAYS,
    CERTIFICATE_FILE,
    certificate_expiry,
    certificate_file_digest,
    certificate_owner,
    is_reader_certificate,
    issue,
    read_signing_key,
)
from bftkit.protocol.wire.auth import SigningKey


class IssuedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate issued to a client or an operator."""

    name: str
    role: str
    certificate: str
    """SHA-256 of the certificate's signed part, in hex."""
    expires_at: datetime | None
    """The expiry time, or None if the certificate is known only from its revocation."""
    is_reader: bool = False
    """Whether the certificate lets a client read blocks and proofs.

    Operators always have this right.
    """
    revoked_in: int | None = None
    """The epoch in which the certificate was revoked, or None if any group still accepts the certificate.

    In a sharded cluster, this is the highest revocation epoch across the groups.
    """
    accepted_by: list[int] | msgspec.UnsetType = msgspec.UNSET
    """The groups that still accept a partially revoked certificate."""


class AddedClient(IssuedCertificate, frozen=True, kw_only=True):
    """The certificate, directory and public key of a newly created client."""

    directory: str
    """The client directory, to be passed to `Client.open`."""
    public_key: str
    """The public key that `caller()` returns for this client's commands, in hex."""


def add_client(
    cluster: Path,
    name: str,
    *,
    authority: Path | None = None,
    out: Path | None = None,
    days: int = CERTIFICATE_DAYS,
    address: str = "",
    is_reader: bool = False,
    key: SigningKey | None = None,
) -> AddedClient:
    """Create a client directory, by default `clients/NAME` in the cluster directory.

    This needs no reconfiguration. With `is_reader`, the client may read blocks and proofs, which expose the data of all
    clients. The client signs its commands with `key`, or with a newly generated key.

    Raises:
        ConfigurationError: The name already has an unrevoked certificate, or the directory exists or cannot be written.
    """
    model, authority = find_client_file(cluster), authority or cluster / AUTHORITY_DIR
    file = read_client_file(model)
    credentials = issue(valid_authority(authority), "client", name, valid_days=days, is_reader=is_reader)
    require_issuer(credentials.grant, model.parent / file.genesis, authority)
    if _issued(authority, name):
        known = list_clients(authority, newest_configs(cluster, running_epochs(cluster, address)))
        if any(each.name == name and each.revoked_in is None for each in known):
            raise ConfigurationError(f"{name} already has a certificate: choose another name, or use `certs renew`")
    directory = out or cluster / CLIENTS_DIR / name
    if directory.exists():
        raise ConfigurationError(f"{directory} already exists: move it or choose another directory with --out")
    try:
        genesis = (model.parent / file.genesis).read_text(encoding="utf-8")
        directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_client(directory, name, credentials, genesis, insecure=file.insecure, peers=file.peers, key=key)
        for place in (Path(), *(Path(each.name) for each in group_dirs(model.parent).values())):
            if (model.parent / place / CHAIN_FILE).is_file():
                (directory / place).mkdir(exist_ok=True)
                shutil.copyfile(model.parent / place / CHAIN_FILE, directory / place / CHAIN_FILE)
        record_issued(authority, name, credentials)
    except (OSError, ConfigurationError) as error:
        shutil.rmtree(directory, ignore_errors=True)  # an unrecorded certificate could not be revoked by name
        raise ConfigurationError(f"cannot write the client directory {directory}: {error}") from error
    return AddedClient(
        **msgspec.structs.asdict(_described(directory / "keys" / CERTIFICATE_FILE)),
        directory=str(directory),
        public_key=read_signing_key(directory / "keys" / SIGNING_KEY_FILE).public_key.hex(),
    )


def list_clients(authority: Path, configs: Sequence[EpochConfig]) -> list[IssuedCertificate]:
    """Return the certificates recorded in the CA directory, and those revoked in `configs`."""
    known = {each.certificate: each for each in _issued(authority)}
    epochs: dict[str, dict[int, int]] = {}
    for config in configs:
        for revoked in config.revoked:
            digest = revoked.certificate.hex()
            unknown = IssuedCertificate(name=revoked.name, role="client", certificate=digest, expires_at=None)
            known.setdefault(digest, unknown)
            epochs.setdefault(digest, {})[config.group] = revoked.epoch
    for digest, by_group in epochs.items():
        if others := [config.group for config in configs if config.group not in by_group]:
            known[digest] = msgspec.structs.replace(known[digest], accepted_by=others)
        else:
            known[digest] = msgspec.structs.replace(known[digest], revoked_in=max(by_group.values()))
    return sorted(known.values(), key=lambda each: (each.name, str(each.expires_at)))


def certificates_of(name: str, authority: Path, files: Sequence[Path] = ()) -> list[IssuedCertificate]:
    """Return the certificates in `files`, or all recorded certificates of the client if `files` is empty.

    Raises:
        ConfigurationError: A file belongs to another owner, or no certificate is on record.
    """
    certificates = [*map(_described, files)] or _issued(authority, name)
    for file, each in zip(files, certificates, strict=False):
        if each.name != name or each.role == "node":
            raise ConfigurationError(
                f"certificate mismatch: {file} is for the {each.role} {each.name}, not for the client {name}; check "
                "the name and --certificate"
            )
    if not certificates:
        raise ConfigurationError(
            f"no certificate for {name} found in {authority}: check the name with `bftkit clients list`, or pass "
            "--authority or --certificate"
        )
    return certificates


def require_other_certificate(cluster: Path, revoked: Sequence[IssuedCertificate]) -> None:
    """Raise Rejected if `revoked` includes the certificate that the operator connects with."""
    own = cluster / OPERATOR_TLS_DIR / CERTIFICATE_FILE
    if own.is_file() and (used := _described(own)) in revoked:
        raise Rejected(
            f"cannot revoke the certificate in use: this would lock the operators out; keep a copy of {own}, run "
            f"`bftkit certs renew {used.name}`, and revoke the copy with --certificate"
        )


def with_revoked(config: EpochConfig, certificates: Sequence[IssuedCertificate]) -> EpochConfig:
    """Return the next configuration with `certificates` revoked.

    Raises:
        AlreadyDone: All of the certificates are already revoked.
    """
    known, epoch = {each.certificate.hex() for each in config.revoked}, config.epoch + 1
    names = {each.certificate: each.name for each in certificates if each.certificate not in known}
    if not names:
        raise AlreadyDone(f"the certificate of {certificates[0].name} is already revoked")
    revoked = (*config.revoked, *(Revocation(name, bytes.fromhex(digest), epoch) for digest, name in names.items()))
    # No fallback is needed: the current engine proves that it works by committing this change.
    return msgspec.structs.replace(config, epoch=epoch, revoked=revoked, fallback=None)


def _issued(authority: Path, name: str | None = None) -> list[IssuedCertificate]:
    files = sorted((authority / ISSUED_DIR).glob("*/*.pem"))
    return [_described(file) for file in files if name in (None, file.parent.name)]


def _described(file: Path) -> IssuedCertificate:
    role, name = certificate_owner(file)
    digest = certificate_file_digest(file).hex()
    return IssuedCertificate(
        name=name,
        role=role,
        certificate=digest,
        expires_at=certificate_expiry(file),
        is_reader=is_reader_certificate(file),
    )
