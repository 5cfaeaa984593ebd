"""A running validator names a rotten block, and gets it back from a peer."""

from contextlib import aclosing
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from bftkit import Genesis, SigningKey, Validator, ValidatorConfig
from bftkit.chain.protocol.health.trouble import TroubleCode
from bftkit.chain.protocol.sync.repair import Repairs
from bftkit.errors import BlockDamaged, NotReady
from tests.chain.monitoring.test_reporter import until
from tests.chain.test_validator import Notary

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.full]

LAST = 6
KEY, OTHER = SigningKey(b"1" * 32), SigningKey(b"2" * 32)
GENESIS = Genesis("rot", {KEY.public_key: 1})


def new_notary() -> Notary:
    notary = Notary()
    notary.pool = [b"<payload %d>" % height for height in range(1, LAST + 1)]
    return notary


def validator_at(folder: Path, notary: Notary) -> Validator:
    settings = {"listen": "127.0.0.1:0", "allowed_peers": [OTHER.public_key], "leader_timeout_ms": 200}
    return Validator(ValidatorConfig(GENESIS, folder / "old", **settings), KEY, notary)


def follower_of(validator: Validator, folder: Path, notary: Notary) -> Validator:
    return Validator(ValidatorConfig(GENESIS, folder / "new", seeds=[validator.address]), OTHER, notary)


def rot(folder: Path) -> None:
    [file] = folder.glob("old/*/blocks.db")
    file.write_bytes(file.read_bytes().replace(b"<payload 3>", b"<payload 2>"))


def damage_of(validator: Validator) -> list[str]:
    return [each.text for each in validator.status().troubles if each.code is TroubleCode.DAMAGED_BLOCK]


@pytest.mark.usefixtures("brief_inquiry")
async def test_a_rotten_block_that_no_peer_has_is_named_and_blamed_on_no_peer(tmp_path, caplog):
    async with validator_at(tmp_path, notary := new_notary()) as old:
        await old.wait_for_height(LAST)
    rot(tmp_path)
    async with validator_at(tmp_path, notary) as old, follower_of(old, tmp_path, Notary()) as new:
        old.export_metrics(registry := CollectorRegistry())
        await new.wait_for_height(2)
        await until(lambda: damage_of(old))
        with pytest.raises(BlockDamaged, match=r"block 3 in blocks\.db"):
            await old.block(3)
        with pytest.raises(BlockDamaged):
            _ = [part async for part in old.backup()]
        assert "no peer has supplied a copy" in damage_of(old)[0]
        assert await old.block(4) == notary.final[3]
        labels = {"chain_id": "rot", "kind": "damaged-block"}
        assert registry.get_sample_value("bftkit_chain_faults_total", labels) == 1
    assert "cannot send" not in caplog.text


async def test_a_backup_that_finds_damage_says_to_repeat_it(tmp_path, monkeypatch):
    monkeypatch.setattr(Repairs, "has_failed", lambda *_: False)  # however slow the machine is
    async with validator_at(tmp_path, notary := new_notary()) as old:
        await old.wait_for_height(LAST)
    rot(tmp_path)
    async with validator_at(tmp_path, notary) as old:
        with pytest.raises(NotReady, match=r"block 3 .* repeat the backup"):
            _ = [part async for part in old.backup()]


@pytest.mark.parametrize("reader", ["the application", "the user", pytest.param("nobody", marks=pytest.mark.slow)])
@pytest.mark.usefixtures("brief_inquiry")
async def test_a_rotten_block_comes_back_from_a_full_node(tmp_path, reader):
    notary, copy = new_notary(), Notary()
    async with validator_at(tmp_path, notary) as old, follower_of(old, tmp_path, copy) as new:
        await new.wait_for_height(LAST)
    rot(tmp_path)
    application = Notary() if reader == "the application" else notary
    async with validator_at(tmp_path, application) as old, follower_of(old, tmp_path, copy):
        if reader == "the user":
            await until(lambda: old.status().peers)
            assert await old.block(3) == notary.final[2]
        async with aclosing(old.events()) as events:
            while (await anext(events)).kind != "repaired-block":
                pass
        await old.wait_for_height(LAST)
        assert not damage_of(old)
    async with validator_at(tmp_path, notary) as old:
        assert await old.block(3) == notary.final[2]
