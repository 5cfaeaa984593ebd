"""Proofs of rows: fresh, cheap for an idle cluster, and verifiable with nothing but the genesis file."""

import json
import shutil
from base64 import b64decode, b64encode
from collections.abc import Iterator
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import msgspec
import pytest

from bftkit import Cluster, NotProved, Replicated, RowProof, Table, blocking, command
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import join, leave
from bftkit.admin.operator import Operator
from bftkit.app.typed.keys import encode_key
from bftkit.app.typed.samples import key_from_words
from bftkit.cli.main import CHECK_FAILED, FINE, run
from bftkit.cli.options import as_plain
from bftkit.client.admin_messages import (
    ProveRow,
)
from bftkit.client.reconfigure import ChangeConditions, SwapRequest
from bftkit.errors import ConfigurationError
from bftkit.replication.replica.sync import requested_roots
from tests.admin.backup.clusters import running
from tests.integration.tables import APPLICATION, BankNet, deposit
from tests.node.state.clusters import ENGINES, INTERVAL, PATIENCE_S, Account, Bank, OnDisk
from tests.portions import one_in

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.mark.full
@pytest.mark.parametrize("engine", one_in(3, ENGINES))
async def test_a_proof_shows_the_last_write_or_that_there_is_no_row(tmp_path, engine):
    disks = OnDisk(tmp_path, engine=engine, interval=8)
    async with disks.cluster as cluster:
        await disks.open(1, "long" * 10_000)
        for balance, prover in enumerate((cluster, disks["n2"], disks["n3"]), 1):
            await disks.deposit()
            proof = await prover.prove(Bank.accounts, 0, timeout=PATIENCE_S)
            assert proof.verify(cluster.genesis) == Account("long" * 10_000, balance)
        absence = await cluster.prove(Bank.accounts, 1, timeout=PATIENCE_S)
        assert (absence.table, absence.key, absence.verify(cluster.genesis)) == ("accounts", 1, None)
    with pytest.raises(NotProved, match="another cluster"):
        proof.verify(Cluster.in_memory(4, Bank).genesis)


async def test_an_unchanged_state_is_signed_once_and_older_signed_states_are_released(tmp_path, monkeypatch):
    # Not 0: a poll that has just missed the certificate would request another root in the turn that completes it.
    monkeypatch.setattr(requested_roots, "PAUSE_MS", 1)
    monkeypatch.setattr(requested_roots, "RETRY_MS", (3_600_000,))
    disks = OnDisk(tmp_path, 1, "raft", interval=128)
    async with disks.cluster as cluster:
        await disks.open(1)
        runtime = disks["n0"].runtime
        for balance in range(1, 7):
            await disks.deposit()
            before = runtime.replica.commits.position
            for _ in range(3):
                proof = await disks["n0"].prove(Bank.accounts, 0, timeout=PATIENCE_S)
                assert proof.verify(cluster.genesis).balance == balance
            assert runtime.replica.commits.position == before + 1
        assert len(runtime.apply_loop.state._versions.kept) <= 3
        await disks.deposit()
        await runtime.apply_loop.call(runtime.apply_loop.state.commit)
        answer = await runtime.prover.prove_row(ProveRow(Bank.accounts.row_of(0), proof.height))
        assert answer.checkpoint.checkpoint.height == proof.height


async def test_only_a_table_has_rows():
    async with Cluster.in_memory(1, Bank, engine="raft") as cluster:
        with pytest.raises(TypeError, match="expected a Table field"):
            await cluster.prove(Bank.deposits, 0)
        with pytest.raises(TypeError):
            await cluster.prove(Bank.accounts, "eve")  # type: ignore[misc]


@pytest.mark.network
async def test_the_genesis_file_suffices_across_changes_of_engine_and_members(tmp_path):
    net = BankNet(tmp_path / "net", "pbft", 4)
    genesis = shutil.copy(net.directory / "n0/genesis.toml", tmp_path)
    async with running(net), net.client() as client, Operator.open(net.directory, timeout=PATIENCE_S) as operator:
        directory = ClusterDirectory(net.directory)
        await client.within(PATIENCE_S).call(Bank.open, 100, "note")

        async def check(balance: int, *provers: Any) -> None:
            for prover in provers:
                (await prover.prove(Bank.accounts, 0, timeout=PATIENCE_S)).save(tmp_path / "proof")
                assert RowProof.load(tmp_path / "proof", Bank.accounts).verify(genesis) == Account("note", balance)

        await deposit(client)
        await operator.swap(SwapRequest(engine="hotstuff"), timeout=PATIENCE_S)
        await check(1, client, net.nodes["n1"])
        before_growth = RowProof.load(tmp_path / "proof", Bank.accounts)
        member = directory.new_member(operator.genesis.config, "n4")
        assert (await join(operator, directory, member, "", ChangeConditions(), PATIENCE_S)).live
        await (await net.start("n4")).ready()
        await check(await deposit(client), client, net.nodes["n4"])
        await operator.refresh()
        assert (await leave(operator, directory, "n0", ChangeConditions(), PATIENCE_S)).live
        await check(await deposit(client), client, net.nodes["n4"])
        async with net.client() as newcomer:
            await check(3, newcomer)
    assert before_growth.verify(genesis) == Account("note", 1)
    for anchor in (net.directory, net.directory / "client", net.directory / "client/chain.json"):
        assert RowProof.load(tmp_path / "proof", Bank.accounts).verify(anchor) == Account("note", 3)
        with pytest.raises(NotProved, match="request a new proof"):
            before_growth.verify(anchor)


@pytest.mark.network
@pytest.mark.parametrize("lie", one_in(3, ["an older state", "another row", "no steps"]))
async def test_a_lying_member_is_passed_over(tmp_path, lie):
    net = BankNet(tmp_path / "net", "pbft", 4)
    async with running(net), net.client() as client:
        await client.within(PATIENCE_S).call(Bank.open, 100, "x" * 200)
        await net.nodes["n0"].prove(Bank.accounts, 0, timeout=PATIENCE_S)
        prover, lies = net.nodes["n0"].runtime.prover, []
        honest = prover.prove_row
        older = await honest(ProveRow(Bank.accounts.row_of(0), 1))

        async def lying(request: ProveRow) -> Any:
            lies.append(request)
            if lie == "an older state":
                return older
            answer = await honest(ProveRow(Bank.accounts.row_of(1), request.height))
            return answer if lie == "another row" else msgspec.structs.replace(answer, steps=())

        prover.prove_row = lying
        await deposit(client)
        await deposit(client, 2 * INTERVAL)
        for _ in range(2):
            proof = await client.prove(Bank.accounts, 0, timeout=PATIENCE_S)
            assert proof.verify(net.directory / "n0") == Account("x" * 200, 1 + 2 * INTERVAL)
        assert lies


@pytest.fixture(scope="module")
async def proved(tmp_path_factory, anyio_backend) -> Path:
    """A directory with a stopped cluster, and proofs of a row and of an absence from the command line."""
    directory = tmp_path_factory.mktemp("proofs")
    net = BankNet(directory / "net")
    async with running(net), net.client() as client:
        await client.within(PATIENCE_S).call(Bank.open, 100, "x" * 200)
        await deposit(client, 2)
        for name, key in (("row", "0"), ("absence", "100")):
            words = ["prove", "--row", "accounts", key, "--out", str(directory / name), "--cluster", str(net.directory)]
            assert await anyio.to_thread.run_sync(run, [*words, "--timeout", "60"]) == FINE
    return directory


def verdict(capsys, file: Path, genesis: Path, *more: str) -> tuple[int, str]:
    capsys.readouterr()
    return run(["verify", str(file), "--genesis", str(genesis), *more]), capsys.readouterr().out


@pytest.mark.network
async def test_the_command_line_verifies_a_row_and_an_absence(proved, capsys, tmp_path):
    genesis = proved / "net/n0/genesis.toml"
    for more in ((), ("--application", APPLICATION)):
        code, text = verdict(capsys, proved / "row", genesis, *more)
        assert (code, text.startswith("accounts[0] is "), "balance" in text) == (FINE, True, True)
    code, text = verdict(capsys, proved / "absence", genesis)
    assert (code, text.startswith("accounts[100] has no row")) == (FINE, True)
    code, text = verdict(capsys, proved / "row", BankNet(tmp_path / "other").directory / "n0/genesis.toml")
    assert (code, text.startswith("not proved")) == (CHECK_FAILED, True)


async def test_a_key_of_another_type_proves_no_absence(capsys, tmp_path):
    disks, file = OnDisk(tmp_path, 1, "raft"), tmp_path / "forged"
    async with disks.cluster as cluster:
        await disks.open(3)
        RowProof(await disks["n0"]._prove_row(encode_key("accounts", "1"), PATIENCE_S), None).save(file)
        with pytest.raises(NotProved, match="expected int, got"):
            RowProof.load(file, Bank.accounts).verify(cluster.genesis)
    assert run(["verify", str(file), "--application", APPLICATION]) == CHECK_FAILED
    run(["verify", str(file)])
    assert "accounts['1'] has no row" in capsys.readouterr().out


def changed(value: Any) -> Iterator[Any]:
    """Yield copies of a JSON value with one change each."""
    if isinstance(value, dict):
        yield from ({**value, key: other} for key, each in value.items() for other in changed(each))
    elif isinstance(value, list):
        for at, each in enumerate(value):
            yield value[:at] + value[at + 1 :]
            yield from ([*value[:at], other, *value[at + 1 :]] for other in changed(each))
    elif type(value) is int:
        yield from (value + 1, -1, 1 << 70)
    elif isinstance(value, str) and len(value) % 4 == 0 and value:
        data = b64decode(value)
        for at in range(0, len(data), 1 + len(data) // 16):
            yield b64encode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]).decode()
        yield from (b64encode(other).decode() for other in (data[:-1], data + b"\0", b""))
    else:
        yield "other"


@pytest.mark.network
@pytest.mark.parametrize("name", ["row", "absence"])
async def test_no_change_of_the_file_proves_anything_false(proved, tmp_path, name):
    truth = {key: Account("x" * 200, 0 if key else 2) for key in range(100)}
    height, refused = RowProof.load(proved / name).height, 0
    for document in changed(json.loads((proved / name).read_text())):
        (tmp_path / "proof").write_text(json.dumps(document))
        try:
            proof = RowProof.load(tmp_path / "proof", Bank.accounts)
            assert (proof.verify(proved / "net/n0"), proof.height) == (truth.get(proof.key), height)
        except (NotProved, ConfigurationError):
            refused += 1
    assert refused > 100


@pytest.mark.network
def test_blocking_nodes_and_clients_prove_rows(tmp_path):
    net = BankNet(tmp_path / "net")
    with (
        blocking.Node.open(net.directory / "n0", Bank()) as node,
        blocking.Client.open(net.directory, open_timeout_s=PATIENCE_S) as client,
    ):
        client.within(PATIENCE_S).call(Bank.open, 1, "note")
        for prover in (node, client):
            assert prover.prove(Bank.accounts, 0, timeout=PATIENCE_S).verify(net.directory / "n0") == Account("note")


Side = Enum("Side", {"BUY": "buy", "SELL": "sell"})
Offer = tuple[Side, Decimal, date, datetime]


class Exchange(Replicated):
    offers: Table[Offer, int]

    @command
    def place(self, offer: Offer) -> None:
        self.offers[offer] = 1


async def test_a_key_from_the_command_line_proves_the_row_of_an_equal_key(tmp_path):
    offer = Side.BUY, Decimal("1.5"), date(2030, 1, 2), datetime(2030, 1, 1, tzinfo=UTC)
    key = key_from_words(Offer, ["buy", "1.500", "2030-01-02", "2030-01-01T02:00:00+02:00"])
    async with Cluster.in_memory(1, Exchange, engine="raft") as cluster:
        await cluster.within(PATIENCE_S).call(Exchange.place, offer)
        (await cluster.prove(Exchange.offers, key, timeout=PATIENCE_S)).save(tmp_path / "proof")
        huge = await cluster.prove(Exchange.offers, (Side.BUY, Decimal("1e999999999"), *offer[2:]), timeout=PATIENCE_S)
    with pytest.raises(NotProved, match="malformed"):
        RowProof.decode(huge.encode(), Exchange.offers)
    typed, plain = RowProof.load(tmp_path / "proof", Exchange.offers), RowProof.load(tmp_path / "proof")
    assert (typed.key, typed.verify(cluster.genesis), plain.verify(cluster.genesis)) == (offer, 1, 1)
    assert as_plain(typed.key) == as_plain(plain.key) == ["buy", "1.5", "2030-01-02", "2030-01-01T00:00:00Z"]
