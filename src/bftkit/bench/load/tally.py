"""The state machine of benchmarks: it costs next to nothing, and shows which commands were lost or repeated."""

from hashlib import sha256

import msgspec

APPLICATION = "bftkit.bench.load.tally:Tally"
"""The application of clusters that are measured."""
KEY_BYTES = 8
"""Length of the key at the beginning of each command."""

_encode = msgspec.msgpack.Encoder().encode
_decode_keys = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_state = msgspec.msgpack.Decoder(list[tuple[bytes, int]]).decode


class Tally:
    """Counts the commands with each key, and ignores the rest of them."""

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}

    def apply(self, command: bytes) -> bytes:
        """Count a command; return nothing."""
        key = command[:KEY_BYTES]
        self.counts[key] = self.counts.get(key, 0) + 1
        return b""

    def query(self, request: bytes) -> bytes:
        """Return the counts of some keys; request and answer are msgpack arrays."""
        return _encode([self.counts.get(key, 0) for key in _decode_keys(request)])

    def snapshot(self) -> bytes:
        """Return all counts, sorted by key."""
        return _encode(sorted(self.counts.items()))

    def restore(self, data: bytes) -> None:
        """Replace all counts; raise `DECODE_ERRORS` if the data is no snapshot."""
        self.counts = dict(_decode_state(data))

    def state_root(self) -> bytes:
        """Return the digest of all counts. The order of the commands does not matter."""
        return sha256(self.snapshot()).digest()
