"""Every spelling of a host has the same meaning."""

import socket

import pytest

from bftkit.addresses import is_wildcard, split_address
from bftkit.ops.addresses import Address


@pytest.mark.parametrize("host", ["localhost", "LocalHost", "localhost.", "[0:0::1]", "[::ffff:127.0.0.1]"])
def test_every_spelling_of_loopback_resolves(host):
    assert socket.getaddrinfo(*split_address(f"{host}:7000"))


def test_other_hosts_keep_their_meaning():
    assert split_address("db1.example.:7000") == ("db1.example.", 7000)
    assert is_wildcard(split_address("[0::0]:7000")[0])
    assert not is_wildcard("localhost")


@pytest.mark.parametrize("host", ["*", "0.0.0.0", "[::]", "[::FFFF:0.0.0.0]"])
def test_the_tools_know_every_wildcard_that_a_validator_accepts(host):
    assert Address.parse(f"{host}:7000").local().is_loopback
