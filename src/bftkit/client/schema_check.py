"""Check each call against the cluster's schema before the client sends it (decision 0101)."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import anyio

from bftkit.app.execution.requests import decode_result
from bftkit.app.execution.reserved import SCHEMA_QUERY
from bftkit.app.typed.encoding import decoder_for
from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.schema import Schema, decode_schema, method_differences, undeployed_arguments
from bftkit.app.typed.shapes import wire_type
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import NotReady, Rejected


class SchemaCheck:
    """Caches a group's schema, fetching it before the first call, after an upgrade, and before rejecting a call."""

    def __init__(self, query: Callable[..., Awaitable[bytes]], version: Callable[[], int]) -> None:
        """Create a checker with an empty schema cache.

        Args:
            query: Runs a query, like `Client.query`.
            version: Returns the latest known application version.
        """
        self._query = query
        self.version = version
        self._lock = anyio.Lock()
        self._schema: Schema | None = None
        """The cached schema, or None before it has been read."""
        self._read_in: int | None = None
        """The application version that was known when the schema was read."""
        self._reads = 0
        self._last_read = 0
        """The number of the last successful schema read, as counted by `_reads`."""
        self._matching: set[Procedure] = set()
        """Methods that are known to be fully compatible with the cluster's schema."""

    async def require(self, procedure: Procedure, call: bytes, timeout: float, *, stale_ok: bool = False) -> None:
        """Check that the client and the cluster agree on the types of a call and its result.

        `call` is empty for a signed transaction, whose arguments the members convert with their own schema. Its
        command may be missing from the schema, because the members still answer from a replay record.

        Raises:
            Rejected: The schemas are incompatible; the message describes the difference.
            NotReady: The schema could not be fetched within `timeout` seconds.
        """
        if self._read_in == self.version() and (procedure in self._matching or not self._problem(procedure, call)):
            return
        begun = self._reads
        async with self._locked(timeout) as remaining:
            # Only a read that has begun after this call proves that there was no upgrade before it.
            if self._last_read <= begun and (self._read_in != self.version() or self._problem(procedure, call)):
                await self._read(remaining, stale_ok)
        if problem := self._problem(procedure, call):
            raise Rejected(problem)

    def offer(self, version: int, result: bytes) -> None:
        """Fill an empty cache with the encoded result of a schema query that began in application `version`."""
        if self._read_in is None:
            # After a failure, the first typed call reads the schema again and reports the error.
            with suppress(*DECODE_ERRORS):
                if isinstance(data := decode_result(result), bytes):
                    self._schema, self._read_in = decode_schema(data) if data else None, version

    async def schema(self, timeout: float) -> Schema:
        """Return the schema for the latest known application version.

        Raises:
            NotReady: The schema could not be fetched within `timeout` seconds.
        """
        if self._read_in != self.version():
            async with self._locked(timeout) as remaining:
                if self._read_in != self.version():
                    await self._read(remaining, False)
        if self._schema is None:
            raise NotReady("the cluster's state has no schema yet")
        return self._schema

    @asynccontextmanager
    async def _locked(self, timeout: float) -> AsyncIterator[float]:
        """Hold the lock and yield the remaining timeout in seconds."""
        with anyio.move_on_after(timeout) as waiting:
            await self._lock.acquire()
        if waiting.cancelled_caught:
            raise NotReady(f"timed out after {timeout:g} s waiting for the cluster's schema")
        try:
            yield max(0, round(waiting.deadline - anyio.current_time(), 2))
        finally:
            self._lock.release()

    async def _read(self, timeout: float, stale_ok: bool) -> None:
        self._reads, version = self._reads + 1, self.version()
        data = await self._query(SCHEMA_QUERY, timeout=timeout, stale_ok=stale_ok)
        try:
            self._schema = decode_schema(data) if data else None
        except DECODE_ERRORS as error:
            raise Rejected(f"malformed cluster schema: {error}") from None
        self._read_in, self._last_read, self._matching = version, self._reads, set()

    def _problem(self, procedure: Procedure, call: bytes) -> str:
        if self._schema is None:
            return ""
        name, own, theirs = procedure.name, procedure.schema, self._schema.methods.get(procedure.name)
        if theirs is None:
            missing = f"the cluster has no such {own.kind}: {name} is retired, or needs `bftkit cluster upgrade`"
            return missing if call else ""
        if not method_differences(name, own, theirs):
            self._matching.add(procedure)
            return ""
        if found := method_differences(name, theirs, own):
            return f"this client does not match the schema of the cluster: {'; '.join(found)}"
        try:
            if call:
                decoder_for(wire_type(theirs.arguments, True))(call)
        except DECODE_ERRORS:
            named = "; ".join(undeployed_arguments(name, theirs, own))
            return f"this call needs `bftkit cluster upgrade`, because the client is newer than the cluster: {named}"
        return ""
