"""One of four organizations tries to stop the other three from changing the group, as it would before its expulsion."""

import json
from functools import partial
from unittest.mock import patch

import anyio
import pytest
from msgspec.structs import replace

from bftkit import EngineChoice, Member, Rejected, load_engine
from bftkit.admin.member_changes import with_leader_share
from bftkit.admin.operator import Operator
from bftkit.cli.main import FINE, run
from bftkit.client.admin_messages import ChangePhase, ChangeStep
from bftkit.client.reconfigure import MAX_HEIGHTS_PER_SECOND, ChangeConditions, with_limits
from bftkit.host.network.credentials import read_operator_keys
from bftkit.protocol.reconfig.commands import ProposeChange
from tests.trust.test_hostile_organization import TIMEOUT_S, Attack, Diaries, attacked, until

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.slow]


@pytest.fixture
def anyio_backend():
    return "asyncio"


async def signed_by_three(attack: Attack, operator: Operator) -> ProposeChange:
    request = await operator.draft(partial(with_leader_share, name="acme-1", share=2), ChangeConditions())
    return request.signed(
        [key for name in ("bolt", "cora") for key in read_operator_keys(attack.root / name)]
    ).command()


async def test_it_cannot_block_a_request_with_a_change_that_never_completes():
    async with attacked(governs=True) as attack, Operator.open(attack.root / "acme", timeout=TIMEOUT_S) as operator:
        await attack.calls.call(Diaries.swap, replace(EngineChoice.of(load_engine("pbft")), name="missing"))
        await until(lambda: all(each.replica.readiness.problem for each in attack.honest))
        await operator.wait_until_idle(0.1)
        assert (await operator.carry_out(await signed_by_three(attack, operator), timeout=TIMEOUT_S)).epoch == 1


async def test_it_cannot_outrun_a_request_or_refuse_to_be_ready():
    async with attacked() as attack, Operator.open(attack.root / "acme", timeout=TIMEOUT_S) as operator:
        command = await signed_by_three(attack, operator)
        with (
            patch.object(attack.member.replica.readiness, "_vote_ready"),
            patch.object(attack.member.changes, "phase", return_value=ChangePhase(ChangeStep.NOT_READY, "never")),
            patch("bftkit.admin.operator.UNREADY_S", -1),
        ):
            assert (await operator.carry_out(command, timeout=TIMEOUT_S)).epoch == 1
        assert command.request.change.expires > 86_400 * MAX_HEIGHTS_PER_SECOND


async def test_it_cannot_block_changes_with_leader_shares_that_the_engine_cannot_run():
    async with attacked("hotstuff", governs=True) as attack:
        await attack.calls.call(Diaries.share, "dune-1", 8)
        await until(lambda: all(each.settings.epoch or each.replica.readiness.problem for each in attack.honest))
        assert [each.replica.readiness.problem for each in attack.honest] == [""] * 3
        async with Operator.open(attack.root / "acme", timeout=TIMEOUT_S) as operator:
            await operator.plan(partial(with_limits, limits={"max_answer_bytes": 1 << 25}), ChangeConditions())


async def test_it_cannot_invalidate_a_request_with_new_epochs_during_a_pause():
    async with attacked(governs=True) as attack, Operator.open(attack.root / "acme", timeout=TIMEOUT_S) as operator:
        for name in ("acme", "bolt"):
            assert await anyio.to_thread.run_sync(run, ["org", "pause", "--cluster", str(attack.root / name)]) == FINE
        with pytest.raises(Rejected, match="your own organization"):
            await operator.pause_governing("bolt", 0)
        command = await signed_by_three(attack, operator)
        await attack.calls.call(Diaries.share, "dune-1", 2)
        await until(lambda: len(attack.member.replica.governing._votes) >= 2)
        assert (await operator.carry_out(command, timeout=TIMEOUT_S)).epoch == 1
        await operator.pause_governing("acme", 0)
        await until(lambda: all(each.settings.epoch == 2 for each in attack.honest))


async def test_it_cannot_keep_a_seat_under_the_name_of_another_organization(capsys):
    async with attacked(governs=True) as attack:
        arguments = ["cluster", "prepare", "spare", "--json", "--cluster", str(attack.root / "dune")]
        assert await anyio.to_thread.run_sync(run, arguments) == FINE
        report = json.loads(capsys.readouterr().out)
        key, admission = bytes.fromhex(report["public_key"]), bytes.fromhex(report["admission"])
        with pytest.raises(Rejected, match="invalid admission"):
            await attack.calls.call(Diaries.admit, Member("spare", key, authority="acme"), admission)
        await attack.calls.call(Diaries.admit, own := Member("spare", key, authority="dune"), admission)
        await until(lambda: all(each.settings.genesis.config.learners == (own,) for each in attack.honest))
