"""A part is private on every way in, unless its owner publishes it."""

from datetime import timedelta
from random import Random

import anyio
import httpx
import pytest

from bftkit import Client, ConfigurationError, Rejected, Replicated, command, now, schedule
from bftkit.apps.replicated import Call, ErrorCode, encode_call
from bftkit.apps.replicated.batteries import Counter, Dict, Locks, Queue, Store
from bftkit.apps.replicated.client.described import DescribedClient
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.apps.replicated.model.procedures import name_in
from bftkit.errors import TransactionRejected
from bftkit.testing import Sandbox
from tests.apps.replicated.client.parts import served
from tests.apps.replicated.node.blocks import Blocks

PUT = encode_call(Dict.put, "tea", "1")
UPGRADE_STEP = r'class Shop\(\.\.\., publish=\["prices"\]\)'


class GuestBook(Replicated):
    @command(open_to_all=True)
    def sign(self) -> None: ...

    @sign.check
    def welcome(self) -> None: ...


class Shop(Replicated, name="Shop", publish=["prices.get"]):
    prices: Dict
    guests: GuestBook

    @command
    def set_price(self, item: str, price: str) -> None:
        self.prices.put(item, price)
        schedule(now() + timedelta(days=1), Dict.delete, item)


class OpenShop(Shop, publish=["prices"]):
    pass


class NextShop(Shop, version=2, previous=Shop):
    visits: Counter


def offered(owner) -> set[str]:
    return set(interface_of(owner).program.offered)


def test_only_the_owner_and_its_timers_call_a_private_part():
    shop = Sandbox(Shop())
    shop.call(Shop.set_price, "tea", "100")
    for call in (Dict.put, "tea", "1"), (Dict.size,):
        with pytest.raises(Rejected, match=UPGRADE_STEP) as refusal:
            shop.call(*call)
        assert refusal.value.code == ErrorCode.PRIVATE_PART
    assert shop.call(Dict.get, "tea") == "100"
    shop.advance(timedelta(days=1))
    assert shop.call(Dict.get, "tea") is None


def test_no_mempool_proposer_or_validator_takes_a_private_call():
    chain = Blocks(Shop)
    allowed = chain.new_call(encode_call(Shop.set_price, "tea", "100"))
    long_form = b"\xdc\x00\x03\xda\x00\x03put" + PUT[5:]
    for data in (
        chain.signed(allowed, chain.new_call(PUT)),
        chain.signed(chain.new_call(long_form)),
        chain.signed(chain.new_call(encode_call(GuestBook.sign)), account=""),
    ):
        assert "private part" in chain.refusal(data)
        assert chain.proposed([data]) is None and "private part" in chain.refused[data]
        assert not chain.accepts(data)
        assert isinstance(chain.outcomes(data)[-1], TransactionRejected)
    assert chain.accepts(chain.signed(allowed))
    with pytest.raises(Rejected, match=UPGRADE_STEP):
        chain.call(Dict.size)


def test_a_private_call_cannot_follow_the_block_that_upgrades_to_its_version():
    chain = Blocks(Shop).restarted(NextShop)
    assert chain.status.version == 1
    assert not chain.accepts(chain.signed(chain.new_call(encode_call(Counter.add, 1))))


def test_blocks_replay_whatever_the_class_publishes_later():
    chain = Blocks(OpenShop)
    chain.call(Dict.put, "tea", "1")
    assert Blocks(Shop).apply(chain.made[-1]).app_hash == chain.executed.app_hash


def test_each_owner_decides_what_it_passes_on():
    class Mall(Replicated, publish=["shop"]):
        shop: Shop

    class Porter(Replicated, publish=["store.push"]):
        store: Store

    class ClosedStore(Store):
        locks: Locks

    assert offered(Mall) == {"set_price", "get"}
    assert offered(Porter) == {"push"}
    assert offered(ClosedStore) == offered(Dict) | offered(Queue)
    assert offered(OpenShop) == offered(Dict) | {"set_price"}


def test_samples_call_only_what_is_published():
    interface, random = interface_of(Shop), Random(0)
    calls = [make(random) for make in (interface.make_command, interface.make_query) for _ in range(20)]
    assert set(map(name_in, calls)) == {"set_price", "get"}


@pytest.mark.parametrize("entry", ["price", "prices.gett", "prices.expire_key", "set_price"])
def test_a_wrong_entry_is_refused(entry):
    class Wrong(Shop, publish=[entry]):
        pass

    with pytest.raises(ConfigurationError, match=r"cannot publish .* it can publish: .*prices\.get"):
        interface_of(Wrong)


def test_a_class_of_private_parts_alone_names_the_upgrade_step():
    class Shop(Replicated):
        prices: Dict

    with pytest.raises(ConfigurationError, match=UPGRADE_STEP):
        interface_of(Shop)
    with pytest.raises(TypeError, match="must be a list"):
        type("Wrong", (Shop,), {}, publish="prices")


@pytest.mark.anyio
@pytest.mark.full
@pytest.mark.network
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_nodes_clients_and_the_http_api_name_the_upgrade_step():
    async with served(Shop, 1) as chain, Client(chain.urls, token=chain.token) as client:
        node = chain.cluster.nodes[0]
        for caller in node.within(100), client.within(100):
            for refused in (
                caller.call(Dict.put, "tea", "1"),
                caller.call(Dict.size),
                caller.submit(PUT),
                caller.query(encode_call(Dict.size)),
                anext(caller.watch(Dict.size)),
            ):
                with pytest.raises(Rejected, match=UPGRADE_STEP):
                    await refused
        with pytest.raises(TransactionRejected, match=UPGRADE_STEP):
            await node.submit_call(Call("", "lane", 1, node.now_ms() + 600_000, PUT), timeout=100)
        async with httpx.AsyncClient(trust_env=False, timeout=100) as http:
            description = (await http.get(f"{chain.urls[0]}/openapi.json")).text
        assert '/get"' in description and '/put"' not in description

        def use_the_command_line() -> None:
            with DescribedClient(chain.urls) as described:
                assert {"get", "put"} & described.methods(100).keys() == {"get"}
                with pytest.raises(Rejected, match=UPGRADE_STEP):
                    described.methods(100, ["put", "tea", "1"])

        await anyio.to_thread.run_sync(use_the_command_line)
