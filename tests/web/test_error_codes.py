"""A client and the gateway identify an application's error, also when they repeat or look up a call."""

import pytest

from bftkit import Client, SigningKey, encode_call, sign_transaction
from bftkit.web import Right, Tokens
from tests.protocol.test_error_classes import NoFunds, NoTill, Till
from tests.web.market import bearer, running, site_of


@pytest.mark.anyio
async def test_every_way_of_calling_identifies_the_error(tmp_path):
    async with running(tmp_path, Till, "raft", 1), Client.open(tmp_path) as client, site_of(tmp_path, client) as site:
        calls, token = client.within(60), bearer(Tokens.of_client(tmp_path).add("relay", [Right.RELAY]))
        payment = sign_transaction(SigningKey.generate(), client.cluster_id, Till.withdraw, {"amount": 5})
        with pytest.raises(NoTill):
            await calls.call(Till.balance)
        with pytest.raises(NoFunds) as caught:
            await client.submit_many([encode_call(Till.withdraw, amount) for amount in (5, 0)], timeout=60)
        assert isinstance(caught.value.failures[1], NoTill)
        for _ in range(2):
            with pytest.raises(NoFunds):
                await calls.relay(Till.withdraw, payment)
            keyed = await site.command("withdraw", key="once", amount=5)
            relayed = await site.http.post("/transactions", content=payment.encode(), headers=token)
            assert [(each.status_code, each.json()["error"]) for each in (keyed, relayed)] == [(409, "NoFunds")] * 2
        found = await client.find_transaction(payment.hash, timeout=60)
        assert found is not None
        with pytest.raises(NoFunds):
            found.value(Till.withdraw)
