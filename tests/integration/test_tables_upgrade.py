"""Old and new programs in one cluster have equal roots until the upgrade is ordered."""

from dataclasses import dataclass

import pytest

from bftkit import Node, Table, command, query
from bftkit.admin.operator import Operator
from bftkit.errors import ConfigurationError, Rejected
from tests.admin.backup.clusters import running
from tests.integration.tables import BankNet, deposit
from tests.node.state.clusters import ENGINES, INTERVAL, PATIENCE_S, Bank, until
from tests.portions import one_in

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@dataclass
class Customer:
    note: str
    balance: int = 0
    is_frozen: bool = False


class NewBank(Bank, version=2, previous=Bank):
    accounts: Table[int, Customer]
    reasons: Table[int, str]
    frozen: int = 0

    @command
    def open(self, count: int, note: str) -> None:
        for number in range(count):
            self.accounts[number] = Customer(note)

    @command
    def freeze(self, number: int, reason: str) -> int:
        self.accounts[number].is_frozen = True
        self.reasons[number] = reason
        self.frozen += 1
        return self.frozen

    @query
    def customer(self, number: int) -> Customer:
        return self.accounts[number]


async def restart(net: BankNet, name: str, program: type[Bank]) -> None:
    await net.stop(name)
    net.machines[name] = program
    await net.start(name)


@pytest.mark.parametrize("engine", one_in(3, ENGINES))
async def test_a_mixed_cluster_has_equal_roots_until_the_upgrade(tmp_path, engine):
    net = BankNet(tmp_path / "net", engine, 4)
    async with running(net), net.client() as client, Operator.open(net.directory, timeout=PATIENCE_S) as operator:
        calls = client.within(PATIENCE_S)

        async def pass_checkpoints() -> None:
            await calls.call(Bank.open, 20, "note")
            with pytest.raises(Rejected, match="has no such command"):
                await calls.call(NewBank.freeze, 0, "too early")
            await deposit(client, 2 * INTERVAL)
            await net.until_equal()

        await pass_checkpoints()
        for name in ("n2", "n3"):
            await restart(net, name, NewBank)
        await pass_checkpoints()
        await restart(net, "n3", Bank)  # taken back
        await pass_checkpoints()
        for name in ("n0", "n1", "n3"):
            await restart(net, name, NewBank)
        await operator.upgrade(2, timeout=PATIENCE_S)
        assert await calls.call(NewBank.freeze, 0, "fraud") == 1
        await deposit(client, INTERVAL)
        assert await calls.call(NewBank.customer, 0) == Customer("note", 3 * INTERVAL, True)
        await net.until_equal()
        await until(lambda: net.nodes["n3"].runtime.settings.epoch)
        await net.stop("n3")
        with pytest.raises(ConfigurationError, match="the state has version 2 of bank"):
            await Node.open(net.directory / "n3", Bank(), adapt=net.adapt)
        await net.start("n3")
        await net.until_equal()
        assert not net.diverged


class Shop(Bank, name="shop"):
    """The same program under another name."""


class Moved(Bank):
    """The same program in another class."""


async def test_the_declared_name_counts_and_not_that_of_the_class(tmp_path):
    net = BankNet(tmp_path / "net")
    with pytest.raises(ConfigurationError, match="this cluster runs bank, not shop"):
        async with Node.open(net.directory / "n0", Shop()):
            pass
    for program in (Bank, Moved):
        async with Node.open(net.directory / "n0", program()) as node:
            await node.within(PATIENCE_S).call(Bank.open, 1, "")
