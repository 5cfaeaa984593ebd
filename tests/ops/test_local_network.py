"""`up`, `down` and `node run` with real processes."""

import json
import urllib.request

import pytest

from bftkit.cli.applications import kind_of
from tests.ops.networks import CLASS, FACTORY, eventually

pytestmark = pytest.mark.processes


def test_a_class_answers_over_http_with_the_token_of_its_testnet(networks):
    (home,) = networks(*CLASS, validators=1).homes
    headers = {"Authorization": f"Bearer {(home.path / 'tokens.secret').read_text().strip()}"}
    url = f"{kind_of(home).addresses(home)['http']}/calls/add"
    request = urllib.request.Request(url, b'{"number": 5}', headers | {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
        assert "5" in json.dumps(json.load(answer))


def test_a_factory_runs_until_it_is_stopped(networks):
    network = networks(*FACTORY, validators=1)
    (home,) = network.homes
    eventually((home.path / "height").exists)
    assert home.pid() == network.pid(home)
    assert network.stop() == [home]
    assert (network.exit_code(home), home.is_running(), home.pid()) == (0, False, None)
