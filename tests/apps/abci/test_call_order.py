"""Whatever happens in consensus, an application gets its calls in an order that it can rely on."""

from contextlib import asynccontextmanager, closing
from itertools import count, product

import anyio
import pytest
from msgspec.structs import replace

from bftkit.apps.abci import Request
from bftkit.apps.abci.application import AbciApplication
from bftkit.apps.abci.messages import Transactions
from bftkit.apps.abci.store import Database
from bftkit.chain import Block, ProposalContext
from bftkit.chain.formats.block import body_hashes, proposal_bytes
from bftkit.chain.formats.messages import EngineMessage, Proposal
from bftkit.chain.protocol.epoch.references import reference
from bftkit.chain.protocol.leader.proposer import Proposer
from bftkit.core.statement import statement_bytes
from bftkit_pbft.messages import PrePrepare
from tests.apps.abci.call_order import Call, violations
from tests.apps.abci.parts import hold, members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

REFUSAL = {"status": 2}


def with_transaction(block: Block, transaction: bytes) -> Block:
    payload = Transactions(txs=[transaction]).SerializeToString()
    body = payload, block.last_certificate, block.evidence, block.swap_requests
    pieces, consensus = body_hashes(*body)
    return Block(replace(block.header, piece_hashes=pieces, consensus_hash=consensus), *body)


def verdicts(node) -> list[int]:
    return [call.response["status"] for call in node.application.log if call and call.method == "process_proposal"]


class Host:
    """Takes the place of an idle node's validator, and makes the calls that a test chooses."""

    def __init__(self, node, store: Database, template: Block) -> None:
        self._node, self._store, self._template = node, store, template
        self._adapter = node.calls.validate.__self__

    def _block(self, transaction: bytes) -> Block:
        header = replace(self._template.header, height=self._adapter.known.height + 1)
        return with_transaction(replace(self._template, header=header), transaction)

    async def restart(self) -> None:
        """Forget everything that is not stored, while the application lives on."""
        old = self._adapter
        self._node.application.log.append(None)
        self._adapter = AbciApplication(old.connections, old.version, old.genesis, old.chain, self._store)
        self._adapter.mempool = old.mempool
        await self._adapter.tip()

    async def accept(self) -> None:
        assert await self._adapter.validate(self._block(b"decided=1"), ())

    async def accept_rival(self) -> None:
        assert await self._adapter.validate(self._block(b"rival=1"), ())

    async def refuse_rival(self) -> None:
        assert not await self._adapter.validate(self._block(b"invalid"), ())

    async def prepare(self) -> None:
        block = self._block(b"")
        place = block.height, block.time_ms, block.proposer, block.last_certificate
        await self._adapter.propose(ProposalContext(*place, (), 1 << 20, True, (), (), lambda _: False, True))

    async def cancel_prepare(self) -> None:
        await self._cancel(self.prepare, "prepare_proposal")

    async def cancel_accept(self) -> None:
        await self._cancel(self.accept, "process_proposal")

    async def _cancel(self, step, method: str) -> None:
        called, released = hold(self._node.application, method)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(step)
            await called.wait()
            tasks.cancel_scope.cancel()
        del self._node.application.edits[method]
        released.set()
        await self._adapter.connections.consensus.wait_until_idle()

    async def decide(self) -> None:
        await self._adapter.finalize(self._block(b"decided=1"), self._template.last_certificate)


@asynccontextmanager
async def hosting(directory):
    async with members(directory) as [node]:
        await node.start()
        await node.commit(b"a=1")
        template, _ = await node.validator.block(2)
        node.application.save = lambda _: None
        with closing(Database(node.home.data_dir)) as store:
            host = Host(node, store, template)
            await host.restart()
            await host.decide()
            node.application.requests.clear()
            yield node, host


STEPS = Host.accept, Host.accept_rival, Host.refuse_rival, Host.prepare, Host.cancel_prepare, Host.cancel_accept


@pytest.mark.quick("1", "2")
@pytest.mark.parametrize("length", [1, 2, 3, pytest.param(4, marks=pytest.mark.slow)])
async def test_no_sequence_of_rounds_and_restarts_loses_the_writes_of_the_decided_block(tmp_path, length):
    async with hosting(tmp_path) as (node, host):
        for steps in product((*STEPS, Host.restart), repeat=length):
            for step in (*steps, Host.decide):
                await step(host)
        assert violations(node.application.log) == []


@pytest.mark.parametrize(
    "steps",
    [(), (Host.accept,), (Host.prepare, Host.accept), (Host.accept, Host.restart), (Host.refuse_rival, Host.accept)],
)
async def test_a_block_is_judged_again_only_after_an_interruption(tmp_path, steps):
    async with hosting(tmp_path) as (node, host):
        for step in steps:
            await step(host)
        node.application.requests.clear()
        await host.decide()
        assert not node.application.calls("process_proposal")


async def test_a_block_that_was_accepted_is_not_finalized_until_it_is_accepted_again(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.rounds.RETRY_S", 0)
    async with hosting(tmp_path) as (node, host):
        await host.accept()
        await host.refuse_rival()
        await host.restart()
        refusals = iter([REFUSAL, {}, REFUSAL])
        node.application.edits["process_proposal"] = lambda _, own: next(refusals, own)
        await host.decide()
        assert violations(node.application.log) == []


@pytest.mark.slow
async def test_a_block_that_is_refused_for_good_is_finalized_once_the_application_has_ended(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        node.edit_config("leader_timeout_ms = 400", "leader_timeout_ms = 60000")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("bftkit.chain.runtime.caller.STOP_TIMEOUT_S", 0.01)
            validate = AbciApplication.validate

            async def with_rival(adapter, block, pending) -> bool:
                is_valid = await validate(adapter, block, pending)
                node.application.edits["process_proposal"] = lambda *_: REFUSAL
                await validate(adapter, with_transaction(block, b"rival=1"), pending)
                return is_valid

            patch.setattr(AbciApplication, "validate", with_rival)
            await node.start()
            await node.rpc("broadcast_tx_sync", tx=b"a=1")
            await until(lambda: "has accepted block 1 and now refuses it" in caplog.text)
            await node.stop()
            caplog.clear()
            await node.start()
            await until(lambda: "has accepted block 1 and now refuses it" in caplog.text)
            assert not node.application.calls("finalize_block")
            node.application.crash()
            assert "closed the connection" in await node.failure()
        node.restart_application()
        node.application.edits["process_proposal"] = lambda request, own: REFUSAL if request.height == 1 else own
        await node.start()
        await node.validator.wait_for_height(2)


async def test_a_final_block_that_was_never_accepted_is_finalized(tmp_path, caplog):
    async with hosting(tmp_path) as (node, host):
        await host.accept_rival()
        await host.refuse_rival()
        node.application.edits["process_proposal"] = lambda *_: REFUSAL
        await host.decide()
        assert node.application.state["height"] == 4
        assert "refuses block 4, which is final" in caplog.text


def show_rivals(monkeypatch, key: bytes) -> None:
    """Let a leader of PBFT show its block and an invalid rival at later positions, and propose the block only later."""
    publish, shown_at = Proposer.publish, {}

    def with_rival(self, state, epoch) -> bool:
        context, ordering = self._context, epoch.ordering
        settings, sign, send = context.settings, context.signing.signature, context.outputs.send
        own = epoch.proposals.candidates.get(epoch.proposals.draft)
        if settings.key != key or own is None or not own.is_accepted:
            return publish(self, state, epoch)
        if own.block.hash not in shown_at:
            shown_at[own.block.hash] = context.clock.now
            blocks = own.block, with_transaction(own.block, b"invalid")
            for position, block in enumerate(blocks, ordering.progress.position + 2):
                message = PrePrepare(ordering.view, position, reference(block.header))
                signature = sign(statement_bytes(ordering.domain, message.statement()))
                data = ordering.codec.encode(replace(message, signature=signature))
                send(state.validators.keys, EngineMessage(ordering.epoch, data))
                signature = sign(proposal_bytes(settings.genesis.hash, block.height, block.hash))
                send(state.validators.keys, Proposal(block, signature))
        has_waited = context.clock.now >= shown_at[own.block.hash] + settings.timeout_ms // 2
        return has_waited and publish(self, state, epoch)

    monkeypatch.setattr(Proposer, "publish", with_rival)


async def test_a_byzantine_leaders_refused_rival_costs_no_writes(tmp_path, monkeypatch):
    async with members(tmp_path, 4, empty_blocks=True) as (byzantine, *correct):
        show_rivals(monkeypatch, byzantine.home.key().public_key)
        for node in (byzantine, *correct):
            await node.start()
        await until(lambda: all(REFUSAL["status"] in verdicts(node) for node in correct))
        height = max(node.validator.status().height for node in correct) + 2
        for node in correct:
            await node.validator.wait_for_height(height)
            assert violations(node.application.log) == []


@pytest.mark.quick("hotstuff")
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
async def test_refusals_view_changes_restarts_and_catching_up_keep_the_order(tmp_path, engine):
    async with members(tmp_path, 4, empty_blocks=True) as nodes:
        choosy, leaving, *_ = nodes
        for node in nodes:
            node.edit_genesis(bftkit={"engine": engine, "block_interval_ms": 20})
            node.edit_config('engine = "pbft"', "")
        choosy.application.edits["process_proposal"] = lambda request, own: own if request.hash[0] % 2 else REFUSAL
        numbers = count()
        leaving.application.edits["prepare_proposal"] = lambda _, own: own if next(numbers) else {"txs": [b"invalid"]}
        for node in nodes:
            await node.start()
        await leaving.validator.wait_for_height(3)
        await leaving.stop()
        await choosy.validator.wait_for_height(leaving.application.state["height"] + 3)
        await leaving.start()
        height = choosy.validator.status().height + 2
        for node in nodes:
            await node.validator.wait_for_height(height)
            assert violations(node.application.log) == []


def call(method: str, response=None, **fields) -> Call:
    return Call(method, getattr(Request(**{method: fields}), method), response or {})


START = call("info", {"last_block_height": 1})
ACCEPTED = call("process_proposal", {"status": 1}, height=2, hash=b"A")
DECIDED = call("finalize_block", height=2, hash=b"A")


@pytest.mark.parametrize(
    ("calls", "problem"),
    [
        ([START, ACCEPTED, call("process_proposal", REFUSAL, height=2, hash=b"B"), DECIDED], "lost its writes"),
        ([START, ACCEPTED, None, START, call("prepare_proposal", height=2), DECIDED], "lost its writes"),
        ([START, ACCEPTED, call("finalize_block", height=2, hash=b"A", txs=[b"a"])], "with other fields"),
        ([START, call("prepare_proposal", height=3)], "height 3 after block 1"),
        ([START, DECIDED, DECIDED], "no run IFF"),
        ([START, call("init_chain"), call("offer_snapshot")], "no run IGO"),
    ],
)
async def test_the_model_finds_each_kind_of_violation(calls, problem):
    [found] = violations(calls)
    assert problem in found
