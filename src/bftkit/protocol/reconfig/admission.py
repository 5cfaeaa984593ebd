"""Admissions, by which an authority lets the application add a consensus key under its name.

A TLS certificate is not enough: it does not cover the consensus key, and any member can put another key's signatures
into a quorum certificate. An admission consists of an expiry time, its epoch, and the authority's signature.

A removed key may be stolen, so its admission must not bring it back. Instead of every used admission, the state records
the epoch in which each authority joined or last lost a consensus key, and refuses its older admissions.
"""

from collections.abc import Callable
from struct import Struct

from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.statement import PrivateKey
from bftkit.protocol.error_codes import ErrorCode
from bftkit.protocol.reconfig.governance import Removals

ADMISSION_MS = 7 * 86_400_000
"""Lifetime of an admission."""

_VALIDITY = Struct(">QQ")


def sign_admission(config: EpochConfig, member: Member, issuer: PrivateKey, now_ms: int) -> bytes:
    """Return an admission for `member`, signed with a key of its authority."""
    validity = _VALIDITY.pack(now_ms + ADMISSION_MS, config.epoch)
    return validity + issuer.sign(_statement(config, member, validity))


def admission_problem(
    config: EpochConfig,
    removals: Removals,
    member: Member,
    admission: bytes,
    now_ms: int,
    verify: Callable[[bytes, bytes, bytes], bool],
) -> ErrorCode | None:
    """Return why `admission` does not show the consent of the member's authority, or None if it does."""
    validity, signature = admission[: _VALIDITY.size], admission[_VALIDITY.size :]
    keys = (key for each in config.authorities if each.name == member.authority for key in each.keys)
    if not any(verify(key, _statement(config, member, validity), signature) for key in keys):
        return ErrorCode.INVALID_ADMISSION
    expires_ms, epoch = _VALIDITY.unpack(validity)
    if epoch < dict(removals).get(member.authority, 0):
        return ErrorCode.OUTDATED_ADMISSION
    return ErrorCode.EXPIRED_ADMISSION if expires_ms <= now_ms else None


def _statement(config: EpochConfig, member: Member, validity: bytes) -> bytes:
    fields = config.cluster, member.authority, member.name, member.public_key, validity
    return b"bftkit/admission\x00" + canonical(fields)
