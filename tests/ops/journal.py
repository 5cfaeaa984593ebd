"""An application for `--factory` with snapshots: its state is the list of its blocks' payloads, in one file."""

import io
from hashlib import sha256

from bftkit.chain import BlockParameters, Executed, Validator


class Journal:
    def __init__(self, file):
        self.file = file
        self.data = file.read_bytes() if file.exists() else b""

    def tip(self):
        return len(self.data) // 8

    def propose(self, context):
        return b"%8d" % context.height

    def validate(self, block, pending):
        return len(block.payload) == 8

    def execute(self, block):
        pace = BlockParameters(50, None, 1 << 20)
        return Executed(block.height, sha256(self.data + block.payload).digest(), parameters=pace)

    def commit(self, block, certificate):
        self._store(self.data + block.payload)

    def _store(self, data):
        (new := self.file.with_suffix(".new")).write_bytes(data)
        new.replace(self.file)
        self.data = data

    def export(self, highest):
        return (height, io.BytesIO(self.data[: 8 * height])) if (height := highest - highest % 3) else None

    def restore(self, height, file):
        self._store(file.read())
        return Executed(height, sha256(self.data).digest())


def open_node(home):
    return Validator(home.config(), home.key(), Journal(home.data_dir / "journal"))
