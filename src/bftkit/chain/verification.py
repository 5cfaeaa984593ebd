"""Check headers, extensions and an application's own signatures, with real cryptography and outside a validator."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from bftkit.chain.formats.block import Block, BlockResult, Certificate, Header
from bftkit.chain.formats.encoding import labelled_bytes
from bftkit.chain.formats.extensions import Extensions, checked_extensions
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.light_client import TrustedHeader, follow_headers
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError
from bftkit.signatures import verify
lazy from bftkit.chain.key_calls import checked_signature


def verify_headers(
    trusted: Genesis | TrustedHeader,
    headers: Iterable[tuple[Header, Certificate]],
    *,
    trust_period: timedelta | None = None,
    now: datetime | None = None,
    allow_majority: bool = False,
) -> TrustedHeader:
    """Verify that headers are final, and their results, without a node or a network.

    Validators that have left can sign another history at no cost (a long-range attack). So start from a header that is
    younger than the time for which their stake stays bonded, as in CometBFT's light client. The genesis is enough only
    if more than two thirds of every past set of validators are still honest.

    Args:
        trusted: The genesis, or an earlier result of this function, or a `TrustedHeader` from a source that you trust.
        headers: Later headers with their certificates, in ascending order. Heights may be skipped, except for those
            whose result has `next_validators`.
        trust_period: How long after its time `trusted` may be used. It is required unless `trusted` is the genesis,
            whose time is `Genesis.time_ms`.
        now: The current time; by default, the system's.
        allow_majority: Whether to accept blocks that a majority has certified (see `Genesis.majority_engines`). Allow
            this only if you trust every validator, because a single one can then make two histories look final.

    Returns:
        The last header with its result, from which a later call can continue.

    Raises:
        InvalidHeader: A header is not proven final. The message names its height and the reason.
        TrustExpired: `trusted` is older than the trust period.
        ConfigurationError: The trust period is missing, or an argument has the wrong type.
    """
    start: object = trusted  # a caller without a type checker may pass anything
    period: object = trust_period
    if not isinstance(start, (Genesis, TrustedHeader)):
        raise ConfigurationError(f"trusted must be a Genesis or a TrustedHeader, not {type(trusted).__name__}")
    if not isinstance(period, timedelta | None):
        raise ConfigurationError(f"trust_period must be a timedelta, not {trust_period!r}")
    expired_ms = None
    if trust_period is not None:
        expired_ms = round((now or datetime.now(UTC)).timestamp() * 1_000) - trust_period // timedelta(milliseconds=1)
    elif not isinstance(trusted, Genesis):
        raise ConfigurationError("a trusted header needs a trust_period, shorter than the time that stake stays bonded")
    return follow_headers(trusted, headers, expired_ms, verify, allow_majority=allow_majority)


def verify_extensions(data: bytes, block: Block) -> Extensions:
    """Check the extensions that a block's payload carries. The result depends only on the arguments.

    Args:
        data: What `Extensions.encode` has returned to the block's proposer. It may be hostile.
        block: The block, as `validate` or `execute` gets it.

    Returns:
        The extensions that a quorum of validators has signed for the block of `block.last_certificate`. Only the
        proposer has judged their data, so a Byzantine one may include any data of Byzantine validators.

    Raises:
        InvalidExtensions: The data is no such set.
    """
    return _checked_once(bytes(data), block.last_certificate.result)


@lru_cache(maxsize=4)  # `execute` repeats the check of `validate`
def _checked_once(data: bytes, result: BlockResult) -> Extensions:
    return checked_extensions(data, result, verify)


def sign_labelled(key: PrivateKey, label: str, data: bytes) -> bytes:
    """Sign for the application with a validator's key, which may be in a file, an HSM or a signer.

    No such signature can pass for a vote, or for one under another label, so a peer may choose the data. The call
    blocks while an HSM or a signer works, so make it in a thread.

    Args:
        key: The key.
        label: What the signature is for, such as "my-node/handshake". Add the chain if the key may serve several.
        data: Bytes of any length.

    Returns:
        The 64-byte signature, for `verify_labelled`.

    Raises:
        KeyUnavailable: The key does not sign now.
    """
    return checked_signature(key, labelled_bytes(label, data))


def verify_labelled(public_key: bytes, label: str, data: bytes, signature: bytes) -> bool:
    """Check a signature of `sign_labelled`.

    Args:
        public_key: The signer's 32-byte key.
        label: The label.
        data: The data.
        signature: The signature, which may be hostile.

    Returns:
        Whether the key has signed this data under this label.
    """
    return verify(public_key, labelled_bytes(label, data), signature)
