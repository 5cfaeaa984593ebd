"""Route a request to a group, by the group number in its path or by its shard key."""

import re
from typing import Any

from starlette.requests import HTTPConnection

from bftkit.app.typed.procedures import Procedure
from bftkit.client.client import Client
from bftkit.errors import ConfigurationError
from bftkit.web.problems import HttpProblem, ProblemCode

IN_GROUP, IN_ALL_GROUPS = "/groups/{group}", "/groups/all"
"""Route prefixes that select one group, or all groups, of a sharded cluster."""


def group_for(client: Client, request: HTTPConnection, key: Any = None) -> Client:
    """Return the client for the group that a request targets.

    A group number in the path takes precedence over the shard key.

    Raises:
        HttpProblem: The group does not exist, or the cluster is sharded and the request selects no group.
    """
    named: str | None = request.path_params.get("group")
    if named is None and key is None:
        if len(client.groups) == 1:
            return client
        detail = (
            f"cannot route a request without a shard key: this cluster has {len(client.groups)} groups; prefix the "
            f"route with {IN_GROUP}, or with {IN_ALL_GROUPS} for a query"
        )
        raise HttpProblem(ProblemCode.MALFORMED, detail)
    if named is not None and not re.fullmatch("0|[1-9][0-9]{0,5}", named):
        raise HttpProblem(ProblemCode.NOT_FOUND, f"invalid group {named!r}: expected a group number")
    try:
        return client.group(client.group_of(key) if named is None else int(named))
    except ConfigurationError as error:
        raise HttpProblem(ProblemCode.NOT_FOUND, str(error)) from None


def group_for_call(client: Client, request: HTTPConnection, procedure: Procedure, call: bytes) -> Client:
    """Like `group_for`, but take the shard key from an encoded call."""
    if len(client.groups) == 1 and client.group_number is None:
        return client
    return group_for(client, request, procedure.key_in(call) if procedure.shard_by else None)


def at_height(client: Client, height: int | None) -> dict[str, int | None]:
    """Return the response fields that identify a block: its height and, in a sharded cluster, its group."""
    return {"height": height} if client.group_number is None else {"height": height, "group": client.group_number}
