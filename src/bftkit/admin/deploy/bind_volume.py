"""The init container of a member's pod: bind the member to its first volume, for good (decision 0092).

The volume gets a random identity, which goes into a ConfigMap that becomes immutable in the same request. The API
server then accepts that identity again, as after a crash, and no other.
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
from bftkit.node.safety.data_folder import prepare_data_folder

BOUND_FILE = "volume"
"""Without this file in its data folder, the chart does not let a member begin a log."""


def bind_volume(data: Path, record: Callable[[str], bool]) -> bool:
    """Return whether a data folder is its member's first; `record` accepts only the first identity that it gets."""
    bound, proposed = data / BOUND_FILE, data / f"{BOUND_FILE}.proposed"
    if not bound.exists():  # so a restart needs no API server
        prepare_data_folder(data)
        if not proposed.exists():
            replace_file(proposed, secrets.token_hex(16).encode())
        for folder in (data, data.parent):
            sync_directory(str(folder))
        if record(proposed.read_text(encoding="utf-8")):
            proposed.replace(bound)
    return bound.exists()


def record_in_config_map(account: Path, path: str, identity: str) -> bool:
    """Return whether the ConfigMap at a path of the API now has this identity; raises if that is unknown."""
    # Not the default context: from Python 3.13 on, that refuses the authorities of older clusters.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(account / "ca.crt")
    token = (account / "token").read_text(encoding="utf-8")
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    with closing(HTTPSConnection(host, port, timeout=60, context=context)) as api:
        api.request("PATCH", path, json.dumps({"immutable": True, "data": {"volume": identity}}), headers)
        answer = api.getresponse()
        text = answer.read().decode(errors="replace")
    # An admission policy refuses with the same code, and must not pass for a lost volume.
    is_taken = answer.status == HTTPStatus.UNPROCESSABLE_ENTITY and "field is immutable" in text
    if answer.status != HTTPStatus.OK and not is_taken:
        raise TemporaryProblem(f"the API server answers {answer.status}: {text}")
    return not is_taken


def main(data: str, account: str, path: str) -> None:
    """Bind a data folder, or fail if that is undecided. The node itself refuses a folder that is not bound."""
    try:
        bind_volume(Path(data), partial(record_in_config_map, Path(account), path))
    except (BftkitError, OSError, HTTPException) as error:
        sys.exit(f"a first start must be recorded in {path} of Kubernetes: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
