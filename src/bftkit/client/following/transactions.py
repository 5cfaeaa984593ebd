"""The outcome of a signed transaction, and the rule by which a client accepts it (decision 0119).

A transaction is accepted from f + 1 identical answers, so f members cannot forge it. It counts as absent only if the
members that have not answered could not complete f + 1 answers, so f members cannot hide it from a client as long as
f + 1 correct members retain its block.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import TypeVar, cast

import msgspec

from bftkit.app.execution.blocks import UNIX_EPOCH, CommandStatus, status_of
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.typed.calls import value_in
from bftkit.app.typed.procedures import procedure_of
from bftkit.client.admin_messages import FOUND_TRANSACTIONS, AdminResponse
from bftkit.client.following.agreement import LAST_MEMBERS_S
from bftkit.client.replies import value_of
from bftkit.core.quorum import Quorum
from bftkit.errors import Rejected
from bftkit.protocol.wire.signed_transaction import SignedTransaction

R = TypeVar("R")


class ExecutedTransaction(msgspec.Struct, frozen=True):
    """A signed transaction that a block has executed, with its result."""

    transaction: SignedTransaction
    result: bytes | CommandFailure
    """The encoded return value, or the failure of the command."""
    height: int
    time: datetime
    """The agreed time of the block, in UTC."""

    @property
    def status(self) -> CommandStatus:
        """Whether the command was executed or failed. Both outcomes are final."""
        return status_of(self.result)

    def value(self, method: Callable[..., R]) -> R:
        """Decode the result, as `relay` does.

        Args:
            method: The command that the transaction calls.

        Returns:
            The command's return value.

        Raises:
            TypeError: The transaction calls another command.
            Rejected: The command rejected the call.
            CommandFailed: The command raised an exception other than `Rejected`.
        """
        procedure = procedure_of(method)
        if procedure.name != self.transaction.method:
            raise TypeError(f"wrong method: the transaction calls {self.transaction.method}, not {procedure.name}")
        return cast(R, value_in(procedure, value_of(self.result)))


def _most_reported(responses: Mapping[int, AdminResponse]) -> tuple[bytes, int]:
    reports = Counter(each.body for each in responses.values() if each.body and each.refusal is None)
    return reports.most_common(1)[0] if reports else (b"", 0)


def lookup_wait_s(responses: Mapping[int, AdminResponse], quorum: Quorum) -> float:
    """Return how long to wait for more responses to `FindTransaction`."""
    _, count = _most_reported(responses)
    if count >= quorum.weak or count + quorum.members - len(responses) < quorum.weak:
        return 0.0
    # If one answer suffices, a single crashed member would otherwise block every negative answer.
    return LAST_MEMBERS_S if quorum.weak == 1 and len(responses) >= quorum.quorum else math.inf


def agreed_transaction(responses: Mapping[int, AdminResponse], quorum: Quorum) -> ExecutedTransaction | None:
    """Return the transaction that f + 1 members report, if any.

    Raises:
        Rejected: A correct member refused the request.
    """
    body, count = _most_reported(responses)
    if count >= quorum.weak:
        found = FOUND_TRANSACTIONS.decode(body)
        transaction, time = SignedTransaction.decode(found.transaction), timedelta(milliseconds=found.time_ms)
        return ExecutedTransaction(transaction, found.result, found.height, UNIX_EPOCH + time)
    refusals = [each.refusal.text for each in responses.values() if each.refusal]
    if len(refusals) >= quorum.weak:
        raise Rejected(max(refusals, key=refusals.count))
    return None
