"""A watchdog thread that reports a blocked event loop and answers on the client port until the loop recovers.

A node process runs fast commands and short syncs on its event loop. If one of them hangs, the loop can neither log nor
respond. The watchdog never touches the replica's state; it only reports why the node is unresponsive.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
import msgspec

from bftkit.app.execution.requests import Reason, RefusalCode, decode_request
from bftkit.client.admin_messages import AVAILABILITY, AdminRequest, AdminResponse
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import WireError
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.listener import Listener
from bftkit.node.frontend.client_listener import reply_frame
from bftkit.node.health.slow_code import SLOW_COMMAND, SlowCodeMonitor, slow_notice
from bftkit.node.health.stalls import StallSampler
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.requests import CLOSED_RETRY_MS, request_id

CHECK_S = 0.25
"""Interval between checks that the event loop is making progress."""

MAX_CONNECTIONS = 128
"""Maximum number of concurrent watchdog connections, so that the node does not run out of file descriptors."""

_decode_question = msgspec.msgpack.Decoder(AdminRequest).decode


class Watchdog:
    """Detects a blocked event loop from a separate thread.

    Create the watchdog in the thread that runs the event loop.
    """

    def __init__(
        self, stalls: StallSampler, slow_code: SlowCodeMonitor, listener: Listener | None, log: Callable[[str], None]
    ) -> None:
        """Initialize the watchdog for the client port's `listener`.

        `log` is called in a thread for each stall.
        """
        self._stalls = stalls
        self._slow_code = slow_code
        self._listener = listener
        self._log = log
        self._loop_thread = threading.get_ident()
        self._ended = threading.Event()
        self._connections = 0
        self.beats = 0
        """A heartbeat counter, which the event loop increments at least once every `CHECK_S`."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Run the watchdog thread for the duration of the context."""
        threading.Thread(target=self._watch, name="bftkit watchdog", daemon=True).start()
        try:
            yield
        finally:
            self._ended.set()

    def _watch(self) -> None:
        beats = self.beats
        while not self._ended.wait(CHECK_S):
            if beats == self.beats:
                self._slow_code.on_loop_blocked(self._loop_thread)
                if self._sample():
                    anyio.run(self._serve_during_stall, beats)
            beats = self.beats

    def _sample(self) -> str:
        return self._stalls.sample(time.monotonic_ns() // 1_000_000, is_loop_blocked=True)

    def _place(self) -> str:
        """Name the function that the event loop's thread is running, which may belong to the application."""
        frame = sys._current_frames().get(self._loop_thread)
        return "" if frame is None else f", now in {frame.f_code.co_name} ({Path(frame.f_code.co_filename).name})"

    async def _serve_during_stall(self, beats: int) -> None:
        async with anyio.create_task_group() as tasks:
            # Log from another thread, because the log output may go to the stalled disk.
            tasks.start_soon(anyio.to_thread.run_sync, self._log, self._stalls.reason + self._place())
            if self._listener is not None:
                tasks.start_soon(self._listener.run_on_duplicates, self._serve)
            await anyio.sleep(CHECK_S)
            while beats == self.beats and not self._ended.is_set() and self._sample():
                await anyio.sleep(CHECK_S)
            # This closes the connections. The clients dial again, and reach the node itself.
            tasks.cancel_scope.cancel()

    async def _serve(self, connection: FramedConnection) -> None:
        if self._connections >= MAX_CONNECTIONS:
            connection.close(self._stalls.reason, tell=True)
        self._connections += 1
        try:
            connection.send([reply_frame(FrameType.ADMIN_REPLY, self._refusal(AVAILABILITY))])
            if self._stalls.stalled_command is not None:
                connection.send([reply_frame(FrameType.ADMIN_REPLY, slow_notice(SLOW_COMMAND))])
            await connection.run(partial(self._refuse, connection))
        finally:
            self._connections -= 1

    def _refuse(self, connection: FramedConnection, frames: list[Frame]) -> None:
        try:
            connection.send([self._answer(frame) for frame in frames])
        except DECODE_ERRORS as error:
            raise WireError(str(error)) from error

    def _answer(self, frame: Frame) -> bytes:
        if frame.type is FrameType.ADMIN:
            return reply_frame(FrameType.ADMIN_REPLY, self._refusal(_decode_question(frame.payload).id))
        request = request_id(decode_request(frame.payload))
        return reply_frame(FrameType.REPLY, request.busy(self._reason(), CLOSED_RETRY_MS))

    def _refusal(self, number: int) -> AdminResponse:
        return AdminResponse(number, msgspec.json.encode(self._stalls.stalled_command), refusal=self._reason())

    def _reason(self) -> Reason:
        return Reason(RefusalCode.STALLED, self._stalls.reason)
