"""Errors, and the two encodings of arguments: that of JSON-RPC and that of a URL."""

import json
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Any, Literal

import msgspec

Kind = Literal["bytes", "hex", "integer", "string", "boolean"]
"""The type of a parameter. In JSON, "bytes" are base64 and "hex" are hexadecimal."""

_MESSAGES = {
    -32700: "Parse error. Invalid JSON",
    -32600: "Invalid Request",
    -32601: "Method not found",
    -32602: "Invalid params",
    -32603: "Internal error",
}
PARSE_ERROR, INVALID_REQUEST, METHOD_NOT_FOUND, INVALID_PARAMS, INTERNAL_ERROR = _MESSAGES

_INTEGER = re.compile(r"-?[0-9]{1,18}")


class RpcError(Exception):
    """An error for the client. CometBFT reports every failure of a method as an internal error."""

    def __init__(self, data: str, code: int = INTERNAL_ERROR) -> None:
        super().__init__(data)
        self.code: int = code

    def document(self) -> dict[str, Any]:
        """Return the error object of JSON-RPC."""
        return {"code": self.code, "message": _MESSAGES[self.code], "data": str(self)}


def _from_json(value: object, kind: Kind) -> object:
    if kind == "integer" and type(value) in (int, str) and _INTEGER.fullmatch(str(value)):
        return int(str(value))
    if kind == "boolean" and type(value) is bool:
        return value
    if kind in ("bytes", "hex", "string") and isinstance(value, str):
        return b64decode(value, validate=True) if kind == "bytes" else bytes.fromhex(value) if kind == "hex" else value
    raise ValueError(f"expected {kind}")


def _from_url(value: bytes, kind: Kind) -> object:
    if kind in ("integer", "boolean"):
        word = value.decode().strip('"')
        return _from_json({"true": True, "false": False}.get(word, word), kind)
    if value[:2].lower() == b"0x":
        data = bytes.fromhex(value[2:].decode())
    elif len(value) > 1 and value[0] == value[-1] == ord('"'):
        try:
            data = json.loads(value).encode()
        except ValueError:  # clients often leave the quotes inside a string unescaped
            data = value[1:-1]
    else:
        raise ValueError('expected "a string in quotes", or hexadecimal digits after 0x')
    return data.decode() if kind == "string" else data


def parse_arguments(written: msgspec.Raw | dict[str, bytes], parameters: Mapping[str, Kind]) -> dict[str, Any]:
    """Convert a request's arguments, which are named or in order. Unknown names are ignored, as in CometBFT.

    Raises:
        RpcError: An argument has the wrong type.
    """
    try:
        given: Any = written if isinstance(written, dict) else msgspec.json.decode(written)
    except (ValueError, RecursionError) as error:
        raise RpcError(str(error), INVALID_PARAMS) from None
    if isinstance(given, list) and len(given) <= len(parameters):
        given = dict(zip(parameters, given, strict=False))
    if not isinstance(given, dict | None):
        raise RpcError(f"expected an object, or at most {len(parameters)} arguments", INVALID_PARAMS)
    arguments = {}
    for name, kind in parameters.items():
        if given and (value := given.get(name)) not in (None, b"", b"null"):
            try:
                arguments[name] = _from_url(value, kind) if isinstance(written, dict) else _from_json(value, kind)
            except ValueError as error:
                raise RpcError(f"error converting the argument {name}: {error}", INVALID_PARAMS) from None
    return arguments
