"""Run the load generator as a child process and read its events."""

import json
import os
import queue
import signal
import subprocess
import sys
import threading
from functools import partial
from typing import IO, Any

import msgspec

from bftkit.admin.processes.forked_process import ForkedProcess
from bftkit.bench.load import generator as load
from bftkit.bench.load.environment import OtherLoad
from bftkit.bench.load.generator import LoadConfig
from bftkit.errors import NotReady
from bftkit.host.platform import can_fork, require_posix

END_TIMEOUT_S = 5.0


class LoadProcess:
    """A load generator running in a child process.

    Use this class as a context manager to ensure that the process is terminated.
    """

    def __init__(self, config: LoadConfig) -> None:
        require_posix("the load generator")
        encoded = msgspec.json.encode(msgspec.structs.replace(config, parent=os.getpid())).decode()
        reading, writing = os.pipe()
        if can_fork():
            run = partial(load.main, [encoded])
            self._process: ForkedProcess | subprocess.Popen[bytes] = ForkedProcess(run, stdout=writing, stderr=2)
        else:
            command = [sys.executable, "-P", "-m", "bftkit.bench.load.generator", encoded]
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writing, start_new_session=True)
        # Only the child may hold this end, or `_read` would never see the end of the stream.
        os.close(writing)
        self._lines: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        self.events: dict[str, dict[str, Any]] = {}
        """The most recent event of each type, by name."""
        self._reader = threading.Thread(target=self._read, args=(os.fdopen(reading, "rb"),), daemon=True)
        self._reader.start()

    def _read(self, lines: IO[bytes]) -> None:
        # Other load is measured here, because this process is the parent of both the generator and the nodes.
        others = None
        with lines:
            for event in map(json.loads, lines):
                if event["event"] == "measuring":
                    others = OtherLoad()
                elif event["event"] == "measured" and others is not None:
                    event["other_cpu_share"] = others.share()
                self._lines.put(event)
        self._lines.put(None)

    def __enter__(self) -> "LoadProcess":
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait(END_TIMEOUT_S)
        self._reader.join(END_TIMEOUT_S)

    def enough(self) -> None:
        """Ask the load generator to stop.

        Call this only after the `measured` event, and only if `hold_s` is set.
        """
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGUSR1)

    def next_event(self, timeout: float) -> dict[str, Any] | None:
        """Return the next event, or None after `timeout` seconds.

        Raises:
            NotReady: The load generator failed or exited.
        """
        try:
            event = self._lines.get(timeout=max(0.0, timeout))
        except queue.Empty:
            return None
        if event is None:
            raise NotReady("the load generator ended unexpectedly; check standard error for the cause")
        if event["event"] == "failed":
            raise NotReady(f"the load generator failed: {event['reason']}")
        self.events[event["event"]] = event
        return event
