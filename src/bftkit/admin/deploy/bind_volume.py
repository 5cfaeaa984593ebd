"""An init container that permanently binds a member to its first volume (decision 0092).

The volume gets a random ID. A single request stores the ID in a ConfigMap and makes the ConfigMap immutable. The API
server then accepts the same ID again, for example after a crash, but rejects any other ID.
"""

import json
import os
import secrets
import ssl
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from bftkit.errors import BftkitError, TemporaryProblem
from bftkit.host.platform import sync_directory
from bftkit.host.storage.plain_file import replace_file
from bftkit.node.safety.data_dir import prepare_data_dir

BOUND_FILE = "volume"
"""The marker file that identifies a data directory as bound to its member.

The Helm chart lets a member create a log only if this file exists.
"""


def bind_volume(data: Path, record: Callable[[str], bool]) -> bool:
    """Try to bind a data directory to its member, and return whether the directory is bound.

    The `record` callback stores the volume ID, and must return False if a different ID was stored first.
    """
    bound, proposed = data / BOUND_FILE, data / f"{BOUND_FILE}.proposed"
    if not bound.exists():  # so a restart needs no API server
        prepare_data_dir(data)
        if not proposed.exists():
            replace_file(proposed, secrets.token_hex(16).encode())
        for directory in (data, data.parent):
            sync_directory(str(directory))
        if record(proposed.read_text(encoding="utf-8")):
            proposed.replace(bound)
    return bound.exists()


def record_in_config_map(account: Path, path: str, identity: str) -> bool:
    """Store a volume ID in the ConfigMap at the API path `path`.

    Return False if the ConfigMap already holds a different ID.

    Raises:
        TemporaryProblem: The response is inconclusive.
    """
    # Since Python 3.13, the default context rejects the CA certificates of older Kubernetes clusters.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(account / "ca.crt")
    token = (account / "token").read_text(encoding="utf-8")
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    with closing(HTTPSConnection(host, port, timeout=60, context=context)) as api:
        api.request("PATCH", path, json.dumps({"immutable": True, "data": {"volume": identity}}), headers)
        answer = api.getresponse()
        text = answer.read().decode(errors="replace")
    # An admission policy rejects with the same status, and must not be mistaken for a lost volume.
    is_taken = answer.status == HTTPStatus.UNPROCESSABLE_ENTITY and "field is immutable" in text
    if answer.status != HTTPStatus.OK and not is_taken:
        raise TemporaryProblem(f"the Kubernetes API server returned {answer.status}: {text}")
    return not is_taken


def main(data: str, account: str, path: str) -> None:
    """Try to bind a data directory, and exit with an error if the outcome is unknown.

    A refused binding is not an error here, because the node itself rejects an unbound directory.
    """
    try:
        bind_volume(Path(data), partial(record_in_config_map, Path(account), path))
    except (BftkitError, OSError, HTTPException) as error:
        sys.exit(f"cannot record the first start in the Kubernetes ConfigMap {path}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
