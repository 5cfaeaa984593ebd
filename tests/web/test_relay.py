"""A gateway relays signed transactions, with a token or, if its operator allows it, without one."""

import anyio
import pytest

from bftkit import Client, Rejected, blocking, sign_transaction
from bftkit.web import Right, Tokens
from tests.app.typed.test_signed import ANN, BOB, STRANGER, Coins, signed
from tests.web.market import bearer, code_of, running, site_of

pytestmark = pytest.mark.anyio


async def test_transactions_are_relayed_by_any_gateway_or_client(tmp_path):
    async with (
        running(tmp_path, Coins, "raft", 1),
        Client.open(tmp_path) as client,
        site_of(tmp_path, client) as private,
        site_of(tmp_path, client, open_relay=True) as public,
    ):
        del public.http.headers["Authorization"], private.http.headers["Authorization"]
        cluster_id = bytes.fromhex((await public.http.get("/cluster-id")).json()["id"])
        payment, unlucky, uncovered = (
            sign_transaction(key, cluster_id, Coins.pay, {"to": b"x", "amount": amount})
            for key, amount in [(ANN, 60), (BOB, 13), (STRANGER, 1)]
        )
        assert code_of(await private.http.post("/transactions", content=payment.encode())) == (401, "unauthorized")
        assert code_of(await public.command("mint", to="", amount=1)) == (401, "unauthorized")

        first = (await public.http.post("/transactions", content=payment.encode())).json()
        assert (first["result"], first["hash"]) == (40, payment.hash.hex())
        token = bearer(Tokens.of_client(tmp_path).add("relay", [Right.RELAY]))
        again = await private.http.post("/transactions", content=payment.encode(), headers=token)
        assert (again.json(), again.headers["Idempotent-Replayed"]) == (first, "true")
        height = await client.newest_height(timeout=60)
        assert (await public.http.post("/transactions", content=payment.encode())).json() == first
        assert await client.newest_height(timeout=60) == height
        (shown,) = (await public.http.get(f"/blocks/{first['height']}")).json()["commands"]
        assert shown == {
            "caller": ANN.public_key.hex(),
            "name": "pay",
            "arguments": {"to": "eA==", "amount": 60},
            "result": 40,
            "transaction": first["hash"],
        }

        for data, status, detail in [
            (b"\xff", 400, "invalid UTF-8"),
            (payment.encode().replace(b":60}", b":6}"), 400, "invalid signature"),
            (signed(), 400, "wrong cluster"),
            (signed(cluster_id=cluster_id, expires_ms=10**14), 400, "not valid yet"),
            (signed(cluster_id=cluster_id, arguments="{}"), 400, "missing"),
            (signed(cluster_id=cluster_id, arguments=f'{{"to": {[1] * 300}}}'), 400, "at most 256 JSON values"),
            (signed(cluster_id=cluster_id, method="mint"), 404, "no such open command"),
            (signed(cluster_id=cluster_id), 409, "expired"),
            (uncovered.encode(), 409, "not covered"),
            (unlucky.encode(), 409, "unlucky"),
        ]:
            response = await public.http.post("/transactions", content=data)
            assert (response.status_code, detail in response.text) == (status, True), response.text
        height = await client.newest_height(timeout=60)
        refusals = [await public.http.post("/transactions", content=each.encode()) for each in (uncovered, unlucky)]
        assert [each.json().get("final", True) for each in refusals] == [False, True]
        assert await client.newest_height(timeout=60) == height
        found = (await public.http.get(f"/transactions/{first['hash']}")).json()
        assert (found["height"], found["command"]) == (first["height"], shown)
        assert (await public.http.get(f"/transactions/{unlucky.hash.hex()}")).json()["command"]["reason"] == "unlucky"
        assert code_of(await public.http.get(f"/transactions/{uncovered.hash.hex()}")) == (404, "not_found")
        assert code_of(await public.http.get("/transactions/xyz")) == (400, "malformed")
        assert code_of(await private.http.get(f"/transactions/{first['hash']}")) == (401, "unauthorized")
        for site in (public, private):
            paths = (await site.http.get(f"{site.url}/openapi.json")).json()["paths"]
            assert ({} in paths["/api/v1/transactions"]["post"]["security"]) == (site is public)

        def relay_again() -> None:
            with blocking.Client.open(tmp_path) as other:
                assert (other.cluster_id, other.relay(Coins.pay, payment)) == (cluster_id, 40)
                assert other.find_transaction(payment.hash, timeout=60).value(Coins.pay) == 40
                with pytest.raises(Rejected, match="unlucky"):
                    other.within(60).relay(Coins.pay, unlucky)

        await anyio.to_thread.run_sync(relay_again)
