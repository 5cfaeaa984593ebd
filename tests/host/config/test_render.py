"""Written configuration files load as the same settings, and describe every key."""

import re
import tomllib
from datetime import UTC, datetime

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.epoch import Limits
from bftkit.host.config.genesis_schema import (
    ClusterSection,
    EpochSection,
    GenesisConfig,
    LimitsSection,
    MemberSection,
    OperatorsSection,
    SlotsSection,
    StartSection,
)
from bftkit.host.config.node_schema import NodeFile, NodeSection, SignerSection
from bftkit.host.config.render import (
    consensus_settings,
    render_genesis,
    render_node,
    toml_key,
    toml_value,
    type_in_words,
)
from bftkit.host.config.schema import meta_of


def member(number):
    return MemberSection(
        name=f"n{number}",
        peer_address=f"127.0.0.1:{7000 + number}",
        client_address=f"127.0.0.1:{7100 + number}",
        public_key=bytes([number + 1] * 32).hex(),
    )


GENESIS = GenesisConfig(
    cluster=ClusterSection(id="testnet"),
    engine_options={"timeout_ms": 5},
    members=tuple(map(member, range(4))),
    epochs=(
        EpochSection(from_height=500, engine="hotstuff", engine_options={"timeout_ms": 7}),
        EpochSection(from_time=datetime(2030, 1, 31, 12, tzinfo=UTC), engine="pbft"),
        EpochSection(from_slot=3_000_000, engine="pbft"),
    ),
    slots=SlotsSection(origin=datetime(2030, 1, 1, tzinfo=UTC)),
)


@pytest.mark.full
@given(st.text(st.characters(codec="utf-8", exclude_categories=["Cs"])))
def test_any_text_is_written_as_toml(text):
    assert tomllib.loads(f"{toml_key(text)} = {toml_value(text)}") == {text: text}


@pytest.mark.parametrize("value", [True, False, 0, -7, 1.5, 1e300, [], [1, "a"], {"a b": {"c": [False]}}])
def test_values_are_written_as_toml(value):
    assert tomllib.loads(f"k = {toml_value(value)}")["k"] == value


def test_toml_has_no_none():
    with pytest.raises(TypeError):
        toml_value(None)


def test_a_written_genesis_is_the_same_settings():
    content = tomllib.loads(render_genesis(GENESIS))
    assert msgspec.convert(content, GenesisConfig) == GENESIS


def test_a_written_node_file_is_the_same_settings():
    node = NodeFile(node=NodeSection(name="n0", data='with "quotes" and \\'))
    assert msgspec.convert(tomllib.loads(render_node(node)), NodeFile) == node


def test_written_files_explain_every_key_and_when_a_change_applies():
    restored = msgspec.structs.replace(GENESIS, start=StartSection(height=7))
    text = render_genesis(restored) + render_node(
        NodeFile(node=NodeSection(name="n0"), signer=SignerSection(address="unix:s"))
    )
    joined = text.replace("\n# ", " ")
    tables = [table.type for file in (GenesisConfig, NodeFile) for table in msgspec.structs.fields(file)]
    sections = [table for table in tables if isinstance(table, type) and issubclass(table, msgspec.Struct)]
    for section in (*sections, MemberSection, EpochSection):
        for field in msgspec.structs.fields(section):
            meta = meta_of(field.type)
            assert meta.description.endswith("."), field.name
            applies = (meta.extra or {})["applies"]
            assert re.search(rf"{re.escape(meta.description)} \([^()]*{applies}\)", joined), field.name


def test_a_comment_names_the_range_of_its_key():
    text = render_node(NodeFile(node=NodeSection(name="n0"))).replace("\n# ", " ")
    assert "is full. (at least 65536, at most 4294967296, restart)" in text


def test_a_written_genesis_says_how_a_running_cluster_is_changed():
    text = render_genesis(GENESIS).replace("\n# ", " ")
    assert "To change a running cluster, use `bftkit engine swap`, `bftkit cluster add`" in text
    assert "proposes a hot swap if you change the engine here" in text


@pytest.mark.parametrize(
    ("annotation", "words"),
    [(bool, "true or false"), (int | None, "an integer"), (int | str, "an integer or a string"), (list, "list")],
)
def test_types_in_words(annotation, words):
    assert type_in_words(annotation) == words


def test_the_limits_of_the_file_are_the_limits_of_the_replica():
    assert LimitsSection().limits() == Limits()
    assert LimitsSection(authority_bytes=5).limits() == Limits(authority_bytes=5)


def changed(**sections):
    return dict(consensus_settings(msgspec.structs.replace(GENESIS, **sections)))


def test_members_compare_what_they_must_agree_on():
    settings = dict(consensus_settings(GENESIS))
    assert settings["cluster.id"] == '"testnet"'
    assert settings["engine_options.timeout_ms"] == "5"
    assert settings["members.n2.leader_share"] == "1"
    assert list(settings) == sorted(settings)
    assert changed(engine_options={"timeout_ms": 6}) != settings
    assert changed(limits=LimitsSection(checkpoint_interval=64)) != settings
    assert changed(members=GENESIS.members[:3]) != settings
    assert changed(operators=OperatorsSection(keys=("ab" * 32,))) != settings


def test_a_replica_may_move_and_members_may_be_listed_in_any_order():
    moved = msgspec.structs.replace(GENESIS.members[0], peer_address="10.0.0.9:7000", client_address="10.0.0.9:7001")
    assert changed(members=(*reversed(GENESIS.members[1:]), moved)) == dict(consensus_settings(GENESIS))


def test_members_need_not_have_the_same_plans():
    assert changed(epochs=(), slots=SlotsSection()) == dict(consensus_settings(GENESIS))


def test_the_case_of_a_key_does_not_matter():
    loud = tuple(msgspec.structs.replace(entry, public_key=entry.public_key.upper()) for entry in GENESIS.members)
    assert changed(members=loud) == dict(consensus_settings(GENESIS))
