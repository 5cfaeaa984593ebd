"""The main program of a signature worker: ``python -m bftkit.node.signature_process``.

It reads messages from its standard input, each after its length, and answers each job with the signatures that are
valid. An empty answer comes first, to say that it is ready. It ends when its input is closed, which the system also
does when the node is killed.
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
"""Length of the length prefix, which is big-endian."""


class WorkerJob(msgspec.Struct, frozen=True, array_like=True):
    """A job, and the epoch of its frames unless the worker knows that already."""

    verify: Verify
    epoch: tuple[str, Genesis] | None = None
    """The name of the node, and the genesis."""


def with_length(message: Any) -> bytes:
    """Encode a message to or from a worker."""
    payload = msgspec.msgpack.encode(message)
    return len(payload).to_bytes(LENGTH_BYTES) + payload


def _codec_of(name: str, genesis: Genesis) -> PeerCodec | None:
    try:
        return PeerCodec(ReplicaSettings.of(name, genesis, load_engine(genesis.config.engine)))
    except (EngineError, ValueError):
        return None  # the node's program has an engine of its own, whose messages the node verifies itself


def serve(requests: BinaryIO, answers: BinaryIO) -> None:
    """Do jobs until the input ends."""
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
    # What an engine prints when it is imported must not get among the answers.
    _channel, sys.stdout = sys.stdout.buffer, sys.stderr
    serve(sys.stdin.buffer, _channel)
