"""Batches with invalid requests: a member offers none that it has marked."""

from typing import Any

from bftkit.core.batch import BatchBody, Flaw
from bftkit.core.ids import ReplicaIndex
from bftkit.replica.messages import OfferBodies
from bftkit.testing.checks.safety import Violation


class InvalidBatchAudit:
    """Watches the batches that one incarnation of a replica gets, and its offers."""

    def __init__(self) -> None:
        self._flaws: dict[bytes, Flaw | None] = {}

    def received(self, message: Any) -> None:
        """Take note of a message that the replica gets."""
        if type(message) is BatchBody:
            self._flaws[message.ref.digest] = message.flaw
        elif type(message) is OfferBodies:
            for ref in message.refs:
                if self._flaws.get(ref.digest) is Flaw.IN_SESSION:
                    del self._flaws[ref.digest]  # the offering member may not have seen it, and waits for its commit

    def sending(self, member: ReplicaIndex, message: Any) -> None:
        """Raise Violation if a message offers a batch in which this member has found an invalid request."""
        if type(message) is OfferBodies and any(self._flaws.get(ref.digest) for ref in message.refs):
            raise Violation(f"n{member} offers a batch that it has found to be invalid")
