"""Batches with invalid requests: a member drops them like a real node does, and offers none that it has marked."""

from typing import Any

from bftkit.core.batch import BatchBody, Flaw
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import VerifySignature
from bftkit.errors import MalformedMessage
from bftkit.node.ingress.pipeline import Opened
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.message_validation import IsSigned, validate_requests
from bftkit.replica.messages import OfferBodies
from bftkit.replica.settings import ReplicaSettings
from bftkit.testing.checks.safety import Violation


class InvalidBatchAudit:
    """Verifies the batches that one incarnation of a member receives, and watches its offers."""

    def __init__(self, verify: VerifySignature, bodies: BodyIndex, is_signed: IsSigned) -> None:
        self._verify = verify
        self._bodies = bodies
        self._is_signed = is_signed
        self._flaws: dict[bytes, Flaw | None] = {}

    def receive(self, settings: ReplicaSettings, sender: ReplicaIndex, opened: Opened) -> Opened | None:
        """Return a message for the replica, or None if it is a batch that is dropped.

        Also a correct member may send an invalid one: a proposal may have named it.
        """
        if type(opened.message) is OfferBodies:
            for ref in opened.message.refs:
                if self._flaws.get(ref.digest) is Flaw.IN_SESSION:
                    del self._flaws[ref.digest]  # the offering member may not have seen it, and waits for its commit
        if type(opened.message) is not BatchBody:
            return opened
        try:
            body = validate_requests(
                settings, self._verify, sender, opened.message, bodies=self._bodies, is_signed=self._is_signed
            )
        except MalformedMessage:
            return None
        if body is None:
            return None
        self._flaws[body.ref.digest] = body.flaw
        return opened._replace(message=body)

    def sending(self, member: ReplicaIndex, message: Any) -> None:
        """Raise Violation if a message offers a batch in which this member has found an invalid request."""
        if type(message) is OfferBodies and any(self._flaws.get(ref.digest) for ref in message.refs):
            raise Violation(f"n{member} offers a batch that it has found to be invalid")
