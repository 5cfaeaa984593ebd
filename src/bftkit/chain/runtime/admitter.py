"""Call a mempool's `admit` or `admit_many`, turn its exceptions into refusals, and measure its cost for each peer."""

import inspect
from collections import deque
from collections.abc import Callable
from time import thread_time
from typing import Any

from anyio import get_cancelled_exc_class

from bftkit.chain.protocol.mempool.check import describe
from bftkit.chain.protocol.mempool.pool import Admission
from bftkit.errors import ApplicationError, TransactionRejected

type Verdict = Admission | str | ApplicationError
"""An admission, the reason for a refusal, or a fault of the application, which is logged and refuses too."""

_DEFAULT = Admission()


class Admitter:
    """Performs the call `Admit` with whichever function the user has given.

    Args:
        admit: The argument of `Mempool`, or None.
        admit_many: Likewise.
        payers: Returns the peer that pays for each transaction of the running call, or None for a submitted one.
        costs: Receives each paying peer with its CPU time in seconds.
    """

    def __init__(
        self, admit: Any, admit_many: Any, payers: Callable[[], list[bytes | None]], costs: deque[tuple[bytes, float]]
    ) -> None:
        self._admit = admit
        self._admit_many = admit_many
        self._payers = payers
        self._costs = costs

    def function(self) -> Callable[[list[Any]], Any]:
        """Return the function for a list of values. It is a coroutine function unless the user's is a plain one."""
        if self._admit_many is not None:
            return self._admit_together
        if self._admit is None or inspect.iscoroutinefunction(self._admit):
            return self._await_each
        return self._call_each

    def _call_each(self, values: list[Any]) -> list[Verdict]:
        verdicts: list[Verdict] = []
        for value, payer in zip(values, self._payers(), strict=True):
            began = thread_time() if payer else 0.0  # reading it is a system call
            try:
                verdicts.append(_checked(self._admit(value)))
            except Exception as error:
                verdicts.append(_refusal(error))
            if payer:
                self._charge([payer], began)
        return verdicts

    async def _await_each(self, values: list[Any]) -> list[Verdict]:
        verdicts: list[Verdict] = []
        for value, payer in zip(values, self._payers(), strict=True):
            began = thread_time() if payer else 0.0
            try:
                verdicts.append(_DEFAULT if self._admit is None else _checked(await self._admit(value)))
            except get_cancelled_exc_class():  # the call ends here, and the others are not to blame
                return [*verdicts, "admit has not returned in time"]
            except Exception as error:
                verdicts.append(_refusal(error))
            finally:
                if payer:
                    self._charge([payer], began)
        return verdicts

    async def _admit_together(self, values: list[Any]) -> list[Verdict]:
        payers = self._payers()
        began = thread_time()
        try:
            return await self._bisect(values)
        finally:
            self._charge(payers, began)

    async def _bisect(self, values: list[Any]) -> list[Verdict]:
        """Call `admit_many`, and after an exception again for each half, so that only its cause is refused."""
        try:
            results = await self._admit_many(values)
            if len(results) != len(values):
                raise TypeError(f"admit_many has returned {len(results)} results for {len(values)} transactions")
            return [_refusal(each) if isinstance(each, Exception) else _checked(each) for each in results]
        except Exception as error:
            if len(values) == 1:
                return [_refusal(error)]
        middle = len(values) // 2
        return await self._bisect(values[:middle]) + await self._bisect(values[middle:])

    def _charge(self, payers: list[bytes | None], began: float) -> None:
        """Divide this thread's CPU time since `began` equally between some transactions."""
        if any(payers):
            seconds = (thread_time() - began) / len(payers)
            self._costs.extend([(payer, seconds) for payer in payers if payer])


def _refusal(error: Exception) -> str | ApplicationError:
    reason = describe(error)
    return reason if isinstance(error, TransactionRejected) else ApplicationError(f"admit raised {reason}")


def _checked(admission: object) -> Admission:
    if admission is not None and not isinstance(admission, Admission):
        raise TypeError(f"it must return an Admission or None, not {admission!r:.200}")
    return admission or _DEFAULT
