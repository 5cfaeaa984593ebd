"""Node.js reproduces the test vectors, and the example wallet pays through a gateway."""

import json

import anyio
import pytest

from bftkit import Client
from tests.app.typed.test_signed import Coins
from tests.outside.test_gateway import ROOT, program
from tests.protocol.wire.test_signed_transaction import VECTORS
from tests.web.market import running, site_of

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]

WALLET = ROOT / "examples/nodejs/wallet.mjs"
SIGN_VECTORS = r"""
const { createHash, createPrivateKey, sign } = require("node:crypto");
for (const v of JSON.parse(process.argv[1])) {
  const der = Buffer.from("302e020100300506032b657004220420" + v.seed, "hex");
  const lines = ["bftkit/transaction/2", v.cluster_id, v.signer, v.nonce, v.expires_ms, v.method, v.arguments];
  const statement = Buffer.from(lines.join("\n") + "\n");
  console.log(createHash("sha256").update(statement).digest("hex"));
  console.log(sign(null, statement, createPrivateKey({ key: der, format: "der", type: "pkcs8" })).toString("hex"));
}
"""


async def test_node_reproduces_the_vectors():
    done = await anyio.run_process([program("node"), "-e", SIGN_VECTORS, json.dumps(VECTORS)])
    assert done.stdout.decode().split() == [each[name] for each in VECTORS for name in ("hash", "signature")]


async def test_the_wallet_pays_only_in_the_cluster_that_it_has_pinned(tmp_path):
    async def wallet(*words: str, code: int = 0) -> str:
        done = await anyio.run_process([program("node"), WALLET, tmp_path / "ann", *words], check=False)
        assert done.returncode == code, done.stderr
        return (done.stderr if code else done.stdout).decode()

    assert len(WALLET.read_text().splitlines()) <= 40
    address, to, net = bytes.fromhex(await wallet()), b"b" * 32, tmp_path / "net"
    async with (
        running(net, Coins, "raft", 1),
        Client.open(net) as client,
        site_of(net, client, open_relay=True) as site,
    ):
        await client.within(60).call(Coins.mint, address, 10)
        assert "paid 7 in block" in await wallet(site.url, to.hex(), "7")
        assert await wallet(site.url, to.hex(), "7", code=1) == "not covered\n"
        (tmp_path / "ann.cluster").write_text("0" * 64)
        assert "wrong cluster" in await wallet(site.url, to.hex(), "1", code=1)
        assert await client.within(60).call(Coins.balance, to) == 7
