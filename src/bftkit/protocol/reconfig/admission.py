"""Admissions, by which an authority lets the application add a consensus key under its name.

A TLS certificate is not enough: it does not cover the consensus key, and any member can put another key's signatures
into a quorum certificate. An admission consists of an expiry time followed by the authority's signature.
"""

from collections.abc import Callable

from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.statement import PrivateKey

ADMISSION_MS = 7 * 86_400_000
"""Lifetime of an admission, which limits how long it can bring back a key that was removed."""

_EXPIRY_BYTES = 8


def sign_admission(config: EpochConfig, member: Member, issuer: PrivateKey, now_ms: int) -> bytes:
    """Return an admission for `member`, signed with a key of its authority."""
    expiry = (now_ms + ADMISSION_MS).to_bytes(_EXPIRY_BYTES)
    return expiry + issuer.sign(_statement(config, member, expiry))


def admission_problem(
    config: EpochConfig, member: Member, admission: bytes, now_ms: int, verify: Callable[[bytes, bytes, bytes], bool]
) -> str | None:
    """Return why `admission` does not show the consent of the member's authority, or None if it does."""
    expiry, signature = admission[:_EXPIRY_BYTES], admission[_EXPIRY_BYTES:]
    keys = (key for each in config.authorities if each.name == member.authority for key in each.keys)
    advice = f"{member.authority} can issue one with `bftkit cluster prepare {member.name}`"
    if not any(verify(key, _statement(config, member, expiry), signature) for key in keys):
        return f"missing or invalid admission for {member.name}: {advice}"
    return f"expired admission for {member.name}: {advice}" if int.from_bytes(expiry) <= now_ms else None


def _statement(config: EpochConfig, member: Member, expiry: bytes) -> bytes:
    fields = config.cluster, config.group, member.authority, member.name, member.public_key, expiry
    return b"bftkit/admission\x00" + canonical(fields)
