"""A key-value store that speaks ABCI 0.38, and knows nothing about the node behind the socket.

    python abci_app.py PORT DIRECTORY

A transaction is `key=value`. A proposal must be sorted, so the proposer sorts its own and refuses any other. A
validator that misses `MAX_ABSENCES` votes in a row is jailed for ever, except with `--no-jail`. With `--unsorted`, it
proposes invalid blocks.
"""

import asyncio
import json
import os
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

from bftkit.apps.abci import Request, Response

MAX_ABSENCES = 10
SNAPSHOT_INTERVAL = 10
CHUNK_BYTES = 64 << 10
ACCEPT, REJECT_PROPOSAL, REJECT_OFFER, REJECT_SNAPSHOT = 1, 2, 3, 5
ABSENT = 1

Fields = dict[str, Any]


def app_hash(state: Fields) -> bytes:
    """Hash everything but the height, so that an empty block keeps the hash."""
    return sha256(json.dumps(state | {"height": 0}, sort_keys=True).encode()).digest()


class KeyValueStore:
    """Each method takes the body of a request, and returns the fields of its response."""

    def __init__(self, directory: Path, *, unsorted: bool = False, jails: bool = True) -> None:
        self.directory, self.unsorted, self.jails = directory, unsorted, jails
        directory.mkdir(exist_ok=True)
        self.state: Fields = {"height": 0, "values": {}, "validators": {}, "absences": {}}
        if (file := directory / "state.json").exists():
            self.state = json.loads(file.read_bytes())
        self.pending = self.state
        self.offer: Any = None
        self.chunks: list[bytes] = []

    def save(self, name: str) -> None:
        with (temporary := self.directory / "temporary").open("w") as file:
            json.dump(self.state, file, sort_keys=True)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(self.directory / name)

    def info(self, _: Any) -> Fields:
        return {"last_block_height": self.state["height"], "last_block_app_hash": app_hash(self.state)}

    def init_chain(self, request: Any) -> Fields:
        keys = [each.pub_key.ed25519 for each in request.validators]
        self.state["validators"] = {sha256(key).hexdigest()[:40]: key.hex() for key in keys}
        return {"app_hash": app_hash(self.state)}

    def query(self, request: Any) -> Fields:
        value = self.state["values"].get(request.data.hex(), "")
        return {"key": request.data, "value": bytes.fromhex(value), "height": self.state["height"]}

    def check_tx(self, request: Any) -> Fields:
        return {} if b"=" in request.tx else {"code": 1, "log": b"a transaction is key=value"}

    def prepare_proposal(self, request: Any) -> Fields:
        return {"txs": sorted(request.txs, reverse=self.unsorted)}

    def process_proposal(self, request: Any) -> Fields:
        is_valid = list(request.txs) == sorted(request.txs) and all(b"=" in tx for tx in request.txs)
        return {"status": ACCEPT if is_valid or self.unsorted else REJECT_PROPOSAL}

    def finalize_block(self, request: Any) -> Fields:
        values, validators = dict(self.state["values"]), dict(self.state["validators"])
        results, absences, updates = [], {}, []
        for tx in request.txs:
            key, _, value = tx.partition(b"=")
            values[key.hex()] = value.hex()
            results.append({"events": [{"type": b"set", "attributes": [{"key": b"key", "value": key, "index": True}]}]})
        for vote in request.decided_last_commit.votes:
            address = vote.validator.address.hex()
            if vote.block_id_flag == ABSENT and address in validators:
                absences[address] = self.state["absences"].get(address, 0) + 1
                if absences[address] == MAX_ABSENCES and self.jails:
                    updates.append({"pub_key": {"ed25519": bytes.fromhex(validators.pop(address))}, "power": 0})
        self.pending = {"height": request.height, "values": values, "validators": validators, "absences": absences}
        return {"tx_results": results, "validator_updates": updates, "app_hash": app_hash(self.pending)}

    def commit(self, _: Any) -> Fields:
        self.state = self.pending
        self.save("state.json")
        if self.state["height"] % SNAPSHOT_INTERVAL == 0:
            self.save(f"{self.state['height']}.snapshot")
            (self.directory / f"{self.state['height'] - 3 * SNAPSHOT_INTERVAL}.snapshot").unlink(missing_ok=True)
        return {}

    def list_snapshots(self, _: Any) -> Fields:
        sizes = {int(path.stem): path.stat().st_size for path in self.directory.glob("*.snapshot")}
        return {"snapshots": [{"height": height, "chunks": -(-size // CHUNK_BYTES)} for height, size in sizes.items()]}

    def load_snapshot_chunk(self, request: Any) -> Fields:
        file, start = self.directory / f"{request.height}.snapshot", request.chunk * CHUNK_BYTES
        return {"chunk": file.read_bytes()[start : start + CHUNK_BYTES]} if file.exists() else {}

    def offer_snapshot(self, request: Any) -> Fields:
        self.offer, self.chunks = request, []
        return {"result": ACCEPT if request.snapshot.format == 0 else REJECT_OFFER}

    def apply_snapshot_chunk(self, request: Any) -> Fields:
        self.chunks.append(request.chunk)
        if len(self.chunks) == self.offer.snapshot.chunks:
            try:
                state = json.loads(b"".join(self.chunks)) | {"height": self.offer.snapshot.height}
            except ValueError, TypeError, RecursionError:
                return {"result": REJECT_SNAPSHOT}
            if app_hash(state) != self.offer.app_hash:  # the node has verified this hash, but not the chunks
                return {"result": REJECT_SNAPSHOT}
            self.state = state
            self.save("state.json")
        return {"result": ACCEPT}

    def flush(self, _: Any) -> Fields:
        return {}

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one connection. Each message follows its length as a varint."""
        try:
            while True:
                prefix = await reader.readexactly(1)
                while prefix[-1] >= 0x80:
                    prefix += await reader.readexactly(1)
                length = sum((byte & 0x7F) << 7 * index for index, byte in enumerate(prefix))
                request = Request.FromString(await reader.readexactly(length))
                method = request.WhichOneof("value")
                data = Response(**{method: getattr(self, method)(getattr(request, method))}).SerializeToString()
                *low, high = [len(data) >> shift & 0x7F for shift in range(0, len(data).bit_length(), 7)]
                writer.write(bytes([*(group | 0x80 for group in low), high]) + data)
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()


async def main(port: str, directory: str, *flags: str) -> None:
    application = KeyValueStore(Path(directory), unsorted="--unsorted" in flags, jails="--no-jail" not in flags)
    async with await asyncio.start_server(application.serve, "127.0.0.1", int(port)) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
