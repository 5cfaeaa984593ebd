"""The alerts and the dashboard read what a validator exports, and the command writes them."""

import json
import re

import anyio
import httpx
import pytest
import yaml  # type: ignore[import-untyped]
from prometheus_client.parser import text_string_to_metric_families

from bftkit import Node
from bftkit.chain import Genesis, ValidatorConfig
from bftkit.chain.monitoring.measured_metrics import RARE_FAULTS
from bftkit.cli.main import run
from bftkit.ops import alert_rules, dashboard
from bftkit.ops.monitoring.alerts import ALERTS
from docs.generators import metrics
from tests.apps.replicated.http.parts import PATIENCE_S, Market, site_at
from tests.chain.test_validator import KEY, NoPeers
from tests.docs.pages import ROOT
from tests.ops.networks import CLASS, new_testnet

NAME = r"\b(?:bftkit|process)_\w+"


def queries() -> list[str]:
    board = dashboard()
    panels = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
    choices = [each["query"] for each in board["templating"]["list"][1:]]
    return [
        *(each.query for each in ALERTS),
        *panels,
        *choices,
        *(each["expr"] for each in board["annotations"]["list"]),
    ]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.network
async def test_every_name_and_label_in_an_alert_or_a_panel_is_served_at_the_monitor_port(tmp_path):
    genesis = Genesis("watched", {KEY.public_key: 1}, engine="hotstuff")
    config = ValidatorConfig(genesis, tmp_path, workers=0, monitor="127.0.0.1:0")
    async with Node(config, KEY, Market(), transport=NoPeers()) as node, site_at(node) as site:
        await site.call("who")
        async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE_S) as http:
            text = ""
            while 'bftkit_chain_live{chain_id="watched"} 1' not in text:  # a slow machine may block the loop
                text = (await http.get(f"http://{node.validator.monitor_address}/metrics")).text
                await anyio.sleep(0.01)
    families = list(text_string_to_metric_families(text))
    samples = [each for family in families for each in family.samples]
    assert len({(each.name, *sorted(each.labels.items())) for each in samples}) == len(samples)
    assert all(each.labels["chain_id"] == "watched" for each in samples if each.name.startswith("bftkit"))

    used = {name for query in queries() for name in re.findall(NAME, query)}
    served = {each.name for each in samples} | {each.name for each in families if each.type == "gauge"}
    if "process_open_fds" not in served:  # only Linux has these
        used = {name for name in used if name.startswith("bftkit")}
    assert len(used) > 30
    assert used - served == set()
    labels = {name for each in samples for name in each.labels} | {"job", "instance"}
    for query in queries():
        lists = re.findall(r"\b(?:by|on) \((.*?)\)", query)
        assert {*re.findall(r"(\w+)[=!]~?\"", query), *re.findall(r"\w+", " ".join(lists))} <= labels, query
    described = set(re.findall(r"^\| `(\w+?)(?:_total)?` ", metrics.metrics("bftkit_"), re.MULTILINE))
    assert described == {each.name for each in families if each.name.startswith("bftkit")}


def test_each_kind_of_fault_in_an_alert_is_reported_by_the_code_and_starts_at_zero():
    kinds = {kind for each in ALERTS for found in re.findall('kind=~"(.*?)"', each.query) for kind in found.split("|")}
    assert kinds == set(RARE_FAULTS)
    files = [path for path in (ROOT / "src/bftkit/chain").rglob("*.py") if path.stem != "measured_metrics"]
    code = "".join(path.read_text(encoding="utf-8") for path in files)
    assert [kind for kind in kinds if f'"{kind}"' not in code] == []


def test_each_rule_says_what_to_do():
    rules = [rule for group in alert_rules()["groups"] for rule in group["rules"] if "alert" in rule]
    described = {rule["alert"]: rule["annotations"]["description"] for rule in rules}
    assert described == {each.name: each.remedy for each in ALERTS}


def test_the_command_scrapes_homes_and_targets_and_keeps_an_operators_changes(tmp_path, capsys):
    homes, out = new_testnet(tmp_path / "net", *CLASS, validators=2), tmp_path / "a" / "b"
    command = ["config", "monitoring", str(out), str(tmp_path / "net"), "--target", "[::1]:7", "--json"]
    assert run(command) == run(command) == 0
    files = json.loads(capsys.readouterr().out.splitlines()[-1])
    [job] = yaml.safe_load((out / "prometheus.yml").read_text())["scrape_configs"]
    scraped = {each["labels"]["instance"]: f"http://{each['targets'][0]}" for each in job["static_configs"]}
    assert scraped == {"[::1]:7": "http://[::1]:7"} | {home.name: home.monitor_url() for home in homes}
    alerts = tmp_path / files["alerts"]
    assert yaml.safe_load(alerts.read_text()) == alert_rules()
    assert json.loads((tmp_path / files["dashboard"]).read_text()) == dashboard()

    alerts.write_text("mine")
    assert (run(command), alerts.read_text()) == (2, "mine")
    assert (run([*command, "--force"]), alerts.read_text() == "mine") == (0, False)
    for target in ("http://a:1", "a", "a:0", "a:65536"):
        assert run([*command, "--force", "--target", target]) == 2
    capsys.readouterr()
    for monitor, problem in ((homes[0].monitor_url().removeprefix("http://"), "both have"), (None, "lacks a line")):
        homes[1].edit(monitor=monitor)
        assert run([*command, "--force"]) == 2
        assert problem in capsys.readouterr().err
