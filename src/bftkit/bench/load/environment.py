"""Describe the machine and the software of a measurement, so that only comparable figures are compared."""

import hashlib
import json
import os
import platform
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from bftkit.host.platform import IN_MEMORY, allowed_cores, cpu_limit, cpu_model, file_system, memory_and_load

LIBRARIES = ("bftkit", "anyio", "msgspec", "cryptography", "uvloop")
PLACE = ("cpu", "cores", "cores_usable", "cpu_limit", "system", "python", "libraries", "openssl", "file_system")
"""What must be equal for figures to be comparable, except the version of bftkit itself."""


def environment(data: Path) -> dict[str, Any]:
    """Return the description of this machine, with the file system of the path `data`."""
    memory_bytes, load_average = memory_and_load()
    found = {
        "measured_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "cpu": cpu_model() or platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "cores_usable": allowed_cores(),
        "cpu_limit": cpu_limit(),
        "memory_bytes": memory_bytes,
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "libraries": {name: version_of(name) for name in LIBRARIES},
        "openssl": _openssl(),
        "file_system": file_system(data),
        "load_average": load_average,
        "isolation": "processes",
        "command": sys.argv[1:],
    }
    return {**found, "digest": digest_of(found)}


def place_of(environment: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of an environment that affects figures, with each library by its own name."""
    place = {name: environment.get(name) for name in PLACE if name != "libraries"}
    libraries = environment.get("libraries") or {}
    return place | {name: libraries.get(name) for name in LIBRARIES if name != "bftkit"}


def digest_of(environment: Mapping[str, Any]) -> str:
    """Return 12 hexadecimal digits that are equal if and only if `place_of` is."""
    text = json.dumps(place_of(environment), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def syncs_to_disk(path: Path) -> bool:
    """Return whether syncing a file at this path writes to a disk."""
    return file_system(path) not in IN_MEMORY


def version_of(name: str) -> str | None:
    """Return the version of an installed distribution, or None."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def _openssl() -> str:
    from cryptography.hazmat.backends.openssl import backend

    return backend.openssl_version_text()
