"""Request/response routes: commands, queries, single blocks and row proofs."""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, suppress
from decimal import localcontext
from itertools import accumulate
from typing import Any, TypeVar, get_args, get_origin
from urllib.parse import unquote

import anyio
import msgspec
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import Response

from bftkit.app.execution.blocks import milliseconds_of
from bftkit.app.typed.json_values import value_as_json
from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.replay import SKEW_MS, ClaimOutcome, ClaimState, KeyedCall, decode_outcome
from bftkit.app.typed.samples import key_from_words
from bftkit.app.typed.signed import NO_ROOM_S, require_authentic, require_few_values
from bftkit.client.client import Client
from bftkit.client.following.transactions import ExecutedTransaction
from bftkit.client.internals import ClientInternals
from bftkit.client.receipt import Receipt
from bftkit.client.replies import value_of
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.errors import BftkitError, ClientError, CommandFailed, NotReady, Rejected
from bftkit.host.clock import SystemClock
from bftkit.protocol.error_codes import ErrorCode
from bftkit.protocol.wire.signed_transaction import SignedTransaction
from bftkit.web.clients import TokenClients
from bftkit.web.documents import ActiveVersion, BlockDocuments, JsonCalls, result_json
from bftkit.web.guard import ADMISSION, Admission, require
from bftkit.web.problems import HttpProblem, ProblemCode, block_problem, problem_of
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Right

T = TypeVar("T")

HASH_PATTERN = "^[0-9a-f]{64}$"
KEY_PATTERN = "^[!-~]{1,255}$"
"""Pattern that an `Idempotency-Key` header must match."""


def json_response(document: Any) -> Response:
    """Return an uncacheable JSON response."""
    return Response(msgspec.json.encode(document), headers={"Cache-Control": "no-store"}, media_type="application/json")


def named_call(calls: Mapping[str, JsonCalls], request: HTTPConnection, *, is_query: bool) -> JsonCalls:
    """Return the command or query named in the request path.

    Raises:
        HttpProblem: The command or query does not exist.
    """
    name = request.path_params["name"]
    if name not in calls or calls[name].procedure.is_query != is_query:
        known = ", ".join(other for other, each in calls.items() if each.procedure.is_query == is_query)
        kind = "query" if is_query else "command"
        raise HttpProblem(ProblemCode.NOT_FOUND, f"unknown {kind} {name!r}; available: {known or 'none'}")
    return calls[name]


def check_call_size(call: bytes, client: Client) -> None:
    """Raise HttpProblem if an encoded call exceeds the cluster's command size limit."""
    if len(call) > (most := client.limits.max_command_bytes):
        raise HttpProblem(ProblemCode.TOO_LARGE, f"call too large: {len(call):,} bytes; max_command_bytes is {most:,}")


class CallRoutes:
    """Handlers for commands, queries, single blocks and row proofs."""

    def __init__(
        self,
        client: Client,
        active: ActiveVersion,
        documents: BlockDocuments,
        settings: GatewaySettings,
    ) -> None:
        self.clients: TokenClients = TokenClients(client, settings)
        self._client = client
        self._active = active
        self._documents = documents
        self._settings = settings
        self._newest = 0
        """The highest known block height."""

    async def command(self, request: Request) -> Response:
        """Execute a command signed with the key of the request's token."""
        admission = require(request, Right.WRITE)
        if (token := admission.token) is None:
            raise HttpProblem(ProblemCode.UNAUTHORIZED, "missing token: commands require `Authorization: Bearer TOKEN`")
        calls, keys = (
            named_call(await self._active.calls(), request, is_query=False),
            request.headers.getlist("idempotency-key"),
        )
        if len(keys) > 1 or not all(re.fullmatch(KEY_PATTERN, key) for key in keys):
            raise HttpProblem(
                ProblemCode.MALFORMED, "Idempotency-Key must be a single value of 1 to 255 visible ASCII characters"
            )
        call = calls.from_body(await self._body(request))
        await ClientInternals(self._client).schema_check.require(calls.procedure, call, self._settings.timeout_s)
        if keys:
            call = msgspec.msgpack.encode(KeyedCall(keys[0].encode(), milliseconds_of(SystemClock().wall_time()), call))
        check_call_size(call, self._client)
        with self._traced(request):
            receipt = await self.clients.submit(admission.user, token, call)
        await admission.user.await_time()
        return _command_response(
            await self._active.answering(calls.procedure), decode_outcome(receipt.result, receipt.height)
        )

    async def relay(self, request: Request) -> Response:
        """Relay the signed transaction in the request body.

        The gateway refuses invalid transactions itself only to spare the members, which verify them again.
        """
        admission = require(request, Right.RELAY)
        data = await self._raw_body(request)
        check_call_size(data, self._client)
        try:
            transaction = SignedTransaction.decode(data)
            require_authentic(transaction, self._client.cluster_id)
            require_few_values(transaction)
        except Rejected as error:
            raise HttpProblem(ProblemCode.MALFORMED, error.reason, error=error.code) from None
        lifetime_ms = transaction.expires_ms - milliseconds_of(SystemClock().wall_time())
        if lifetime_ms > 1_000 * self._client.limits.replay_s + SKEW_MS:
            code = ErrorCode.NOT_VALID_YET
            raise HttpProblem(ProblemCode.MALFORMED, code.template, error=code).not_final()
        try:
            procedure = await self._open_command(transaction)
        except (HttpProblem, Rejected) as refusal:
            # The transaction may have run before an upgrade, or may run after one.
            earlier = await _while_connected(request, lambda: self._earlier_outcome(admission, data))
            if earlier is None:
                raise problem_of(refusal).not_final() from None
            await admission.user.await_time()
            return _command_response(None, earlier)
        with self._traced(request):
            outcome = await _while_connected(request, lambda: self._check_and_submit(admission, transaction, data))
        if outcome.state in (ClaimState.REUSED, ClaimState.LATE):
            raise outcome.error()
        await admission.user.await_time()
        return _command_response(await self._active.answering(procedure), outcome, hash=transaction.hash.hex())

    async def _open_command(self, transaction: SignedTransaction) -> Procedure:
        """Return a transaction's command in the active version.

        Raises:
            HttpProblem, Rejected: The command is not open, or does not match the arguments or the cluster's schema.
        """
        calls = (await self._active.calls()).get(transaction.method)
        if calls is None or not calls.procedure.is_open:
            raise HttpProblem(ProblemCode.NOT_FOUND, f"no such open command: {transaction.method!r}")
        call = calls.from_body(transaction.arguments.encode())
        await ClientInternals(self._client).schema_check.require(calls.procedure, call, self._settings.timeout_s)
        return calls.procedure

    async def _earlier_outcome(self, admission: Admission, data: bytes) -> ClaimOutcome | None:
        """Return the outcome of an encoded transaction if it has a replay record, without submitting it."""
        timeout_s, answer = self._settings.timeout_s, b""
        with suppress(Rejected, CommandFailed):
            async with admission.user.reading(timeout_s):
                answer = await _shielded(self._client.query(data, timeout=timeout_s))
        outcome = decode_outcome(answer)
        return outcome if outcome.state is ClaimState.REPEATED else None

    async def _check_and_submit(
        self, admission: Admission, transaction: SignedTransaction, data: bytes
    ) -> ClaimOutcome:
        """Relay a transaction within its sender's limits.

        Cancellation takes effect only while the transaction waits at the gateway, because the members would continue.
        """
        timeout_s = self._settings.timeout_s

        async def check(request: bytes, *, timeout: float, stale_ok: bool) -> bytes:
            await anyio.lowlevel.checkpoint_if_cancelled()
            async with admission.user.reading(timeout):
                return await _shielded(self._client.query(request, timeout=timeout_s, stale_ok=stale_ok))

        async def submit(left_s: float) -> Receipt:
            await anyio.lowlevel.checkpoint_if_cancelled()
            if left_s <= 0:  # an earlier transaction of the signer may still be waiting
                raise NotReady(f"timed out after {timeout_s:g} s checking the transaction")
            return await _shielded(self.clients.submit(admission.user, admission.token, data))

        return await ClientInternals(self._client).relay.send(transaction, submit, timeout_s, check)

    async def transaction(self, request: Request) -> Response:
        """Return the executed transaction whose hash is in the request path."""
        admission = require(request, Right.RELAY)
        text, timeout = request.path_params["hash"], self._settings.timeout_s
        if not re.fullmatch(HASH_PATTERN, text):
            raise HttpProblem(ProblemCode.MALFORMED, "the hash must be 64 lowercase hexadecimal digits")

        async def find() -> ExecutedTransaction | None:
            async with admission.user.reading(timeout):
                return await _shielded(self._client.find_transaction(bytes.fromhex(text), timeout=timeout))

        if (found := await _while_connected(request, find)) is None:
            raise HttpProblem(
                ProblemCode.NOT_FOUND, "unknown transaction: it has not been executed, or its block is no longer kept"
            )
        signed = found.transaction
        schema = await ClientInternals(self._client).schema_check.schema(timeout)
        command = self._documents.command(schema, signed.signer, signed.encode(), found.result, found.status)
        return json_response({"height": found.height, "time": found.time, "command": command})

    async def cluster_id(self, request: Request) -> Response:
        """Return the ID that signed transactions must name."""
        require(request, Right.RELAY)
        return json_response({"id": self._client.cluster_id.hex()})

    async def query(self, request: Request) -> Response:
        """Run a linearizable query."""
        admission = require(request, Right.READ, () if request.method == "POST" else None)
        calls = named_call(await self._active.calls(), request, is_query=True)
        if request.method == "POST":
            call = calls.from_body(await self._body(request))
        else:
            call = calls.from_parameters(request.query_params.multi_items())
        check_call_size(call, self._client)
        with self._traced(request):
            await ClientInternals(self._client).schema_check.require(calls.procedure, call, self._settings.timeout_s)
            async with admission.user.reading(self._settings.timeout_s):
                found = await self._client.read(call, timeout=self._settings.timeout_s)
        return json_response(
            {"result": result_json(await self._active.answering(calls.procedure), found.answer), "height": found.height}
        )

    async def block(self, request: Request) -> Response:
        """Return the block at the height given in the request path."""
        admission = require(request, Right.BLOCKS)
        text, timeout = request.path_params["height"], self._settings.timeout_s
        if not re.fullmatch("[1-9][0-9]{0,18}", text) or int(text) >= LARGEST_NUMBER:
            raise HttpProblem(ProblemCode.MALFORMED, f"the height must be from 1 to 2**53 - 1, not {text!r}")
        height = int(text)
        ClientInternals(self._client).feed().refuse_later_generation(height - 1)
        if height > self._newest:
            async with admission.user.reading(timeout):
                self._newest = max(await self._client.newest_height(timeout=timeout), self._newest)
        if height > self._newest:
            raise HttpProblem(
                ProblemCode.NOT_FOUND,
                f"block {height} does not exist yet; the newest block is at height {self._newest}",
            )
        try:
            async with admission.user.reading(timeout):
                block = await self._client.block_at(height, timeout=timeout)
                schema = await ClientInternals(self._client).schema_check.schema(timeout)
            return json_response(self._documents.block(block, schema))
        except ClientError as error:
            raise block_problem(error) from None

    async def proof(self, request: Request) -> Response:
        """Return a row with a proof of its inclusion or absence, for `bftkit verify`."""
        admission = require(request, Right.BLOCKS)
        name, text = request.path_params["table"], request.path_params["key"]
        interface = await self._active.interface()
        tables = {each.name: each for each in interface.fields.values() if each.keys}
        if (field := tables.get(name)) is None:
            known = ", ".join(tables) or "none"
            raise HttpProblem(ProblemCode.NOT_FOUND, f"unknown table {name!r}; available: {known}")
        kind = get_args(field.annotation)[0]
        try:
            key = key_from_words(kind, _segments(request, text) if get_origin(kind) is tuple else [text])
            row = field.row_of(key)
        except (Rejected, OverflowError, TypeError, ValueError, RecursionError) as error:
            raise HttpProblem(ProblemCode.MALFORMED, str(error)) from None
        try:
            async with admission.user.reading(self._settings.timeout_s):
                evidence = await ClientInternals(self._client).prove_row(row, self._settings.timeout_s)
        except ClientError as error:
            raise block_problem(error) from None
        data, height = evidence.value(), evidence.checkpoint.checkpoint.height
        if problem := evidence.schema_problem(field):
            raise Rejected(problem)
        with localcontext(interface.program.decimal_context):
            value = None if data is None else value_as_json(field.values.decode_newer(data), field.values.layout)
        return json_response({"exists": data is not None, "row": value, "height": height, "proof": evidence})

    async def close(self) -> None:
        """Close all per-token clients."""
        await self.clients.close()

    def _traced(self, request: Request) -> AbstractContextManager[None]:
        """Return a context manager that propagates the request's trace context, if tracing is enabled."""
        return ClientInternals(self._client).continue_trace(request.headers)

    async def _raw_body(self, request: Request) -> bytes:
        """Read a request body, enforcing the size limit and the timeout."""
        body, most, timeout_s = bytearray(), self._settings.max_body_bytes, self._settings.timeout_s
        try:
            with anyio.fail_after(timeout_s):
                async for chunk in request.stream():
                    body += chunk
                    if len(body) > most:
                        raise HttpProblem(ProblemCode.TOO_LARGE, f"the request body exceeds {most:,} bytes")
        except (TimeoutError, ClientDisconnect):
            raise HttpProblem(
                ProblemCode.TOO_SLOW, f"timed out after {timeout_s:g} s waiting for the request body"
            ) from None
        admission: Admission = request.scope[ADMISSION]
        await admission.user.await_time()
        admission.check_token()
        return bytes(body)

    async def _body(self, request: Request) -> bytes:
        """Read a JSON request body."""
        body = await self._raw_body(request)
        if body and request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
            raise HttpProblem(
                ProblemCode.NOT_JSON,
                "unsupported content type; send the arguments with `Content-Type: application/json`",
            )
        return body


async def _shielded(call: Awaitable[T]) -> T:
    """Await a call to the members even if the request is cancelled, so that the call counts until it ends."""
    with anyio.CancelScope(shield=True):
        result = await call
    return result  # noqa: RET504 (mypy assumes that the scope may suppress an exception)


async def _while_connected(request: Request, work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `work`, but cancel it if the peer disconnects.

    A proxy stops counting a stranger's request when the stranger disconnects, so the request must not wait here.

    Raises:
        HttpProblem: The peer has disconnected.
    """

    async def await_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        tasks.cancel_scope.cancel()

    failure: Exception = HttpProblem(ProblemCode.TOO_SLOW, "the peer disconnected")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(await_disconnect)
        try:
            return await work()
        except (HttpProblem, BftkitError) as error:  # the task group would wrap it
            failure = error
        finally:
            tasks.cancel_scope.cancel()
    raise failure


def _segments(request: Request, tail: str) -> list[str]:
    """Split the decoded path suffix `tail` into segments, using the raw path to preserve slashes sent as %2F."""
    segments = [unquote(each) for each in (request.scope.get("raw_path") or b"").decode("latin-1").split("/")]
    lengths = accumulate(len(each) + 1 for each in reversed(segments[1:]))
    return next((segments[-count:] for count, length in enumerate(lengths, 1) if length > len(tail)), tail.split("/"))


def _command_response(procedure: Procedure | None, outcome: ClaimOutcome, **members: str) -> Response:
    """Return the response to a command. `procedure` is None if the active version cannot describe its result."""
    match outcome.state:
        case ClaimState.REUSED:
            raise HttpProblem(
                ProblemCode.KEY_REUSED,
                "Idempotency-Key was already used for a different call; if this is a retry, the first attempt has run",
            )
        case ClaimState.NO_ROOM:
            raise HttpProblem(ProblemCode.TOO_MANY, outcome.error().reason, retry_after=NO_ROOM_S)
        case ClaimState.LATE | ClaimState.EARLY:
            detail = (
                f"call not executed: its block's time differs from the gateway's by more than {SKEW_MS // 1000} s; "
                "check the gateway's clock and the cluster's agreed time"
            )
            raise HttpProblem(ProblemCode.UNAVAILABLE, detail, retry_after=1)
    if outcome.result is None:
        raise HttpProblem(
            ProblemCode.RESULT_NOT_KEPT,
            "result unavailable: the command was already executed, but its result was too large to store",
            height=outcome.height,
        )
    try:
        value = value_of(outcome.result)
        if procedure is None:
            detail = "result unavailable: the transaction was executed, but the active version does not accept its call"
            raise HttpProblem(ProblemCode.RESULT_NOT_KEPT, detail, height=outcome.height)
        response = json_response({"result": result_json(procedure, value), "height": outcome.height} | members)
    except ClientError as error:
        response = problem_of(error).response()
    if outcome.state is ClaimState.REPEATED:
        response.headers["Idempotent-Replayed"] = "true"
    return response
