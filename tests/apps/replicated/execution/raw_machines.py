"""Machines whose commands and results are plain bytes, for tests of everything below typed calls."""

from typing import Any

from msgspec.msgpack import decode

from bftkit.apps.replicated import Replicated, command, encode_call, query
from bftkit.apps.replicated.model.machine import TypedMachine


class _Raw(TypedMachine):
    application: Any

    def apply(self, command: bytes) -> bytes:
        return decode(super().apply(encode_call(type(self.application).apply, command)))

    def query(self, request: bytes) -> bytes:
        if not hasattr(self.application, "answer"):
            return super().query(request)
        return decode(super().query(encode_call(type(self.application).answer, request)))


def raw(application: Replicated) -> Any:
    """Return a machine that passes each command's bytes to `apply`, and each query's to `answer`.

    Tests below the encoding of calls use it to control the exact bytes of commands and results.
    """
    return _Raw(application)


class RawSum(Replicated):
    """Adds the decimal number in each command. Every result and every answer is the total."""

    total: int = 0

    @classmethod
    def machine(cls) -> Any:
        """Return a new instance, wrapped by `raw`."""
        return raw(cls())

    @command
    def apply(self, data: bytes) -> bytes:
        self.total += int(data)
        return b"%d" % self.total

    @query
    def answer(self, request: bytes) -> bytes:
        return b"%d" % self.total
