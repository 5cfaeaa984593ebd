"""What a scripted engine has learnt about batches, and what its replica has sent."""

from bftkit.core.batch import BatchBody, BatchRef
from bftkit.core.inputs import BatchesAvailable
from bftkit.replication.replica.messages import FetchBodies
from tests.replication.replica.parts import Host


def opened(host: Host) -> list[BatchRef]:
    """Return the batches that the engine has got to propose and to watch."""
    return [ref for event in host.engine.told(BatchesAvailable) if not event.decided for ref in event.refs]


def settled(host: Host) -> list[BatchRef]:
    """Return the batches that the engine has got for votes alone."""
    return [ref for event in host.engine.told(BatchesAvailable) if event.decided for ref in event.refs]


def fetched(host: Host) -> list[bytes]:
    """Return the digests of the bodies that were requested from peers."""
    return [digest for _, message in host.messages(FetchBodies) for digest in message.digests]


def made(host: Host) -> list[BatchBody]:
    """Return the batches that the replica has broadcast since its start."""
    sent = (getattr(output, "message", None) for output in host.outputs)
    return [message for message in sent if isinstance(message, BatchBody)]
