"""How the node follows an application's verdicts on a snapshot."""

import io
from contextlib import asynccontextmanager, closing

import msgspec
import pytest

from bftkit import ApplicationError
from bftkit.apps.abci import messages
from bftkit.apps.abci.snapshots import CHUNK_ATTEMPTS, Manifest
from bftkit.apps.abci.store import Database
from tests.apps.abci.parts import members

pytestmark = [pytest.mark.anyio, pytest.mark.network]

ACCEPT, RETRY = {"result": 1}, {"result": 3}


@asynccontextmanager
async def importing(directory):
    """Yield an application, and a function that fails to restore four chunks and returns the calls and the reason."""
    async with members(directory) as [node]:
        await node.start()
        await node.commit(b"a=1")
        block, certificate = await node.validator.block(2)
        with closing(Database(node.home.data_dir)) as store:
            proven = store.state(1), store.history(1, 1), block.header
        node.application.apply_snapshot_chunk = lambda _: ACCEPT

        async def restore(**fields):
            offered = messages.Snapshot(height=1, chunks=4, **fields).SerializeToString()
            frames = [msgspec.msgpack.encode(Manifest(offered, *proven)), b"0", b"1", b"2", b"3"]
            file = io.BytesIO(b"".join(len(each).to_bytes(4) + each for each in frames))
            node.application.requests.clear()
            with pytest.raises(ApplicationError) as caught:
                await node.calls._importer.restore(certificate.result, file, bytes(32))
            calls = [
                b"O" if each.HasField("offer_snapshot") else each.apply_snapshot_chunk.chunk
                for each in node.application.requests
            ]
            return b"".join(calls).decode(), str(caught.value)

        yield node.application, restore


async def test_chunks_are_repeated_in_the_order_that_was_observed_with_cometbft(tmp_path):
    async with importing(tmp_path) as (application, restore):
        verdicts = iter([ACCEPT, RETRY, ACCEPT, ACCEPT | {"refetch_chunks": [1, 3, 99]}, ACCEPT, {"result": 4}])
        application.edits["apply_snapshot_chunk"] = lambda *_: next(verdicts, ACCEPT)
        calls, reason = await restore()
        assert calls == "O011213O0123"
        assert "Info does not return" in reason


async def test_an_attempt_ends_if_the_same_bytes_cannot_help(tmp_path):
    async with importing(tmp_path) as (application, restore):
        for verdict, expected in (
            (lambda *_: RETRY, "O" + "0" * CHUNK_ATTEMPTS),
            (lambda *_: {"result": 4}, "O0" * CHUNK_ATTEMPTS + "O"),
            (lambda request, _: RETRY | {"reject_senders": [request.sender]}, "O0"),
            (lambda *_: {"result": 5}, "O0"),
            (lambda *_: {}, "O0"),
        ):
            application.edits["apply_snapshot_chunk"] = verdict
            assert (await restore())[0] == expected


async def test_a_rejected_offer_or_format_is_not_offered_again(tmp_path):
    async with importing(tmp_path) as (application, restore):
        application.edits["offer_snapshot"] = lambda request, _: {"result": 4 if request.snapshot.format else 3}
        offers = [{}, {}, {"hash": b"h"}, {"format": 1}, {"format": 1, "hash": b"h"}]
        assert [(await restore(**each))[0] for each in offers] == ["O", "", "O", "O", ""]
