"""Interrupt a typed application's query from another thread.

An exception in arbitrary code could leak a lock of `logging`, or leave a transaction half closed. It is therefore
raised only in the application's own code. Library code checks a flag at each row access.

Python 3.11 needs an asynchronous exception. In later versions, such an exception can bypass `with` and `finally`, so
the query's own thread raises it from a `sys.monitoring` callback.

A byte-level state machine is never interrupted, because nothing ensures that its queries leave its state untouched.
"""

import ctypes
import gc
import sys
from collections.abc import Callable
from functools import partial
from itertools import repeat
from operator import is_
from threading import Lock, get_ident
from types import CodeType, FrameType
from typing import Any

from bftkit.app.execution.state_machine import StateMachine
from bftkit.app.typed.machine import typed_machine_in
from bftkit.node.health.safe_points import OwnCode, safe_offsets
from bftkit.protocol.state.rows import QueryInterrupted, RunningQuery

_MONITORING: Any = getattr(sys, "monitoring", None)
_TOOL_IDS = 4, 3, 5, 2, 1, 0
"""The identifiers of `sys.monitoring`, beginning with those that have no conventional use."""

_lock = Lock()
"""Serializes the changes that the nodes of a process make to the interpreter's settings."""
_callbacks: dict[int, Callable[[CodeType, int], object]] = {}
"""The monitoring callback of each thread whose query is being interrupted."""


class _Instrumentation:
    """Passes the instructions of selected functions to the current thread's entry in `_callbacks`."""

    # Another group's command may be running the same function. A Python frame for the dispatch would make that command
    # overflow the stack earlier than on other members, so the dispatch consists of built-in functions only.
    __call__ = property(partial(next, map(_callbacks.get, iter(get_ident, None), repeat(is_))))

    def __init__(self) -> None:
        self._tool: int | None = None
        self._codes: dict[int, CodeType] = {}

    def add(self, code: CodeType) -> None:
        """Instrument a function, unless other tools use all identifiers. The caller must hold `_lock`."""
        if self._tool is None:
            self._tool = next((each for each in _TOOL_IDS if _MONITORING.get_tool(each) is None), None)
            if self._tool is None:
                return
            _MONITORING.use_tool_id(self._tool, "bftkit")
            _MONITORING.register_callback(self._tool, _MONITORING.events.INSTRUCTION, self)
        self._codes[id(code)] = code
        _MONITORING.set_local_events(self._tool, code, _MONITORING.events.INSTRUCTION)

    def leave(self) -> None:
        """Remove the current thread's callback, and all instrumentation if it was the last."""
        with _lock:
            _callbacks.pop(get_ident(), None)
            while self._codes and not _callbacks:
                _MONITORING.set_local_events(self._tool, self._codes.popitem()[1], 0)


_instrumentation = _Instrumentation()


class Interrupter:
    """Ends the queries and checks of one application."""

    def __init__(self, application: StateMachine) -> None:
        self._typed = typed_machine_in(application)
        parts = () if self._typed is None else self._typed.interface.parts
        self._own = OwnCode(owner.__module__ for part in parts for owner in part.owner.__mro__)
        self._raised_in: RunningQuery | None = None

    def interrupt(self, query: RunningQuery) -> None:
        """Try to end a query without waiting for it.

        Repeat the call until the query has ended, because it may be in foreign code, or may catch the exception.
        """
        if self._typed is None:
            return
        # Entering `leave` also raises any pending asynchronous exception, which must not reach a command.
        query.after_interruption = _instrumentation.leave
        query.is_interrupted, self._typed.rows.interrupted = True, query
        with _lock:
            if (thread := query.thread) is None:
                return
            collects = gc.isenabled()
            gc.disable()  # a finalizer could release the GIL
            try:
                if _MONITORING is not None:
                    _callbacks[thread] = self._on_instruction
                    for frame in self._own.interruptible(sys._current_frames().get(thread)):
                        _instrumentation.add(frame.f_code)
                elif not hasattr(sys.gettrace(), "__code__"):  # so could a debugger
                    self._raise_in_own_code(query, thread)
            finally:
                if collects:
                    gc.enable()

    def _on_instruction(self, code: CodeType, offset: int) -> None:
        if (
            offset in safe_offsets(code)
            and not _is_cleanup(sys.exception())
            and self._own.interruptible(sys._getframe(1))
        ):
            raise QueryInterrupted

    def _raise_in_own_code(self, query: RunningQuery, thread: int) -> None:
        frame = sys._current_frames().get(thread)
        if self._own.interruptible(frame)[:1] != [frame]:
            return
        if _is_cleanup(vars(sys)["_current_exceptions"]().get(thread, (None, None))[1]):
            return
        raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
        kind = self._persistent_exception(query) if self._raised_in is query else QueryInterrupted
        target, exception = ctypes.c_ulong(thread), ctypes.py_object(kind)
        # CPython switches threads only after a call instruction, on entry to a function, and at a backward jump.
        # Iteration fetches the frames without any of these, so the condition still holds when the exception is set.
        for frames in iter(sys._current_frames, None):
            if query.thread == thread and frames[thread] is frame:
                raise_in(target, exception)
                self._raised_in = query
            break

    def _persistent_exception(self, query: RunningQuery) -> type[QueryInterrupted]:
        """Return an exception class that is raised again in the loop around the handler that catches it."""
        own = self._own

        def trace(frame: FrameType, event: str, _: object) -> Any:
            if query.thread is None:
                sys.settrace(None)
            elif event == "opcode":
                self._on_instruction(frame.f_code, frame.f_lasti)

        class QueryInterruptedAgain(QueryInterrupted):
            def __init__(self) -> None:  # runs in the query's thread
                for frame in own.interruptible(sys._getframe()):
                    frame.f_trace, frame.f_trace_opcodes = trace, True
                sys.settrace(trace)

        return QueryInterruptedAgain


def _is_cleanup(handled: BaseException | None) -> bool:
    """Return whether a thread that is handling this exception is cleaning up after an interruption."""
    return isinstance(handled, QueryInterrupted)
