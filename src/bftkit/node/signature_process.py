"""The entry point of a signature worker: ``python -m bftkit.node.signature_process``.

The worker reads length-prefixed jobs from standard input and answers each job with the valid signatures. It first sends
an empty answer to signal readiness. It exits when its input is closed, which also happens if the node is killed.
"""

import signal
import sys
from typing import Any, BinaryIO

import msgspec

from bftkit.core.epoch import Genesis
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import SignatureVerifier
from bftkit.replication.member.codec import PeerCodec
from bftkit.replication.member.effects import Verify
from bftkit.replication.member.signature_pipeline import valid_signatures
from bftkit.replication.replica.settings import ReplicaSettings

LENGTH_BYTES = 4
"""Size of the big-endian length prefix."""


class WorkerJob(msgspec.Struct, frozen=True, array_like=True):
    """A signature verification job for a worker process.

    The job includes the epoch if the worker has not seen that epoch yet.
    """

    verify: Verify
    epoch: tuple[str, Genesis] | None = None
    """The node's name and the epoch's genesis."""


def with_length(message: Any) -> bytes:
    """Encode a message as msgpack with a length prefix."""
    payload = msgspec.msgpack.encode(message)
    return len(payload).to_bytes(LENGTH_BYTES) + payload


def _codec_of(name: str, genesis: Genesis) -> PeerCodec | None:
    try:
        return PeerCodec(ReplicaSettings.of(name, genesis, load_engine(genesis.config.engine)))
    except (EngineError, ValueError):
        return None  # a custom engine is unavailable here, so the node verifies its messages itself


def serve(requests: BinaryIO, answers: BinaryIO) -> None:
    """Process verification jobs until the input is closed."""
    codec, verifier, decoder = None, SignatureVerifier(), msgspec.msgpack.Decoder(WorkerJob)
    answers.write(with_length([]))
    answers.flush()
    while len(length := requests.read(LENGTH_BYTES)) == LENGTH_BYTES:
        job = decoder.decode(requests.read(int.from_bytes(length)))
        codec = codec if job.epoch is None else _codec_of(*job.epoch)
        answers.write(with_length(valid_signatures(job.verify, codec, verifier.verify)))
        answers.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # `systemctl kill` sends it to all processes of a node
    # Keep anything that an engine prints on import out of the answer stream.
    _channel, sys.stdout = sys.stdout.buffer, sys.stderr
    serve(sys.stdin.buffer, _channel)
