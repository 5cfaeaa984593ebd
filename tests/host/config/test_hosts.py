"""Every spelling of a host has the same meaning."""

import socket

import pytest

from bftkit import ConfigurationError, Rejected
from bftkit.admin.cluster_dir import check_addresses
from bftkit.admin.node_dir import listen_for
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.host.config.schema import is_wildcard, split_address
from bftkit.host.network.listener import host_and_port


@pytest.mark.parametrize("host", ["localhost", "LocalHost", "localhost.", "[0:0::1]", "[::ffff:127.0.0.1]"])
def test_a_node_on_loopback_listens_only_there_and_resolves(host):
    assert listen_for(f"{host}:7000") == ""
    assert socket.getaddrinfo(*host_and_port(f"{host}:7000")) == socket.getaddrinfo(*split_address(f"{host}:7000"))


def test_other_hosts_keep_their_meaning():
    assert listen_for("localhost.example:7000") == "0.0.0.0:7000"
    assert host_and_port("db1.example.:7000") == ("db1.example.", 7000)
    assert is_wildcard("[0::0]:7000")


@pytest.mark.parametrize(
    ("one", "other"), [("db1", "DB1."), ("[fd00::a]", "[FD00:0::A]"), ("bücher.example", "xn--bcher-kva.example")]
)
def test_two_members_cannot_share_an_address(tmp_path, one, other):
    with pytest.raises(ConfigurationError, match="used twice"):
        write_testnet(tmp_path, NewCluster(engine="raft", machines={"a": f"{one}:7000", "b": f"{other}:7000"}))
    with pytest.raises(Rejected, match="another member"):
        check_addresses("b", f"{other}:7000", f"{other}:7001", [f"{one}:7000"])
    check_addresses("b", f"{other}:7002", f"{other}:7003", [f"{one}:7000"])
