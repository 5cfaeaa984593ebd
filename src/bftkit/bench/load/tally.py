"""The benchmark state machine, which has minimal overhead and detects lost or duplicated commands."""

from hashlib import sha256

import msgspec

APPLICATION = "bftkit.bench.load.tally:Tally"
"""Import path of the default benchmark application."""
KEY_BYTES = 8
"""Length of the key at the beginning of each command."""

_encode = msgspec.msgpack.Encoder().encode
_decode_keys = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_state = msgspec.msgpack.Decoder(list[tuple[bytes, int]]).decode


class Tally:
    """Counts commands by key and ignores the rest of their payload."""

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}

    def apply(self, command: bytes) -> bytes:
        """Count a command and return an empty result."""
        key = command[:KEY_BYTES]
        self.counts[key] = self.counts.get(key, 0) + 1
        return b""

    def query(self, request: bytes) -> bytes:
        """Return the counts for the requested keys.

        The request and the result are MessagePack arrays.
        """
        return _encode([self.counts.get(key, 0) for key in _decode_keys(request)])

    def snapshot(self) -> bytes:
        """Return all counts, sorted by key."""
        return _encode(sorted(self.counts.items()))

    def restore(self, data: bytes) -> None:
        """Replace all counts with the counts in a snapshot.

        If the snapshot is malformed, an exception from `DECODE_ERRORS` is raised.
        """
        self.counts = dict(_decode_state(data))

    def state_root(self) -> bytes:
        """Return a digest of all counts, which is independent of the order in which commands were executed."""
        return sha256(self.snapshot()).digest()
