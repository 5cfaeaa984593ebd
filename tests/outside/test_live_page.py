"""The live page in Chromium. The first test leaves `live-page.png` in its temporary directory, for `docs/_static`."""

import importlib
import re
import shutil
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager
from importlib.util import find_spec

import anyio
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

from bftkit import Client
from bftkit.web import GatewaySettings, Right, Tokens, app
from tests.web.market import Market, running, until

pytestmark = [pytest.mark.network, pytest.mark.anyio, pytest.mark.timeout(900)]

PATIENCE_MS = 180_000
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def anyio_backend():
    return "asyncio"


@asynccontextmanager
async def browsing(**options):
    """Yield a page, and the list of all that the browser complains of, violations of the policy included."""
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    if program is None or find_spec("playwright") is None:
        pytest.fail("this test needs Chromium and Playwright: apt-get install chromium, and run `nox -s outside`")
    async with importlib.import_module("playwright.async_api").async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program)
        page, complaints = await browser.new_page(**options), []
        page.set_default_timeout(PATIENCE_MS)
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        yield page, complaints
        await browser.close()


async def see(page, selector, text):
    await page.locator(selector, has_text=text).first.wait_for()


async def press_button(page, name):
    """Reach a button with the tab key only, and press it."""
    button = page.get_by_role("button", name=name, exact=True)
    await button.wait_for()
    for _ in range(30):
        if await button.evaluate("button => button === document.activeElement"):
            return await page.keyboard.press("Enter")
        await page.keyboard.press("Tab")
    return pytest.fail(f"the keyboard does not reach {name}")


async def confirm(page, name):
    assert await page.evaluate("document.activeElement.textContent") == "Cancel"
    await page.keyboard.press("Tab")
    assert await page.evaluate("document.activeElement.textContent") == name
    await page.keyboard.press("Enter")
    await page.locator("dialog").wait_for(state="hidden")


@contextmanager
def demo(*verb):
    command = [sys.executable, "-m", "bftkit", *(verb or ["demo"]), "--web"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, next(line.strip() for line in process.stdout if "http://" in line)
        finally:
            process.terminate()


async def watch_the_tour(page, directory):
    await see(page, "#headline", "Healthy: tolerates one more failure")
    assert await page.locator("#evidence").is_hidden()
    await see(page, "#blocks .commands", re.compile(r'pay\(payer="\w+", to="\w+", amount=\d+\) → .*left\W+\d+'))
    await see(page, "#blocks .events", "Credited(account=")
    await see(page, "#marks li", re.compile(r"Leader n\d killed"))
    await see(page, "#marks li", re.compile(r"n\d leads"))
    await see(page, "#marks li", re.compile(r"n\d is back"))
    await see(page, "#marks li", "n3 equivocated")
    await see(page, "#headline", "Degraded: n3 is Byzantine")
    await see(page, "#evidence", "n0, n1 and n2 hold evidence that n3 is Byzantine")
    assert len(set(await page.locator("#evidence .content").all_text_contents())) == 2
    assert await page.locator(".member:has(.accused:visible) h3").all_text_contents() == ["n3"]
    await see(page, "#marks li", "from pbft to hotstuff")
    await see(page, "#engine", "hotstuff")
    await see(page, "#flags span", "⇄")
    await see(page, "#latency", re.compile(r"\d"))
    await see(page, "#throughput", re.compile("[1-9]"))
    await see(page, "#steps [aria-current]", "Your turn")
    await page.screenshot(path=directory / "live-page.png")


async def play(page):
    await press_button(page, "Stop n3")
    await page.keyboard.press("Escape")
    assert await page.evaluate("document.activeElement.ariaLabel") == "Stop n3"
    await press_button(page, "Stop n1")
    await confirm(page, "Stop n1")
    await see(page, "#health", "3 of 4 members are voting")
    await press_button(page, "Stop n2")
    await see(page, "#warning", "no quorum")
    await confirm(page, "Stop n2")
    await see(page, "#headline", "No quorum")
    for name, role in (("n0", "follower"), ("n1", "down"), ("n2", "down"), ("n3", "follower")):
        await see(page, f".member:has(h3:text-is('{name}')) .role", role)
    await press_button(page, "Dark theme")
    assert await page.evaluate("getComputedStyle(document.documentElement).colorScheme") == "dark"
    for name in ("n1", "n2"):
        await press_button(page, f"Start {name}")
        await confirm(page, f"Start {name}")
    await see(page, "#health", "4 of 4 members are voting, and a quorum is 3.")
    await press_button(page, "Change engine…")
    await page.keyboard.press("ArrowDown")
    await see(page, "#warning", "With raft")
    await press_button(page, "Change to raft")
    await see(page, "#marks li", "from hotstuff to raft")
    await page.set_viewport_size({"width": 360, "height": 740})
    await page.wait_for_function("() => document.documentElement.scrollWidth <= 360")


@pytest.mark.processes
async def test_the_demo_shows_a_death_a_return_evidence_and_a_new_engine_and_then_obeys_the_keyboard(tmp_path):
    with demo() as (process, address):
        async with browsing(viewport={"width": 1200, "height": 948}) as (page, complaints):
            origin, requested = address.partition("#")[0], []
            page.on("request", lambda request: requested.append(request.url))
            await page.goto(address)
            await watch_the_tour(page, tmp_path)
            await play(page)
            assert complaints == []
            assert page.url == origin, "the token stays in the address"
            assert all(url.startswith(origin) for url in requested)
            process.send_signal(signal.SIGINT)
            await see(page, "#offline", "The gateway is not responding")
        verdict, evidence = process.stdout.read().splitlines()[-2:]
        assert re.fullmatch(r"verdict ok: [\d,]{3,} commands committed, 0 lost, 0 duplicated, 0 overdrawn", verdict)
        assert evidence == "evidence against n3, and against no correct member"
        assert process.wait() == 0


async def test_under_a_prefix_the_page_asks_for_a_token_and_shows_markup_and_commands_as_text(tmp_path):
    tokens = Tokens()
    token = tokens.add("viewer", (Right.READ, Right.BLOCKS))
    async with running(tmp_path / "net", Market, "raft", 1), Client.open(tmp_path / "net") as client:
        await client.within(PATIENCE_MS / 1_000).call(Market.deposit, MARKUP, 5)
        gateway = app(client, tokens=tokens, settings=GatewaySettings(require_token=True))
        site = Starlette(routes=[Mount("/inner/cluster", gateway)])
        server = uvicorn.Server(uvicorn.Config(site, port=0, ws="none", log_config=None))
        async with anyio.create_task_group() as tasks, browsing() as (page, complaints):
            tasks.start_soon(server.serve)
            await until(lambda: server.started)
            await page.goto(f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}/inner/cluster")
            for text, selector, outcome in (("wrong", "#login-problem", "unknown"), (token, "#blocks", MARKUP)):
                await page.get_by_label("Token").fill(text)
                await page.keyboard.press("Enter")
                await see(page, selector, outcome)
            await press_button(page, "Stop n0")
            await see(page, "#command", "bftkit down net/n0")
            assert [each for each in complaints if "401" not in each] == []
            server.should_exit = True
        await gateway.close()
