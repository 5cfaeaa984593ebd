"""The live page in Chromium. Run `bftkit demo --web` for a new `docs/_static/live-page.png`."""

import importlib
import re
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec

import pytest

from bftkit.bench.demo.lying import LIE_FILE, lie_on_demand
from bftkit.chain import Validator
from bftkit.cli.home.web import live_page
from bftkit.ops.page.server import serve_page
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import FACTORY, new_testnet
from tests.ops.pages import KEYS, NAMES, fake_node, status_of
from tests.outside.programs import program

pytestmark = [pytest.mark.network, pytest.mark.processes, pytest.mark.timeout(900)]

TIMEOUT_MS = 180_000
MARKUP = "<img src=x onerror=alert(1)>"


@contextmanager
def browsing(url):
    """Yield a page, and the list of the browser's complaints, with violations of the policy and foreign requests."""
    if find_spec("playwright") is None:
        pytest.fail("this test needs Playwright: run `nox -s outside`")
    with importlib.import_module("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program("chromium"), timeout=TIMEOUT_MS)
        page, complaints = browser.new_page(viewport={"width": 1200, "height": 900}), []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("request", lambda request: request.url.startswith(url) or complaints.append(request.url))
        page.goto(url)
        yield page, complaints
        browser.close()


def see(page, selector, text):
    page.locator(selector, has_text=text).first.wait_for()


def test_the_page_shows_a_lie_a_hot_swap_and_a_halt(tmp_path, monkeypatch):
    monkeypatch.setattr(Validator, "_connected", Validator._connected)  # restores it after the test
    lie_on_demand()
    homes = new_testnet(net := tmp_path / "net", *FACTORY)
    with ExitStack() as serving, ExitStack() as nodes:
        url = serving.enter_context(live_page([str(net)]))
        with browsing(url) as (page, complaints):
            see(page, "#headline", "No node answers")
            stacks = [nodes.enter_context(ExitStack()) for _ in homes]
            for stack, home in zip(stacks, homes, strict=True):
                stack.enter_context(node_in(home))
            see(page, "#headline", "survives 1 more crash")
            see(page, "#rate", re.compile("[1-9]"))
            see(page, ".node .leader", "leader")
            see(page, "#blocks tr", re.compile(r"pbftn\d4n\d, n\d, n\d"))
            assert not page.locator(".accused").count()

            (homes[3].path / LIE_FILE).touch()
            see(page, "#timeline .lie", re.compile(r"n3 equivocated.*n3 signed two results.*reported by n\d"))
            see(page, "#flags span", "≠")
            assert page.locator(".node:has(.accused) h3").all_text_contents() == ["n3"]
            (homes[3].path / LIE_FILE).unlink()

            bftkit("engine", "swap", "hotstuff", net / "n0")
            see(page, "#timeline .request", "n0 asks for hotstuff")
            assert not page.locator("#timeline .swap").count()
            bftkit("engine", "swap", "hotstuff", net)
            see(page, "#timeline .swap", re.compile(r"Hot swap to hotstuff.*from pbft, at block \d+"))
            for selector, text in (("#flags span", "⇄"), ("#engine", "hotstuff"), ("#blocks tr", "hotstuff")):
                see(page, selector, text)

            for index, headline in ((3, "No margin"), (2, "Halted")):
                stacks[index].close()
                see(page, "#headline", headline)
                see(page, "#timeline .down", f"n{index} does not answer")
                see(page, ".node:has(h3:text-is('n0')) .problems", f"n{index}")
            assert not [each for each in complaints if "ERR_" not in each]  # a slow machine may time a request out
            serving.close()
            see(page, "#offline", "does not answer")


def test_a_nodes_markup_stays_text_and_fits_a_narrow_screen():
    text = MARKUP + "W" * 1_000
    block = {"height": 10**30, "time_ms": 10**30, "bytes": 1, "signers": [text] * 300}
    block |= dict.fromkeys(["hash", "engine", "proposer"], text)
    status = status_of(0, chain_id=text, engine=text, troubles=[{"code": "clock", "text": text}], blocks=[block])
    with fake_node(status) as node, serve_page({node.url: node.url}, NAMES) as url, browsing(url) as (page, complaints):
        node.log("equivocation", text, KEYS[1])
        node.log("epoch", engine=text, is_swap=True)
        node.log("__proto__", text)
        page.get_by_label("Warnings and notes").check()
        for selector in ("#chain", "#engine", ".problems", "#blocks", ".lie", ".swap", "#timeline .trouble"):
            see(page, selector, MARKUP)
        assert (page.locator("img").count(), complaints) == (1, [])
        page.set_viewport_size({"width": 360, "height": 740})
        page.wait_for_function("() => document.documentElement.scrollWidth <= 360")
