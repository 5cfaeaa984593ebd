"""`ExtendVote`, `VerifyVoteExtension` and the extended commit, with real nodes."""

import pytest

from bftkit.apps.abci import Response
from bftkit.apps.abci.messages import ABSENT, COMMIT
from bftkit.apps.abci.state import address_of
from bftkit.chain.formats.extensions import cometbft_extension_bytes
from bftkit.chain.formats.messages import Extended, has_type
from bftkit.signatures import verify
from tests.apps.abci.call_order import violations
from tests.apps.abci.parts import hold, members, until
from tests.apps.abci.test_unsupported import answer
from tests.chain.inside import driver_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def check_commits(nodes, first):
    """Check each `PrepareProposal` as the Cosmos SDK does, and return the addresses with extensions at each height."""
    keys, extenders = {address_of(key := node.home.key().public_key): key for node in nodes}, {}
    for request in (each for node in nodes for each in node.application.calls("prepare_proposal")):
        votes = request.local_last_commit.votes
        present = [each for each in votes if each.block_id_flag == COMMIT]
        assert not any(
            each.vote_extension or each.extension_signature for each in votes if each.block_id_flag == ABSENT
        )
        if request.height <= first:
            assert not any(each.extension_signature for each in votes)
            continue
        assert [each.validator.address for each in votes] == sorted(keys) and 3 * len(present) > 2 * len(votes)
        for each in present:
            signed = cometbft_extension_bytes("test", request.height - 1, each.vote_extension)
            assert verify(keys[each.validator.address], signed, each.extension_signature)
        extenders[request.height] = {each.validator.address for each in present}
    return extenders


async def test_extensions_begin_at_the_height_that_the_application_sets_and_survive_a_restart(tmp_path):
    async with members(tmp_path, 2, empty_blocks=True) as nodes:
        for node in nodes:
            answer(node, {2: {"consensus_param_updates": {"abci": {"vote_extensions_enable_height": 3}}}})
            await node.start(halt_height=5)
        for node in nodes:
            await node.validator.wait_for_height(5)
        for node in nodes:
            await node.stop()
        for node in nodes:
            await node.start()
        await nodes[0].validator.wait_for_height(8)
        assert {4, 6, 8} <= check_commits(nodes, 3).keys()
        for node in nodes:
            extended = [each.height for each in node.application.calls("extend_vote")]
            assert extended == sorted(set(extended)) and extended[:4] == [3, 4, 5, 6]
            assert violations(node.application.log) == []
        [judged] = [each for each in nodes[0].application.calls("finalize_block") if each.height == 4]
        [request] = [each for each in nodes[0].application.calls("extend_vote") if each.height == 4]
        assert (request.hash, request.time, request.proposed_last_commit) == (
            judged.hash,
            judged.time,
            judged.decided_last_commit,
        )


async def test_a_validator_that_only_catches_up_makes_up_for_withheld_extensions(tmp_path):
    async with members(tmp_path, 4, empty_blocks=True) as nodes:
        *running, late = nodes
        for node in nodes:
            node.edit_genesis(consensus_params={"abci": {"vote_extensions_enable_height": "1"}})
        for node in running:
            await node.start()
        await nodes[0].validator.wait_for_height(3)
        outboxes = driver_of(running[0].validator)._outboxes
        outboxes.send = lambda peers, data, send=outboxes.send: has_type(data, Extended) or send(peers, data)
        await until(lambda: any("extensions" in node.validator.status().waiting_for for node in running[1:]))
        await late.start()
        await nodes[1].validator.wait_for_height(nodes[1].validator.status().height + 6)
        address = address_of(late.home.key().public_key)  # a block can do without it while the withholder leads
        await until(lambda: any(address in extenders for extenders in check_commits(nodes, 1).values()))
        assert all(violations(node.application.log) == [] for node in nodes)


def insist_on_extensions(node):
    """Refuse a block without more than two thirds of its parent's extensions, as `ValidateVoteExtensions` does."""

    def prepare(request, _):
        votes = request.local_last_commit.votes
        is_enough = 3 * sum(each.block_id_flag == COMMIT for each in votes) > 2 * len(votes)
        return {"txs": [] if is_enough or request.height == 1 else [b"too=few"]}

    node.edit_genesis(consensus_params={"abci": {"vote_extensions_enable_height": "1"}})
    node.application.edits["prepare_proposal"] = prepare
    node.application.edits["process_proposal"] = lambda request, _: {"status": 2 if request.txs else 1}


@pytest.mark.parametrize("method", ["extend_vote", "verify_vote_extension"])
async def test_a_slow_answer_about_an_extension_is_awaited(tmp_path, method, caplog):
    async with members(tmp_path, empty_blocks=True) as [node]:
        insist_on_extensions(node)
        _, released = hold(node.application, method)
        await node.start()
        await until(lambda: "has not returned" in caplog.text)
        released.set()
        await node.validator.wait_for_height(3)
        assert [each.height for each in node.application.calls("extend_vote")][:2] == [1, 2]


async def test_an_application_that_ends_during_extend_vote_is_asked_again(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        insist_on_extensions(node)
        node.application.edits["extend_vote"] = lambda *_: Response(exception={"error": b"a panic"})
        await node.start()
        assert "ExtendVote has failed: a panic" in await node.failure()
        node.restart_application()
        insist_on_extensions(node)
        await node.start()
        await node.validator.wait_for_height(3)


async def test_the_chain_outlasts_a_price_feed_for_whose_error_the_sdk_returns_an_empty_extension(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        insist_on_extensions(node)
        answers = [{}]
        node.application.edits["extend_vote"] = lambda _, fields: answers.pop() if answers else fields
        await node.start()
        await node.validator.wait_for_height(3)
        assert violations(node.application.log) == []
