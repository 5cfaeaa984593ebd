"""The addresses in a node's file: their defaults, and what is refused."""

import msgspec
import pytest

from bftkit.host.config.addresses import own_addresses
from bftkit.host.config.loader import NodeSection, load_node_config, render_genesis
from tests.host.config.test_loader import ENGINES, directory, genesis, member, only_problem

__all__ = ["directory"]


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, ("127.0.0.1:7000", "127.0.0.1:7000", "127.0.0.1:7100", "127.0.0.1:7100")),
        ({"address": "db:5"}, ("db:5", "db:5", "db:6", "db:6")),
        ({"listen": "0.0.0.0:9"}, ("127.0.0.1:7000", "0.0.0.0:9", "127.0.0.1:7100", "0.0.0.0:10")),
        ({"address": "[::1]:5", "client_address": "lb:80"}, ("[::1]:5", "[::1]:5", "lb:80", "lb:80")),
        ({"address": "nat:5", "listen": "*:1", "client_listen": "*:7"}, ("nat:5", "*:1", "nat:6", "*:7")),
        ({"name": "late", "listen": "0.0.0.0:1"}, ("", "0.0.0.0:1", "", "0.0.0.0:2")),
        ({"name": "late", "listen": "db:1"}, ("db:1", "db:1", "db:2", "db:2")),
    ],
)
def test_defaults(keys, expected):
    assert msgspec.structs.astuple(own_addresses(NodeSection(**{"name": "n0"} | keys), genesis())) == expected


@pytest.mark.parametrize(
    ("lines", "key", "words"),
    [
        ('address = "0.0.0.0:1"', "node.address", "use it only for `listen`"),
        ('listen = "db"', "node.listen", "host:port"),
        ('listen = "db:1"\nclient_listen = "db:1"', "node", "a different port"),
        ('address = "db:65535"', "node", "a different port"),
        ('[peers]\nn1 = "db"', "peers.n1", "host:port"),
        ('[peers]\nn1 = ""', "peers.n1", "host:port"),
        ('[peers]\ndb.one = "db:1"', "peers.db", "quote names that contain a dot"),
    ],
)
def test_wrong_addresses_are_reported_at_their_key(directory, lines, key, words):
    problem = only_problem(directory, node=f'[node]\nname = "n0"\n{lines}')
    assert problem.key == key
    assert words in problem.message


def test_a_genesis_needs_no_addresses_but_a_node_needs_its_own(directory):
    members = tuple(member(number, peer_address="", client_address="") for number in range(4))
    text = render_genesis(msgspec.structs.replace(genesis(), members=members))
    assert "n0 has no address" in only_problem(directory, genesis=text).message
    (directory / "bftkit.toml").write_text('[node]\nname = "n0"\naddress = "db:1"\n[peers]\nn1 = "other:1"')
    assert load_node_config(directory, ENGINES).peers == {"n1": "other:1"}
