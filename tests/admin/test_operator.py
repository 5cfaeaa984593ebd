"""Operators: the history is verified, and a requested change becomes live or is taken back."""

from __future__ import annotations

import asyncio
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit import Client
from bftkit.admin import operator as operator_module
from bftkit.admin.change_progress import confirmed_value, pending_change
from bftkit.admin.member_changes import with_leader_share
from bftkit.admin.operator import Operator, next_engine
from bftkit.app.execution.requests import Reason
from bftkit.client.admin import ClientAdmin
from bftkit.client.admin_messages import AdminResponse, ChangePhase, ChangeStep, EpochHistory, OperatorsCommand
from bftkit.client.admin_queries import AdminQueries
from bftkit.client.connector import Reachability
from bftkit.client.reconfigure import ChangeConditions, ChangePending, SwapRequest, cancel
from bftkit.errors import ConfigurationError, EngineError, NotReady, Rejected
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.commands import ProposeChange
from tests.client.epoch_chain import chain_of
from tests.host.network.loopback_net import LoopbackNet, loopback_net
from tests.machines import put
from tests.replication.replica.epochs.changes import change_of

pytestmark = pytest.mark.anyio

PBFT = chain_of("pbft", "hotstuff")[0]
RAFT = chain_of("raft", "pbft")[0]


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


async def signed_request(operator: Operator, **fields: Any) -> ProposeChange:
    request = SwapRequest(**fields)
    return (await operator.draft(next_engine(request), request)).command()


def wait_once_ordered(operator: Operator, net: LoopbackNet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start an operator's timeout for a change when all running nodes know of it."""
    order = operator._order

    async def order_and_see(command: OperatorsCommand) -> None:
        await order(command)
        if isinstance(command, ProposeChange):
            await net.until_changing()

    monkeypatch.setattr(operator, "_order", order_and_see)


async def test_a_swap_is_live_and_every_epoch_is_proved(tmp_path):
    async with loopback_net(tmp_path) as net:
        async with Operator.open(net.directory) as operator:
            report = await operator.with_pause(await operator.swap(SwapRequest(engine="hotstuff")))
            assert (report.epoch, report.engine, report.live) == (1, "hotstuff", True)
            assert report.pause_ms is not None
            assert len(report.signers) == 3
            with pytest.raises(Rejected, match="nothing would change"):
                await operator.swap(SwapRequest(engine="hotstuff"))
            with pytest.raises(Rejected, match="does not tolerate Byzantine faults"):
                await operator.swap(SwapRequest(engine="raft"))
            with pytest.raises(Rejected, match="options for pbft"):
                await operator.swap(SwapRequest(engine="pbft", options={"view_timeout_ms": "soon"}))
            tuned = await operator.swap(SwapRequest(engine="hotstuff", options={"view_timeout_ms": "1234"}))
            assert (tuned.epoch, tuned.engine) == (2, "hotstuff")
        async with Operator.open(net.directory) as another:
            await another.refresh()
            assert [record.engine for record in another.history()] == ["pbft", "hotstuff", "hotstuff"]
            assert [record.sealed_at for record in another.history()] == [0, report.sealed_at, tuned.sealed_at]
        await net.until_epoch(2)
        assert all(node.runtime.settings.genesis == another.genesis for node in net.nodes.values())


async def test_no_task_socket_or_file_is_left_of_engines_that_were_changed(tmp_path):
    def held() -> tuple[int, int]:
        return len(asyncio.all_tasks()), sum(1 for _ in Path("/dev/fd").iterdir())

    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as operator,
        Client.open(net.directory) as client,
    ):
        await operator.swap(SwapRequest(engine="hotstuff"))
        await client.submit(put(b"k", b"v"))
        before = held()
        for engine in ("raft", "pbft", "hotstuff"):
            await operator.swap(SwapRequest(engine=engine, allow_downgrade=True))
            await client.submit(put(b"k", b"v"))
        with anyio.fail_after(60):
            while any(now > then for now, then in zip(held(), before, strict=True)):
                await anyio.sleep(0.05)


async def test_a_change_can_wait_for_a_height(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        report = await operator.swap(SwapRequest(engine="hotstuff", after=20))
        assert not report.live
        assert (await operator.with_pause(report)) == report
        async with Client.open(net.directory) as client:
            while (await client.submit(put(b"k", b"v"))).height <= report.sealed_at:
                pass
        await operator.refresh()
        assert operator.history()[1].sealed_at == report.sealed_at


async def test_a_change_can_wait_for_a_time_and_be_taken_back_until_then(tmp_path, monkeypatch):
    noon = datetime.now(UTC) + timedelta(days=1)
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        report = await operator.swap(SwapRequest(engine="hotstuff", at=noon))
        assert (report.live, report.sealed_at, report.epoch) == (False, 0, 1)
        assert report.from_time is not None
        assert abs(report.from_time - noon) < timedelta(milliseconds=1)
        await operator.cancel_change()
        soon = datetime.now(UTC) + timedelta(seconds=0.5)
        assert (await operator.swap(SwapRequest(engine="hotstuff", at=soon))).live
        assert datetime.now(UTC) >= soon
        await net.stop("n3")
        wait_once_ordered(operator, net, monkeypatch)
        with pytest.raises(Rejected, match=r"n3 does not answer.*preparing, for .*was cancelled"):
            await operator.swap(SwapRequest(engine="pbft", at=noon), timeout=0.5)


async def test_a_request_that_came_too_late_is_refused(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        short = await signed_request(operator, engine="hotstuff", lasts=1)
        async with Client.open(net.directory) as client:
            await client.submit(put(b"k", b"v"))
        with pytest.raises(Rejected, match=f"expired at height {short.request.change.expires}"):
            await operator.carry_out(short)
        long = await signed_request(operator, engine="hotstuff")
        assert (await operator.carry_out(long)).epoch == 1
        assert (await operator.carry_out(long)).epoch == 1, "handing it in again is no harm"
        other = await signed_request(operator, engine="pbft")
        await operator.swap(SwapRequest(engine="raft", allow_downgrade=True))
        with pytest.raises(Rejected, match=r"request superseded: .* the engine raft"):
            await operator.carry_out(other)


async def test_another_operators_change_can_be_taken_back(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        with pytest.raises(Rejected, match="no change is in progress"):
            await operator.cancel_change()
        await net.stop("n3")
        node = net.nodes["n0"]
        node.runtime.changes.order(await signed_request(operator, engine="hotstuff"))
        await net.until_changing()
        await operator.cancel_change()
        await net.until_not_changing()
        report = await operator.swap(SwapRequest(engine="hotstuff", at=10**12, allow_missing=True))
        assert (report.live, report.sealed_at) == (False, 10**12), "a slip of the pen"
        await operator.cancel_change()
        await net.until_not_changing()
        assert (await operator.swap(SwapRequest(engine="hotstuff", allow_missing=True))).live


async def test_a_change_that_has_not_begun_is_taken_back_once_the_log_rules_it_out(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        change = (await signed_request(operator, engine="hotstuff")).request.change.digest()
        await operator.cancel_change(cancel(operator.genesis, change, operator._signing_keys()))
        assert any(node.runtime.replica.changes.is_closed(change) for node in net.nodes.values())


@pytest.mark.full
async def test_a_change_to_an_engine_that_a_member_lacks_is_taken_back(tmp_path):
    def find(name):
        if name == "hotstuff":
            raise EngineError("hotstuff is not installed here")
        return load_engine(name)

    async with loopback_net(tmp_path) as net:
        await net.stop("n2")
        net.adapt = lambda parts: msgspec.structs.replace(parts, find_engine=find)
        await net.start("n2")
        async with Operator.open(net.directory) as operator:
            request = SwapRequest(engine="hotstuff")
            results = await operator.dry_run(await operator.plan(next_engine(request), request))
            problems = {name: answer["problem"] for name, answer in results.items()}
            assert problems == {"n0": None, "n1": None, "n2": "hotstuff is not installed here", "n3": None}
            assert all(results[name]["predicted_pause_ms"] >= 1 for name in ("n0", "n1", "n3"))
            with pytest.raises(Rejected, match=r"n2: not ready: hotstuff is not installed here.*was cancelled"):
                await operator.swap(SwapRequest(engine="hotstuff"))
            assert (await operator.swap(SwapRequest(engine="raft", allow_downgrade=True))).epoch == 1


async def test_a_change_waits_for_members_that_are_down_unless_they_may_be_missing(tmp_path, monkeypatch):
    async with loopback_net(tmp_path) as net:
        await net.stop("n3")
        async with Operator.open(net.directory) as operator:
            with monkeypatch.context() as patient:
                wait_once_ordered(operator, net, patient)
                with pytest.raises(Rejected, match=r"n3 does not answer.*`--allow-missing`.*was cancelled"):
                    await operator.swap(SwapRequest(engine="hotstuff"), timeout=0.5)
                with pytest.raises(Rejected, match=r"n3 does not answer.*`--allow-missing`.*was cancelled"):
                    await operator.raise_limits({"max_key_bytes": 8_192}, timeout=0.5)
            assert (await operator.swap(SwapRequest(engine="hotstuff", allow_missing=True))).epoch == 1
        returned = await net.start("n3")
        async with Client.open(net.directory) as client:
            while returned.runtime.settings.epoch < 1:
                await client.submit(put(b"k", b"v"))


@pytest.fixture
def operator() -> Operator:
    """An operator of a PBFT group, without a connection to it."""
    return Operator(None, PBFT)  # type: ignore[arg-type]


async def test_a_number_that_only_one_replica_reports_is_not_confirmed(operator):
    assert confirmed_value(operator.genesis.config, [7, 9, 10**15, 8]) == 9
    assert confirmed_value(operator.genesis.config, [10**15]) == 0


async def test_unreadable_answers_do_not_end_a_dry_run():
    answers = [AdminResponse(0, body) for body in (b"\xff", b"[]", b'{"problem": null}')]
    answers.append(AdminResponse(0, refusal=Reason.invalid("no")))

    class ByzantineReplicas:
        async def ask(self, *question: object, **options: object) -> dict[str, AdminResponse]:
            return {f"n{index}": answer for index, answer in enumerate(answers)}

    operator = Operator(ByzantineReplicas(), PBFT)  # type: ignore[arg-type]
    results = await operator.dry_run(change_of(PBFT))
    assert [answer["problem"] for answer in results.values()] == [*["its response is malformed"] * 3, "no"]
    with pytest.raises(NotReady, match="no replica responded"):
        await operator.refresh()


@pytest.mark.parametrize("afterwards", [("n0", "n1", "n2", "n3"), ("n4", "n1", "n2", "n3")], ids=["stays", "leaves"])
async def test_a_change_whose_answer_is_lost_may_still_come_and_is_not_sent_again(afterwards):
    names, sent = ("n0", "n1", "n2", "n3"), []
    queries, reachability = AdminQueries(RAFT.config.membership().quorum, names), Reachability(names)
    reachability.on_up(0)

    async def renew_connection() -> None:
        queries.on_down(0)
        reachability.replace(afterwards, [0])

    def send(replica, request) -> bool:
        if replica == 0:
            sent.append(request)
            tasks.start_soon(renew_connection)
        return replica == 0

    replicas = ClientAdmin(queries, send, reachability, None, None, None, lambda: None)  # type: ignore[arg-type]
    async with anyio.create_task_group() as tasks:
        with pytest.raises(ChangePending):  # after a plain `Rejected`, a new key would be deleted
            await Operator(replicas, RAFT)._order(cancel(RAFT, bytes(32), ()))
    assert len(sent) == 1


async def test_a_change_that_only_one_replica_reports_is_not_pending(operator):
    quiet = EpochHistory(0, 5, None, b"", 0, ())
    faulty, honest = replace(quiet, change=b"lie"), replace(quiet, change=b"real")
    assert pending_change(operator.genesis.config, [quiet, quiet, quiet, faulty]) == b""
    assert pending_change(operator.genesis.config, [quiet, honest, honest, faulty]) == b"real"
    assert (
        pending_change(operator.genesis.config, [quiet, replace(honest, epoch=1), replace(honest, epoch=1)]) == b""
    ), "another epoch's"


@pytest.mark.parametrize("reports", [1, 2])
async def test_a_change_that_has_ended_its_epoch_is_under_way_but_cannot_be_cancelled(operator, monkeypatch, reports):
    async def refresh():
        sealed = EpochHistory(0, 5, ChangePhase(ChangeStep.SEALED, "sealed"), b"", 0, ())
        return {f"n{index}": sealed if index < reports else replace(sealed, phase=None) for index in range(4)}

    monkeypatch.setattr(operator, "refresh", refresh)
    assert await operator.is_changing() == (reports == 2), "a single report may be a lie"
    assert not pending_change(operator.genesis.config, (await refresh()).values())


async def test_phases_of_another_epoch_do_not_hide_that_a_change_is_over(operator, monkeypatch):
    sealed = EpochHistory(1, 5, ChangePhase(ChangeStep.SEALED, "sealed"), b"", 0, ())
    monkeypatch.setattr(operator, "refresh", AsyncMock(return_value={"n0": sealed, "n1": sealed}))
    monkeypatch.setattr(operator, "_is_over", AsyncMock(return_value=True))
    assert await operator._outcome(change_of(PBFT), 0) is None


async def test_without_a_key_or_a_cluster_there_is_no_request(tmp_path):
    async with loopback_net(tmp_path) as net:
        shutil.rmtree(net.directory / "operator")
        async with Operator.open(net.directory) as operator:
            with pytest.raises(ConfigurationError, match="no operator key"):
                await operator.swap(SwapRequest(engine="hotstuff"))
    with pytest.raises(NotReady):
        async with Operator.open(net.directory, timeout=1) as operator:
            await operator.refresh()


@pytest.mark.full
async def test_no_request_is_sent_while_another_change_is_pending(tmp_path, monkeypatch):
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        command = await signed_request(second, engine="hotstuff")
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        assert not (await first.swap(SwapRequest(engine="raft", at=tomorrow, allow_downgrade=True))).live
        given: list[OperatorsCommand] = []

        async def give(command: OperatorsCommand) -> None:
            given.append(command)

        with monkeypatch.context() as patched, pytest.raises(Rejected, match="cannot submit the request"):
            patched.setattr(second, "_order", give)
            await second.carry_out(command)
        assert given == [], "a Byzantine member could have it ordered later"
        await first.cancel_change()
        assert (await second.carry_out(command)).live


@pytest.mark.full
async def test_a_request_that_another_one_overtakes_is_refused_for_good(tmp_path, monkeypatch):
    monkeypatch.setattr(operator_module, "SCHEDULED_S", 0.05)
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        command = await signed_request(second, engine="hotstuff")
        node, order = net.nodes["n0"], second._order
        tomorrow = datetime.now(UTC) + timedelta(days=1)

        async def order_too_late(command: OperatorsCommand) -> None:
            if isinstance(command, ProposeChange):
                await first.request_change(
                    lambda config: with_leader_share(config, "n0", 2), ChangeConditions(at=tomorrow)
                )
                await net.until_changing()
            await order(command)

        monkeypatch.setattr(second, "_order", order_too_late)
        with pytest.raises(Rejected, match="which was ordered first; the change was cancelled") as refusal:
            await second.carry_out(command)
        assert refusal.type is Rejected, "it cannot come any more"
        with anyio.fail_after(60):
            while not node.runtime.replica.changes.state.over:
                await anyio.sleep(0.01)
        monkeypatch.undo()
        await first.cancel_change()
        with pytest.raises(Rejected, match="arrived too late"):
            node.runtime.changes.order(command)


@pytest.mark.parametrize(
    ("overtaken_before", "reason"), [("draft", "cannot submit the request"), ("_order", "superseded by another change")]
)
async def test_a_request_without_waiting_is_refused_if_another_change_comes_first(
    tmp_path, monkeypatch, overtaken_before, reason
):
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        go_on, tomorrow = (
            getattr(second, overtaken_before),
            ChangeConditions(at=datetime.now(UTC) + timedelta(days=1)),
        )

        async def be_overtaken(*arguments: object) -> object:
            await first.request_change(lambda config: with_leader_share(config, "n0", 2), tomorrow)
            return await go_on(*arguments)

        monkeypatch.setattr(second, overtaken_before, be_overtaken)
        with pytest.raises(Rejected, match=reason) as refusal:
            await second.request_change(lambda config: with_leader_share(config, "n1", 2), tomorrow, timeout=10)
        assert refusal.type is Rejected, "it cannot come any more"


async def test_two_operators_that_request_the_same_at_once_both_succeed(tmp_path):
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        commands = [
            await signed_request(operator, engine="hotstuff", lasts=lasts)
            for operator, lasts in ((first, 1_000), (second, 2_000))
        ]
        records = []

        async def hand_in(operator, command) -> None:
            records.append(await operator.carry_out(command))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(hand_in, first, commands[0])
            tasks.start_soon(hand_in, second, commands[1])
        assert [(record.epoch, record.engine, record.live) for record in records] == 2 * [(1, "hotstuff", True)]
