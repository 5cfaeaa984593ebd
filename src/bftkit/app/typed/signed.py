"""Sign, verify and route the transactions that call open commands (decision 0118)."""

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from secrets import token_hex
from typing import Any

import msgspec

from bftkit.app.execution.blocks import milliseconds_of
from bftkit.app.execution.context import CommandContext
from bftkit.app.execution.requests import CommandFailure, error_of
from bftkit.app.typed.active_schema import Calls
from bftkit.app.typed.json_values import call_for_shape, json_form, parse_json
from bftkit.app.typed.procedures import Procedure, procedure_of
from bftkit.app.typed.replay import ClaimOutcome, ClaimState, ReplayClaim, period_ms
from bftkit.core.epoch import Limits
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import CommandFailed, NotReady, Overloaded, Rejected
from bftkit.protocol.error_codes import ErrorCode, rejection
from bftkit.protocol.wire.auth import SigningKey, verify
from bftkit.protocol.wire.signed_transaction import SignedTransaction

DEFAULT_LIFETIME = timedelta(minutes=10)
NO_ROOM_S = 60
"""Seconds after which a relay whose budget is exhausted should retry."""

MAX_VALUES = 256
"""Maximum number of JSON values in a transaction's arguments, which every replica converts even for an unknown key."""

_STRING = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"?([ \t\r]*:)?')
_VALUE_MARKS = ",", "[", "{", "\\u00"


def sign_transaction(
    key: SigningKey,
    cluster_id: bytes,
    method: Callable[..., Any],
    arguments: Mapping[str, Any],
    *,
    nonce: str | None = None,
    expires: datetime | None = None,
) -> SignedTransaction:
    """Sign a call to an open command, without contacting the cluster.

    Args:
        key: The user's key, whose public key `caller()` returns.
        cluster_id: The cluster's ID, such as `Client.cluster_id`, from a source that the user trusts.
        method: A command with ``open_to_all=True``, such as `Chain.pay`.
        arguments: The arguments by name.
        nonce: 1 to 64 visible ASCII characters; random by default. Of a signer's concurrent transactions with the same
            nonce, the cluster executes at most one.
        expires: When the transaction becomes invalid, at most `Limits.replay_s` (usually one hour) from now. The
            default is in ten minutes.

    Returns:
        The transaction, which any client or gateway can relay.

    Raises:
        TypeError: The command is not open, the arguments do not match it or cannot be written as JSON, or `expires`
            has no time zone.
        Rejected: The cluster ID or the nonce is malformed, or the transaction is too large.
    """
    procedure = procedure_of(method)
    if not procedure.is_open:
        raise TypeError(f"{procedure.method.__qualname__} is not open: declare it with `@command(open_to_all=True)`")
    call = procedure.encode((), dict(arguments))
    values = msgspec.structs.asdict(procedure.decode(call))
    text = msgspec.json.encode(json_form({name: values[name] for name in arguments}, procedure.by_name)).decode()
    expires_ms = milliseconds_of(expires or datetime.now(UTC) + DEFAULT_LIFETIME)
    nonce = token_hex(16) if nonce is None else nonce
    unsigned = SignedTransaction(cluster_id, key.public_key, nonce, expires_ms, procedure.name, text)
    if (
        procedure.encode_fields(msgspec.structs.astuple(procedure.decode(transaction_call(unsigned, procedure))))
        != call
    ):
        raise TypeError(f"JSON cannot represent the arguments of {procedure.name} exactly: annotate their types")
    return SignedTransaction.decode(msgspec.structs.replace(unsigned, signature=key.sign(unsigned.statement)).encode())


def require_authentic(transaction: SignedTransaction, cluster_id: bytes) -> None:
    """Raise Rejected unless a decoded transaction was signed by its signer for this cluster."""
    if transaction.cluster_id != cluster_id:
        raise rejection(ErrorCode.WRONG_CLUSTER, cluster_id.hex())
    # `verify` refuses small-order keys, and the format has no room for the longer signature of a run key.
    if not verify(transaction.signer, transaction.statement, transaction.signature):
        raise rejection(ErrorCode.INVALID_SIGNATURE)


def claim_of(transaction: SignedTransaction, limits: Limits) -> ReplayClaim:
    """Return a transaction's claim to its nonce."""
    name = sha256(b"nonce" + transaction.signer + transaction.nonce.encode()).digest()
    valid_ms = range(transaction.expires_ms - period_ms(limits), transaction.expires_ms)
    return ReplayClaim(transaction.signer, name, transaction.hash, valid_ms)


def transaction_call(transaction: SignedTransaction, procedure: Procedure) -> bytes:
    """Convert a transaction's JSON arguments to an encoded call, whose types are not yet checked.

    Raises:
        Rejected: The transaction calls another method, or its arguments are malformed.
    """
    if transaction.method != procedure.name:
        raise Rejected(f"wrong method: the transaction does not call {procedure.name}")
    require_few_values(transaction)
    try:
        return call_for_shape(procedure.name, procedure.schema.arguments, parse_json(transaction.arguments))
    except (TypeError, ArithmeticError, *DECODE_ERRORS) as error:
        raise _invalid_arguments(procedure) from error


def require_few_values(transaction: SignedTransaction) -> None:
    """Raise Rejected if a transaction's arguments have more than `MAX_VALUES` values."""
    if _count_values(transaction.arguments) > MAX_VALUES:
        raise rejection(ErrorCode.TOO_MANY_VALUES, MAX_VALUES)


def _count_values(text: str) -> int:
    """Return an upper bound on the number of values inside a JSON object, without parsing it."""
    # Names are kept, because a dictionary key may itself be JSON, whose punctuation may be escaped.
    text = _STRING.sub(lambda string: string[0] if string[1] else "", text, 2 * MAX_VALUES)
    return sum(map(text.count, _VALUE_MARKS))


def _invalid_arguments(procedure: Procedure) -> Rejected:
    names = ", ".join(each.name for each in procedure.schema.arguments.attributes)
    return rejection(ErrorCode.INVALID_ARGUMENTS, procedure.name, names)


def verified_claim(command: bytes, context: CommandContext) -> tuple[SignedTransaction, ReplayClaim]:
    """Verify an encoded transaction, and return it with its claim.

    Raises:
        Rejected: The transaction is malformed or forged.
    """
    transaction = SignedTransaction.decode(command)
    require_authentic(transaction, context.cluster_id)
    return transaction, claim_of(transaction, context.limits)


def open_call(transaction: SignedTransaction, commands: Calls) -> tuple[Procedure, bytes, msgspec.Struct]:
    """Return a transaction's command, its encoded call and its arguments.

    Look for a replay record first, because an upgrade may have retired the command since the transaction ran.

    Raises:
        Rejected: The transaction is not a valid call to an open command.
    """
    procedure = commands.open.get(transaction.method)
    if procedure is None:
        raise rejection(ErrorCode.NO_SUCH_OPEN_COMMAND, transaction.method)
    call = transaction_call(transaction, procedure)
    if (arguments := commands.decode(call)[1]) is None:
        raise _invalid_arguments(procedure)
    return procedure, call, arguments


def first_result(outcome: ClaimOutcome) -> bytes:
    """Return the result of a transaction's first execution, given the outcome of relaying it.

    See `TypedCalls.relay` for the errors.
    """
    if outcome.state is ClaimState.NO_ROOM:
        raise Overloaded(outcome.error().reason, NO_ROOM_S)
    if outcome.state is ClaimState.EARLY:
        raise NotReady(outcome.error().reason)
    if outcome.state in (ClaimState.REUSED, ClaimState.LATE):
        raise outcome.error()
    if outcome.result is None:
        raise CommandFailed(
            ErrorCode.RESULT_DROPPED.value,
            f"the transaction was executed at height {outcome.height}, but its result was not kept",
        )
    if isinstance(first := outcome.result, CommandFailure):
        raise error_of(first)
    return first
