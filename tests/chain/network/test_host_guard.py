"""An HTTP port answers to the names that no stranger can point at it."""

import pytest

from bftkit import SigningKey
from bftkit.chain import Genesis, HostGuard, ValidatorConfig
from bftkit.errors import ConfigurationError

GENESIS = Genesis("hosts", {SigningKey.generate().public_key: 1})
CONFIG = ValidatorConfig(GENESIS, "data", advertise="peers.example.org:26656", host_names=["API.example.org"])


@pytest.mark.parametrize(
    "header",
    [
        None,
        "192.0.2.1:80",
        "[::ffff:192.0.2.1]:80",
        "[::1]",
        "LocalHost.:80",
        "bftkit-n0",
        "bftkit-n0.chain.svc",
        "bftkit-n0.chain.svc.cluster.local.:26657",
        "host.docker.internal",
        "api.example.org.:443",
        "peers.example.org",
        "private.example.org",
    ],
)
def test_own_names_are_admitted(header):
    assert HostGuard.for_node(CONFIG, "private.example.org:8080").admits(header)


@pytest.mark.parametrize("listen", ["127.0.0.1:80", "0.0.0.0:80", "*:80", "192.0.2.1:80"])
def test_other_domains_are_refused_on_every_interface(listen):
    foreign = ["other.example", "other.example.:80", "127.0.0.1.other.example", "localhost.other.example", "a.b-svc"]
    foreign += ["a.internal.example", "x.api.example.org", "example.org", "other.local", "", ".", "["]
    assert [header for header in foreign if HostGuard.for_node(CONFIG, listen).admits(header)] == []


@pytest.mark.parametrize("names", ["a.example", None, [1], ["a.example:80"], ["https://a.example"], ["*.example"]])
def test_a_setting_that_could_never_match_is_refused(names):
    with pytest.raises(ConfigurationError, match="host_names"):
        ValidatorConfig(GENESIS, "data", host_names=names)
