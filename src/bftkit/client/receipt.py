"""Receipts for executed commands, and the quorum certificates that nodes attach to them."""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import msgspec

from bftkit.app.execution.requests import SessionId
from bftkit.core.certificate import QuorumCertificate
from bftkit.errors import NotReady, OutcomeUnknown

if TYPE_CHECKING:
    from bftkit.replication.replica.outputs import Execute

SHOWN_BYTES = 40
"""Maximum number of result bytes shown by `str(receipt)`."""

CommandId = tuple[SessionId, int]
"""A command's session id and its sequence number within that session."""


@contextmanager
def unknown_if_closed(command_id: CommandId) -> Iterator[None]:
    """Report a closed client or node as `OutcomeUnknown`, because `NotReady` would say that the command never ran."""
    try:
        yield
    except NotReady as error:
        if not error.is_final:
            raise
        raise OutcomeUnknown(command_id, str(error), is_final=True, activity=error.activity) from None


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """The result of an executed command."""

    height: int
    """Height of the batch in which the command was executed."""
    result: bytes
    """The bytes that the state machine returned."""
    certificate: Any
    """The quorum certificate for the command's height, if the receipt comes from a node.

    This is None for a remote client, which counts matching replies instead.
    """
    command_id: CommandId
    """The permanent id of the command."""

    def __str__(self) -> str:
        shown = repr(self.result[:SHOWN_BYTES]) + ("..." if len(self.result) > SHOWN_BYTES else "")
        return f"{shown} at height {self.height}"


PROOFS_KEPT = 4096
"""Number of heights whose certificate is kept for receipts."""


class HeightProofs:
    """The certificates of the latest heights that a node has executed."""

    def __init__(self) -> None:
        self._kept: OrderedDict[int, QuorumCertificate] = OrderedDict()

    def note(self, job: "Execute") -> None:
        """Store the certificate for an executed log position, if the engine provides certificates."""
        if job.certificate is not None:
            # One position may hold several batches, each with a height of its own, under one certificate.
            self._kept.update(dict.fromkeys(range(job.first_height, job.first_height + len(job.refs)), job.certificate))
            while len(self._kept) > PROOFS_KEPT:
                self._kept.popitem(last=False)

    def proven(self, receipt: Receipt) -> Receipt:
        """Attach the certificate for the receipt's height, if it is still cached."""
        return msgspec.structs.replace(receipt, certificate=self._kept.get(receipt.height))
