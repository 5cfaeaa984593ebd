"""Find the group of a request: the one in its path, or that of its key."""

import re
from typing import Any

from starlette.requests import HTTPConnection

from bftkit.app.typed.procedures import Procedure
from bftkit.client.client import Client
from bftkit.errors import ConfigurationError
from bftkit.web.problems import HttpProblem, ProblemCode

IN_GROUP, IN_ALL_GROUPS = "/groups/{group}", "/groups/all"
"""What may stand before a route in a sharded cluster."""


def group_for(client: Client, request: HTTPConnection, key: Any = None) -> Client:
    """Return the client of the group that the path names, or else that of a key; or raise the problem."""
    named: str | None = request.path_params.get("group")
    if named is None and key is None:
        if len(client.groups) == 1:
            return client
        detail = (
            f"this cluster has {len(client.groups)} groups, and the request has no key: write {IN_GROUP} before the "
            f"route, or {IN_ALL_GROUPS} before that of a query"
        )
        raise HttpProblem(ProblemCode.MALFORMED, detail)
    if named is not None and not re.fullmatch("0|[1-9][0-9]{0,5}", named):
        raise HttpProblem(ProblemCode.NOT_FOUND, f"this route takes the number of a group, not {named!r}")
    try:
        return client.group(client.group_of(key) if named is None else int(named))
    except ConfigurationError as error:
        raise HttpProblem(ProblemCode.NOT_FOUND, str(error)) from None


def group_for_call(client: Client, request: HTTPConnection, procedure: Procedure, call: bytes) -> Client:
    """Return the client of the group for an encoded call, as `group_for`."""
    if len(client.groups) == 1 and client.group_number is None:
        return client
    return group_for(client, request, procedure.key_in(call) if procedure.shard_by else None)


def at_height(client: Client, height: int | None) -> dict[str, int | None]:
    """Return the members of a response that name a block: each group of a sharded cluster has its own heights."""
    return {"height": height} if client.group_number is None else {"height": height, "group": client.group_number}
