"""Sign with a key that may be slow, hang or fail, such as one in an HSM or a signer, beside the event loop."""

from collections.abc import Callable

import anyio

from bftkit.chain.protocol.events import Sign, Signed
from bftkit.core.statement import PrivateKey
from bftkit.errors import KeyUnavailable
from bftkit.signatures import verify


async def wait_for_key[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function that uses a key in a thread. A cancellation abandons it, so that a hung key delays no stop."""
    return await anyio.to_thread.run_sync(
        function, *arguments, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1)
    )


def is_guarded(key: PrivateKey) -> bool:
    """Return whether a key is in a signer."""
    return hasattr(key, "ask_signer")


def checked_signature(key: PrivateKey, data: bytes) -> bytes:
    """Return a valid signature, or raise `KeyUnavailable` whatever the user's key has done instead."""
    try:
        signature = bytes(key.sign(data))
    except Exception as error:
        raise KeyUnavailable(f"the validator's key cannot sign: {error}") from error
    return _checked(key, data, signature)


def _checked(key: PrivateKey, data: bytes, signature: bytes) -> bytes:
    if not verify(key.public_key, data, signature):
        raise KeyUnavailable(f"the key's signatures do not match its public key {key.public_key.hex()}")
    return signature


def answer(key: PrivateKey, genesis_hash: bytes, request: Sign) -> Signed:
    """Perform a `Sign`. This function blocks."""
    statements = request.statements
    try:
        if (ask := getattr(key, "ask_signer", None)) is None:
            return Signed(tuple([checked_signature(key, data) for data in statements]))
        signed: Signed = ask(genesis_hash, statements, request.claim)
        for data, signature in zip(statements, signed.signatures, strict=False):
            if signature:
                _checked(key, data, signature)
    except KeyUnavailable as error:
        return Signed((), str(error))
    return signed
