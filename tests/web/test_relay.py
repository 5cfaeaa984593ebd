"""A gateway relays signed transactions, with a token or, if its operator allows it, without one."""

from contextlib import AsyncExitStack

import anyio
import pytest

from bftkit import Client, Rejected, blocking, sign_transaction
from bftkit.admin import Operator
from bftkit.web import Right, Tokens, users
from tests.admin.backup import clusters
from tests.app.typed.test_signed import ANN, BOB, STRANGER, Coins, LaterCoins, signed
from tests.web.market import bearer, code_of, running, site_of, until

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
            "status": "executed",
            "name": "pay",
            "arguments": {"to": "78", "amount": 60},
            "result": 40,
            "transaction": first["hash"],
        }

        for data, status, detail in [
            (b"\xff", 400, "lines of UTF-8"),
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


@pytest.mark.network
async def test_no_rejection_is_final_that_an_upgrade_can_contradict(tmp_path):
    net = clusters.new_net(directory := tmp_path / "net", application=f"{Coins.__module__}:Coins")
    net.machines["n0"] = LaterCoins
    async with (
        clusters.running(net),
        Client.open(directory) as client,
        Operator.open(directory) as operator,
        site_of(directory, client, open_relay=True) as site,
    ):

        async def post(transaction):
            return (await site.http.post("/transactions", content=transaction.encode())).json()

        del site.http.headers["Authorization"]
        calls = client.within(60)
        early, paid, unlucky, unsent = (
            sign_transaction(ANN, client.cluster_id, method, {"to": b"x", "amount": amount})
            for method, amount in [(LaterCoins.mint, 1), (Coins.pay, 5), (Coins.pay, 13), (Coins.pay, 1)]
        )
        first, _, unknown = [await post(each) for each in (paid, unlucky, early)]
        assert (unknown["code"], unknown.get("final")) == ("not_found", False)

        await operator.upgrade(2, timeout=60)
        await until(lambda: client._runtime.application_version == 2)
        assert await calls.relay(LaterCoins.mint, early) == ANN.public_key
        assert await calls.relay(Coins.pay, paid) == first["result"]
        with pytest.raises(Rejected, match="no such open command") as refused:
            await calls.relay(Coins.pay, unsent)
        assert not refused.value.is_final
        again, failed, unknown = [await post(each) for each in (paid, unlucky, unsent)]
        assert (again["code"], again["height"]) == ("result_not_kept", first["height"])
        assert (failed["detail"], failed.get("final")) == ("unlucky", None)
        assert (unknown["code"], unknown["final"]) == ("not_found", False)


async def test_checks_count_as_reads_and_a_peer_that_leaves_frees_only_what_is_not_at_the_members(
    tmp_path, monkeypatch
):
    async def post(nonce, has_left, path="/api/v1/transactions"):
        async def receive():
            if not body:
                await has_left.wait()
            return body.pop() if body else {"type": "http.disconnect"}

        async def send(event):
            statuses.setdefault(nonce, event.get("status"))

        payment = sign_transaction(ANN, client.cluster_id, Coins.pay, {"to": b"x", "amount": 1}, nonce=nonce)
        body = [{"type": "http.request", "body": payment.encode()}]
        scope = {"type": "http", "method": "GET" if nonce == "lookup" else "POST", "path": path, "query_string": b""}
        await site.gateway(scope | {"headers": []}, receive, send)

    async def query(request, **options):
        checks.append(request)
        await answered.wait()
        return await Client.query(client, request, **options)

    async def submit(*arguments):
        submitted.append(arguments)
        await decided.wait()
        return await real_submit(*arguments)

    checks, submitted, statuses = [], [], {}
    answered, decided, left, left_later = (anyio.Event() for _ in range(4))
    async with (
        running(tmp_path, Coins, "raft", 1),
        Client.open(tmp_path) as client,
        site_of(tmp_path, client, open_relay=True) as site,
    ):
        real_submit, calls = site.gateway._calls.clients.submit, site.gateway._guard.anonymous_calls
        monkeypatch.setattr(client, "query", query)
        monkeypatch.setattr(site.gateway._calls.clients, "submit", submit)
        async with anyio.create_task_group() as tasks, AsyncExitStack() as on_failure:
            on_failure.callback(answered.set)
            on_failure.callback(decided.set)
            for number in range(users.READS + 4):
                tasks.start_soon(post, f"n{number}", left)
            await until(lambda: len(checks) >= users.READS)
            tasks.start_soon(post, "lookup", left, f"/api/v1/transactions/{'0' * 64}")
            tasks.start_soon(post, "patient", left_later)
            user = site.gateway._guard.users[users.ANONYMOUS]
            await until(lambda: len(checks) > users.READS or user.limited["reads"] == 6)
            left.set()
            await until(lambda: len(checks) > users.READS or len(statuses) >= 5)
            while_checking = len(checks), calls.taken
            answered.set()
            await until(lambda: submitted and calls.taken == 1)
            left_later.set()
            await anyio.sleep(0.05)
            while_submitting = len(checks), len(submitted), calls.taken
            decided.set()
    assert (while_checking, while_submitting) == ((users.READS, users.READS + 1), (users.READS + 1, 1, 1))
    assert (statuses.pop("patient"), set(statuses.values()), calls.taken) == (200, {408}, 0)
