"""The hello of a node, in the first epoch and in later ones."""

from __future__ import annotations

import anyio
import msgspec
import pytest

from bftkit.host.network.hello import HelloFactory
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.handshake import LocalIdentity
from bftkit.protocol.wire.shared_settings import PROGRAM_SETTING, shown_settings
from tests.client.epoch_chain import chain_of
from tests.host.network.tcp_members import Cluster, running

FIRST = LocalIdentity(
    cluster="c",
    role="peer",
    name="n0",
    key=SigningKey.generate(),
    nonce=b"",
    config_digest=b"\x01" * 32,
    config=shown_settings({"cluster.engine": b"pbft"}),
)

FIRST_EPOCH = chain_of("pbft", "hotstuff")[0].config


def test_a_hello_has_the_settings_of_the_current_epoch():
    genesis, links = chain_of("pbft", "hotstuff")
    presence = HelloFactory(FIRST, {"cluster.application_name": b"kv"}, tuple)
    presence.enter(genesis.config, FIRST.key)
    assert presence() == FIRST
    presence.enter(links[0].config, FIRST.key)
    later = presence()
    assert (later.name, later.epoch, later.config_digest) == ("n0", 1, links[0].config.digest())
    assert {"cluster.application_name", "engine", "engine_version", "options"} <= dict(later.config).keys()
    assert HelloFactory(FIRST, {"cluster.application_name": b"other"}, tuple)() == FIRST


def test_members_accept_each_other_only_with_equal_settings():
    _, links = chain_of("pbft", "hotstuff")

    def said(application: bytes) -> LocalIdentity:
        presence = HelloFactory(FIRST, {"cluster.application_name": application}, tuple)
        presence.enter(links[0].config, FIRST.key)
        return presence()

    assert said(b"kv") == said(b"kv")
    differing = set(said(b"kv").config) ^ set(said(b"counter").config)
    assert {name for name, _ in differing} == {"cluster.application_name"}


def test_a_hello_has_the_current_key_and_names_the_newer_ones():
    _, links = chain_of("pbft", "hotstuff")
    keys = [SigningKey.generate() for _ in range(3)]
    presence = HelloFactory(FIRST, {}, lambda: keys)
    assert {presence().key for _ in range(4)} == {FIRST.key}
    assert presence().newer_keys == (keys[2], keys[1], keys[0])
    presence.enter(links[0].config, keys[1])
    assert (presence().key, presence().newer_keys) == (keys[1], (keys[2],)), "an older key is no longer used"


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize("secure", [True, False])
@pytest.mark.parametrize("name", ["n0", "n1"], ids=["dials", "accepts"])
@pytest.mark.parametrize("known", range(3), ids=["current", "newest", "older"])
async def test_a_newer_key_is_shown_only_after_a_refusal(tmp_path, secure, name, known):
    cluster = Cluster(tmp_path, ("n0", "n1"), secure=secure)
    keys = (cluster.keys[name], SigningKey.generate(), SigningKey.generate())
    cluster.members[name] = keys[known].public_key
    other = "n1" if name == "n0" else "n0"
    async with running(cluster.transport(name, newer_keys=keys[1:]), cluster.transport(other)) as (_, member):
        for connects in (1, 2, 3):
            with anyio.fail_after(60):
                while member.transport.statistics()[name].connects < connects:
                    await anyio.sleep(0.005)
            member.transport._links[name].connection.close("a test")
        assert sum(each.count for each in member.transport.refusals.latest() if "key mismatch" in each.reason) == known


def test_founders_compare_the_schemas_that_they_began_with():
    def said(schema: bytes, epoch: int) -> LocalIdentity:
        presence = HelloFactory(FIRST, {}, tuple)
        presence.present("Bank", schema)
        presence.enter(msgspec.structs.replace(FIRST_EPOCH, epoch=epoch), FIRST.key)
        return presence()

    assert {name for name, _ in set(said(b"one", 0).config) ^ set(said(b"other", 0).config)} == {PROGRAM_SETTING}
    assert said(b"one", 1) == said(b"other", 1)
