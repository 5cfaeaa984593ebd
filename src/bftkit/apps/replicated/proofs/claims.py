"""A proof together with what it is about, for a verifier that does not have the class.

The verifier takes the types from the schema in the certified state. It encodes the row's key itself, because bytes that
merely look like a key would prove any absence.
"""

from typing import Annotated, Any

import msgspec

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.lanes import Call, decode_row, lane_id, row_key
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.export.exact_json import encoded_to_json, to_json
from bftkit.apps.replicated.model.encoding import decode_plain
from bftkit.apps.replicated.model.keys import decode_key, encode_value, field_key
from bftkit.apps.replicated.model.schema import FieldSchema, decode_field_schema, schema_row_of
from bftkit.apps.replicated.model.shapes import _BY_KIND, ANY, Shape
from bftkit.apps.replicated.proofs.proof import Proof, _value
from bftkit.apps.replicated.state.nodes import Ref
from bftkit.apps.replicated.state.stream import Trees
from bftkit.core.bounds import Name, Payload
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError

_FIELD = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00]+\Z", max_length=1_024)]


class RowClaim(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="row"):
    """The proof of a table's row, of its absence, or of a plain field."""

    proof: Proof
    field: _FIELD
    key: Annotated[str, msgspec.Meta(max_length=16_384)] | None
    """The table's key as a word of the command line, or None for a plain field."""


class CallClaim(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="call"):
    """The proof of a call's result."""

    proof: Proof
    caller: tuple[Name, Name]
    lane: Name
    command: Payload


Claim = RowClaim | CallClaim


def _trees(proof: Proof) -> Trees:
    return Trees(*(Ref(*root) for root in proof.roots))


def field_schema(proof: Proof, field: str) -> FieldSchema:
    """Return a field's schema from the proof of any of its rows, or raise ConfigurationError if there is none."""
    if (data := _value(_trees(proof).application, schema_row_of(field_key(field)), proof.schema_path)) is None:
        raise ConfigurationError(f"the class has no table or field {field!r}")
    return decode_field_schema(data)


def row_of(field: str, schema: FieldSchema, word: str | None) -> bytes:
    """Encode the key of a row, or raise ConfigurationError. A tuple is given as a JSON array."""
    if (schema.keys is None) != (word is None):
        raise ConfigurationError(
            f"{field} is a {'table, so it needs a' if word is None else 'field, which has no'} key"
        )
    if schema.keys is None or word is None:
        return field_key(field)
    try:
        value = msgspec.json.decode(word) if schema.keys.kind in ("tuple", "array", "list") else word
        return field.encode() + b"\x00" + encode_value(_key(value, schema.keys))
    except (*DECODE_ERRORS, TypeError, KeyError, OverflowError) as error:
        raise ConfigurationError(f"{word!r} is not a key of {field}: {error}") from None


def _key(value: Any, shape: Shape) -> Any:
    if shape.kind in ("tuple", "array", "list"):
        items = msgspec.convert(value, list[Any])
        shapes = [each.shape for each in shape.attributes] or shape.items * (len(items) if shape.kind == "list" else 1)
        return tuple(_key(*pair) for pair in zip(items, shapes, strict=True))
    if shape.kind == "enum":
        if len(found := [each for _, each in shape.members if str(each) == str(value)]) > 1:
            found = [each for each in found if each == value]
        if not found:
            raise ValueError(f"expected one of {[each for _, each in shape.members]}")
        return found[0]
    return bytes.fromhex(value) if shape.kind == "bytes" else msgspec.convert(value, _BY_KIND[shape.kind], strict=False)


def decode_claim(data: bytes) -> Claim:
    """Decode a claim without verifying it, or raise `Rejected`."""
    try:
        claim: Claim = msgspec.msgpack.decode(data, type=Claim)
    except (*DECODE_ERRORS, OverflowError):
        raise rejection(ErrorCode.PROOF_MALFORMED) from None
    return claim


def proved_by(claim: Claim, app_hash: bytes) -> dict[str, Any]:
    """Return what a claim proves about the state with a certified app hash, in JSON types, or raise `Rejected`."""
    if (trees := _trees(proof := claim.proof)).app_hash != app_hash:
        raise rejection(ErrorCode.PROOF_MISMATCH)
    try:
        if isinstance(claim, CallClaim):
            return _result(claim, trees)
        row = row_of(claim.field, schema := field_schema(proof, claim.field), claim.key)
        data = _value(trees.application, row, proof.path) or schema.default
        value = None if data is None else encoded_to_json(data, schema.values)
        if schema.keys is None:
            return {"field": claim.field, "value": value}
        key = to_json(decode_key(row)[1], schema.keys)
        return {"table": claim.field, "key": key, "exists": data is not None, "value": value}
    except (ConfigurationError, *DECODE_ERRORS, TypeError) as error:
        raise rejection(ErrorCode.PROOF_MISMATCH) from error


def _result(claim: CallClaim, trees: Trees) -> dict[str, Any]:
    key = row_key(claim.proof.period, lane_id(Caller(*claim.caller), claim.lane))
    if (data := _value(trees.library, key, claim.proof.path)) is None:
        raise rejection(ErrorCode.PROOF_MISMATCH)
    if not (row := decode_row(data)).is_of(Call("", claim.lane, row.number, 0, claim.command)):
        raise rejection(ErrorCode.PROOF_MISMATCH)
    method, *arguments = to_json(decode_plain(claim.command), ANY)
    call = {"account": claim.caller[0], "name": claim.caller[1], "idempotency_key": claim.lane, "number": row.number}
    call |= {"method": method, "arguments": arguments}
    if isinstance(row.result, CommandFailure):
        return call | {"failure": {"code": row.result.code, "reason": row.result.reason}}
    return call | {"result": to_json(decode_plain(row.result), ANY)}
