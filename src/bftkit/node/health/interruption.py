"""Interrupt a typed application's query from another thread.

An asynchronous exception in arbitrary code could leak a lock of `logging`, or leave a transaction half closed. It is
therefore raised only while the application's own code is executing. Library code checks a flag at each row access.

A byte-level state machine is never interrupted, because nothing ensures that its queries leave its state untouched.
"""

import ctypes
import gc
import sys

from bftkit.app.execution.state_machine import StateMachine
from bftkit.app.typed.machine import typed_machine_in
from bftkit.protocol.state.rows import QueryInterrupted, RunningQuery


class Interrupter:
    """Ends the queries and checks of one application."""

    def __init__(self, application: StateMachine) -> None:
        self._typed = typed_machine_in(application)
        parts = () if self._typed is None else self._typed.interface.parts
        packages = {owner.__module__.partition(".")[0] for part in parts for owner in part.owner.__mro__}
        self._packages = packages - {"bftkit", *sys.stdlib_module_names}
        """The top-level packages and modules that define the application's classes."""

    def interrupt(self, query: RunningQuery) -> None:
        """Try to end a query without waiting for it.

        Repeat the call until the query has ended, because it may be in foreign code, or may catch the exception.
        """
        if self._typed is None:
            return
        query.is_interrupted, self._typed.rows.interrupted = True, query
        # Without a GIL, or under a debugger, the thread could move on between the check and the exception.
        if not getattr(sys, "_is_gil_enabled", lambda: True)() or hasattr(sys.gettrace(), "__code__"):
            return
        collects = gc.isenabled()
        gc.disable()  # a finalizer could release the GIL too
        try:
            self._raise_in_own_code(query)
        finally:
            if collects:
                gc.enable()

    def _raise_in_own_code(self, query: RunningQuery) -> None:
        thread = query.thread
        frame = None if thread is None else sys._current_frames().get(thread)
        if thread is None or frame is None or frame.f_globals.get("__name__", "").split(".")[0] not in self._packages:
            return
        raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
        target, exception = ctypes.c_ulong(thread), ctypes.py_object(QueryInterrupted)
        # CPython switches threads only after a call instruction, on entry to a function, and at a backward jump.
        # Iteration fetches the frames without any of these, so the condition still holds when the exception is set.
        for frames in iter(sys._current_frames, None):
            if query.thread == thread and frames[thread] is frame:
                raise_in(target, exception)
            break
