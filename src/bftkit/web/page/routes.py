"""The live page's routes for static files, cluster status and cluster controls."""

import logging
from functools import cache
from hashlib import sha256
from pathlib import Path

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from bftkit.client.client import Client
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError
from bftkit.plugins import installed_engines, load_engine
from bftkit.web.calls import json_response
from bftkit.web.documents import BlockDocuments
from bftkit.web.guard import require
from bftkit.web.page.last_blocks import BlockExcerpt, LastBlocks
from bftkit.web.page.overview import ClusterOverview
from bftkit.web.page.owner import ClusterOwner, Tour
from bftkit.web.page.sampler import ClusterSampler
from bftkit.web.problems import HttpProblem, ProblemCode
from bftkit.web.tokens import Right

STATIC = Path(__file__).with_name("static")
MEDIA_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content Security Policy.

Its Trusted Types directives stop the browser from parsing strings as markup.
"""
HEADERS = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}

_log = logging.getLogger("bftkit")


class OfferedEngine(msgspec.Struct, frozen=True):
    """An installed engine that supports the cluster's size."""

    name: str
    fault_model: FaultModel


class ClusterDocument(ClusterOverview, frozen=True, kw_only=True):
    """The cluster's status and recent history.

    `summary` and `can_decide` match `bftkit cluster status`.
    """

    blocks: list[BlockExcerpt]
    blocks_problem: str | None
    engines: list[OfferedEngine]
    controls: dict[str, bool] | None
    """Whether each controllable member is running, or null if the gateway has no cluster owner."""
    may_control: bool
    tour: Tour | None


class PageRoutes:
    """The routes and status sampler of a gateway's live page."""

    def __init__(self, client: Client, documents: BlockDocuments, owner: ClusterOwner | None) -> None:
        self._owner = owner
        self.sampler: ClusterSampler = ClusterSampler(
            client, LastBlocks(client, documents), lambda: owner.killed if owner else ()
        )
        self.routes: list[Route] = [
            Route("/", _file),
            Route("/page/{name:path}", _file),
            Route("/api/v1/cluster", self._cluster),
            *(() if owner is None else _control_routes(owner)),
        ]

    async def _cluster(self, request: Request) -> Response:
        rights, owner = require(request, Right.READ).rights, self._owner
        with_blocks = Right.BLOCKS in rights
        overview, blocks = await self.sampler.view(with_blocks=with_blocks), self.sampler.blocks
        document = ClusterDocument(
            **msgspec.structs.asdict(overview),
            blocks=blocks.excerpts if with_blocks else [],
            blocks_problem=blocks.problem if with_blocks else f"this token lacks the '{Right.BLOCKS}' permission",
            engines=_engines_for(len(overview.members)),
            controls=None if owner is None else {name: name not in owner.killed for name in owner.members},
            may_control=owner is not None and Right.CONTROL in rights,
            tour=None if owner is None else owner.on_view(),
        )
        return json_response(document)


def _control_routes(owner: ClusterOwner) -> list[Route]:
    """Return the control routes.

    They always require a token, which keeps out other sites and other local users.
    """

    async def member(request: Request) -> Response:
        require(request, Right.CONTROL)
        name, action = request.path_params["name"], {"stop": owner.stop, "start": owner.start}
        if name not in owner.members:
            raise HttpProblem(
                ProblemCode.NOT_FOUND, f"unknown member {name[:100]!r}; available: {', '.join(owner.members)}"
            )
        if (wanted := request.path_params["action"]) not in action:
            raise HttpProblem(ProblemCode.NOT_FOUND, f"unknown action {wanted[:100]!r}; expected stop or start")
        await action[wanted](name)
        return Response(status_code=204)

    async def engine(request: Request) -> Response:
        require(request, Right.CONTROL, ["allow_downgrade"])
        if (downgrade := request.query_params.get("allow_downgrade", "false")) not in ("true", "false"):
            raise HttpProblem(ProblemCode.MALFORMED, f"allow_downgrade must be true or false, not {downgrade[:100]!r}")
        if (name := request.path_params["name"]) not in installed_engines():
            raise HttpProblem(
                ProblemCode.NOT_FOUND, f"unknown engine {name[:100]!r}; available: {', '.join(installed_engines())}"
            )
        await owner.change_engine(name, allow_downgrade=downgrade == "true")
        return Response(status_code=204)

    return [
        Route("/api/v1/control/members/{name}/{action}", member, methods=["POST"]),
        Route("/api/v1/control/engine/{name}", engine, methods=["POST"]),
    ]


async def _file(request: Request) -> Response:
    """Serve a static file.

    No token is required, because the files contain no cluster data.
    """
    name = request.path_params.get("name", "index.html")
    if name not in _files():
        raise HttpProblem(ProblemCode.NOT_FOUND, f"static file not found: {name[:100]!r}")
    content, tag = _files()[name]
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=HEADERS | {"ETag": tag})
    return Response(content, headers=HEADERS | {"ETag": tag}, media_type=MEDIA_TYPES[Path(name).suffix])


@cache
def _files() -> dict[str, tuple[bytes, str]]:
    """Return each static file's content and ETag.

    Files are preloaded, so request paths never reach the disk.
    """
    paths = [path for path in STATIC.rglob("*") if path.suffix in MEDIA_TYPES]
    contents = {path.relative_to(STATIC).as_posix(): path.read_bytes() for path in paths}
    return {name: (content, f'"{sha256(content).hexdigest()[:32]}"') for name, content in contents.items()}


@cache
def _engines_for(members: int) -> list[OfferedEngine]:
    choices = []
    for name in installed_engines():
        if name == "solo":  # the library's example, for one member
            continue
        try:
            spec = load_engine(name)
        except ConfigurationError as error:
            _log.warning("the page does not offer the engine %s: %s", name, error)
            continue
        if members >= spec.smallest_cluster:
            choices.append(OfferedEngine(name, spec.fault_model))
    return choices
