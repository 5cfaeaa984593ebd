"""Check the format version of a TOML or JSON file.

The version is checked before the content, so that keys from another version are not reported as typos.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.host.config.schema import CONFIGURATION_FORMAT
from bftkit.host.storage.file_header import other_format

FORMAT_KEY: Final = "format"
FORMAT_LINES: Final = ("# File format version (default: 1).", f"{FORMAT_KEY} = {CONFIGURATION_FORMAT}")
"""The lines that precede the first table in a generated TOML file."""


class _Head(msgspec.Struct):
    format: str = ""


def toml_format_problem(content: Mapping[str, Any]) -> str | None:
    """Return an error message if a TOML file has an unsupported format version, otherwise None."""
    found = content.get(FORMAT_KEY, 1)
    if type(found) is not int:
        return f"{FORMAT_KEY} must be an integer; this bftkit reads {CONFIGURATION_FORMAT}"
    if found == CONFIGURATION_FORMAT:
        return None
    return f"the file {other_format('the configuration', found, CONFIGURATION_FORMAT)}"


def has_kind(path: Path, own: str) -> bool:
    """Return whether a JSON file declares the format `own`, ignoring the version number."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Head).format.rpartition(" ")[0] == own.rpartition(" ")[0]
    except (OSError, *DECODE_ERRORS):
        return False


def read_json_file(path: Path, own: str) -> bytes:
    """Read a JSON file and check its format version.

    Args:
        path: The file to read.
        own: The expected value of the `format` key, such as "bftkit chain 1".

    Raises:
        ConfigurationError: The file has a different format version.
        OSError, `DECODE_ERRORS`: the file is unreadable or is not a JSON object.
    """
    data = path.read_bytes()
    kind, _, version = own.rpartition(" ")
    found_kind, _, found = msgspec.json.decode(data, type=_Head).format.rpartition(" ")
    if found_kind == kind and found != version and found.isdecimal() and len(found) < 10:
        raise ConfigurationError(f"{path} {other_format(f'a {kind}', int(found), int(version))}")
    return data
