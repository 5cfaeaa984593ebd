"""A backup of a running node is restored, and the restored key does not sign where it may have signed."""

import shutil
from hashlib import sha256

import anyio
import pytest

from bftkit.chain import admit_next_key, inspect_log, restart_genesis, stage_backup, verify_backup
from bftkit.errors import ApplicationError, NotReady
from tests.chain.parts import public_key
from tests.chain.tools.counting import Counting, Finalizing, running, until

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.parametrize("kind", [Counting, Finalizing])
@pytest.mark.parametrize("height", [2, 10])
async def test_an_idle_chain_is_saved_to_its_last_block_and_restarts_from_the_backup(tmp_path, kind, height):
    powers = {1: {public_key(1): 5}} if kind is Counting else None
    async with running(tmp_path, [old := kind(prunes=True, powers=powers)]) as nodes:
        with pytest.raises(NotReady, match="no block yet"):
            await nodes.save(1)
        await nodes.grow(height)
        last = height + (kind is Finalizing)  # an empty block certifies the last result
        await nodes.validators[1].wait_for_height(last)
        summary = verify_backup(path := await nodes.save(1), nodes.genesis)
        assert (summary.header.height, summary.snapshot_height) == (last, 8 if height > 8 else None)
        await nodes.stop()
        stage_backup(path, nodes.config(1, "new"), public_key(1))
        new = kind(powers=powers)
        for _ in range(2):  # the second start restores nothing
            await nodes.start(1, new, "new")
            await nodes.grow(last)
            await nodes.stop()
            new.restore = None
        assert (new.data, nodes.signed[1]) == (old.data, [])
        nodes.genesis = restart_genesis(nodes.config(1, "new"), public_key(1))
        await nodes.start(1, new, "new")
        await nodes.grow(last + 2)


async def test_a_forged_snapshot_is_refused_at_every_start(tmp_path):
    async with running(tmp_path, [Counting()]) as nodes:
        await nodes.grow(6)
        data = (path := await nodes.save(1)).read_bytes()
        await nodes.stop()
        front = data[:-37].replace(b"<1><2>", b"<1><9>")
        path.write_bytes(front + data[-37:-32] + sha256(front).digest())
        stage_backup(path, nodes.config(1, "new"), public_key(1))
        application = Counting()
        for _ in range(2):
            with pytest.raises(ApplicationError, match="snapshot at height 4 is unusable: the certified app hash"):
                async with nodes.opened(1, application, "new") as validator:
                    await validator.wait_for_height(5)


async def test_an_application_that_has_a_state_is_not_overwritten(tmp_path):
    async with running(tmp_path, [application := Counting()]) as nodes:
        await nodes.grow(6)
        stage_backup(await nodes.save(1), nodes.config(1, "new"), public_key(1))
        await nodes.grow(7)
        await nodes.stop()
        with pytest.raises(ApplicationError, match="still has a state at height 7"):
            async with nodes.opened(1, application, "new"):
                pass
        assert application.height == 7


async def test_a_backup_without_a_snapshot_does_not_adopt_a_state_that_it_has_not_checked(tmp_path):
    async with running(tmp_path, [application := Counting()]) as nodes:
        await nodes.grow(3)
        stage_backup(await nodes.save(1), nodes.config(1, "new"), public_key(1))
        await nodes.stop()
        application.data = b"diverged"
        for _ in range(2):
            with pytest.raises(ApplicationError, match="still has a state at height 3"):
                async with nodes.opened(1, application, "new"):
                    pass


async def test_a_pruned_node_without_a_snapshot_says_why_it_has_no_backup(tmp_path):
    async with running(tmp_path, [application := Counting(prunes=True)]) as nodes:
        await nodes.grow(6)
        application.snapshots.clear()
        with pytest.raises(
            NotReady, match="a snapshot at height 3 or later, and one more block; the chain is at height 6"
        ):
            await nodes.save(1, timeout=0.1)


class Paused(Counting):
    """Proposes only the wanted blocks, so that no empty one ends a term for a restored validator."""

    def propose(self, context):
        if context.required and context.height > self.wanted:
            raise RuntimeError("not yet")
        return super().propose(context)


async def test_a_restored_validator_signs_nothing_until_a_later_epoch(tmp_path):
    async with running(tmp_path, [Paused() for _ in range(4)], term_ms=0) as nodes:
        await nodes.grow(5)
        path = await nodes.save(1)
        await nodes.grow(7)
        await nodes.stop(4, 3)
        stage_backup(path, config := nodes.config(4, "new"), public_key(4))

        def lost():
            return [text for _, kind, text in inspect_log(config, public_key(4), last=99).records if kind == "lost log"]

        # With its own answer, it would have a quorum for its barrier and for block 8.
        await nodes.start(4, Counting(), "new")
        await nodes.validators[4].wait_for_height(7)
        assert nodes.validators[4].status().leader is None  # it runs no engine
        for number in (4, 1):
            with anyio.move_on_after(0.4):
                await nodes.validators[number].barrier()
                pytest.fail("the restored node has answered for a log that it lacks")
        assert lost() == ["the key may have voted up to any height"]
        await nodes.start(3, nodes.applications[3])
        await until(lambda: len(lost()) == 2)
        assert lost()[1].endswith("up to 8")
        await nodes.stop(4)
        assert nodes.signed[4] == []

        await nodes.start(4, nodes.applications[4], "new")
        for validator in (nodes.validators[4], nodes.validators[1]):
            await until(lambda each=validator: "restored" in [trouble.code for trouble in each.status().troubles])
        await nodes.grow(8)
        block, certificate = await nodes.validators[4].block(8)
        assert certificate.result.signed_bytes() not in nodes.signed[4]
        assert block.proposer != public_key(4)
        await nodes.stop(3)
        await nodes.grow(10)  # needs its votes
        assert verify_backup(await nodes.save(4), nodes.genesis).header.height == 10


@pytest.mark.slow
async def test_a_restored_validator_that_repeats_a_restart_does_not_vote_again(tmp_path):
    async with running(tmp_path, [Counting() for _ in range(4)], term_ms=0) as nodes:
        await nodes.grow(2)
        path, old = await nodes.save(1), nodes.config(4, "new")
        await nodes.stop()
        nodes.genesis = restart_genesis(nodes.config(4), public_key(4))
        for number in (1, 2, 3, 4):
            await nodes.start(number, nodes.applications[number])
        await nodes.grow(3)
        await nodes.stop()

        stage_backup(path, old, public_key(4))
        restarted, nodes.genesis = nodes.genesis, old.genesis
        async with nodes.opened(4, application := Counting(), "new") as validator:
            await validator.wait_for_height(2)
        nodes.genesis = restart_genesis(old, public_key(4))
        assert nodes.genesis == restarted
        for _ in range(2):
            async with nodes.opened(4, application, "new") as validator:
                assert "has lost its own" in validator.status().waiting_for, "it would sign a second block 3"
        for number in (1, 2, 3):
            await nodes.start(number, nodes.applications[number])
        await nodes.start(4, application, "new")
        await nodes.grow(4)
        assert (await nodes.validators[4].block(3))[1].result.signed_bytes() not in nodes.signed[4]


async def test_a_sole_validator_without_its_log_says_that_it_needs_a_restart(tmp_path):
    async with running(tmp_path, [application := Counting()], term_ms=3_600_000) as nodes:
        await nodes.start(2, Counting())
        await nodes.grow(3)
        await nodes.stop()
        shutil.rmtree(next((tmp_path / "n2").glob("*/log")))
        await nodes.start(1, application, "n2")
        assert "genesis restart" in nodes.validators[1].status().waiting_for


async def test_a_restored_node_that_changes_over_again_does_not_vote_with_its_next_key(tmp_path):
    powers, old, new = {1: {public_key(2): 1}}, public_key(1), public_key(2)
    async with running(tmp_path, [application := Counting(powers=powers)]) as nodes:
        await nodes.grow(1)
        await nodes.stop()
        assert admit_next_key(nodes.config(1), old, new)
        await nodes.start(2, application, "n1")
        await nodes.grow(2)
        path = await nodes.save(2)
        await nodes.grow(3)
        await nodes.stop()

        stage_backup(path, nodes.config(1, "new"), old)  # the copy of the home still has both keys
        assert admit_next_key(nodes.config(1, "new"), old, new)
        await nodes.start(2, Counting(powers=powers), "new")
        await nodes.grow(2)
        assert nodes.validators[2].status().leader is None, "it would certify a second block 3"


@pytest.mark.parametrize("is_rotated", [True, False], ids=["rotated", "replaced"])
@pytest.mark.usefixtures("brief_inquiry")
async def test_the_next_key_of_a_restored_home_has_lost_its_log_too(tmp_path, is_rotated):
    def application():
        return Counting(powers={2: {public_key(1): 1, public_key(5): 9}})

    async with running(tmp_path, [application()]) as nodes:
        await nodes.grow(1 + is_rotated)
        path = await nodes.save(1)
        await nodes.start(5, application())
        await nodes.grow(3)
        await nodes.stop()
        stage_backup(path, config := nodes.config(1, "new"), public_key(1))  # the home's copy has the earlier key
        assert admit_next_key(config, public_key(1), public_key(5)) == is_rotated
        await nodes.start(5, application(), "new")
        if not is_rotated:
            await nodes.start(1, nodes.applications[1])
        await nodes.validators[5].wait_for_height(2)
        assert (nodes.validators[5].status().leader, nodes.signed[5]) == (None, [])
