"""The quick start and the pages for users of the library, where running them does not show all that they say."""

import json
import re
import signal
import sqlite3
from contextlib import closing
from importlib import import_module
from threading import Timer
from typing import Any, get_args

import pytest

from bftkit import NodeEvent, blocking
from bftkit.admin.processes.cluster import read_record
from bftkit.batteries.dictionary import Dict
from tests.docs.pages import BLOCK, Page, blocks_of, text_of
from tests.docs.statuses import wait_until


@pytest.mark.processes
@pytest.mark.page("docs/start/quickstart.md")
def test_the_quick_start_runs(page: Page) -> None:
    page.replacements["bftkit call "] = "bftkit call --timeout 60 "
    page.run()


@pytest.mark.page("docs/start/quickstart-zh.md")
def test_the_chinese_quick_start_has_the_blocks_and_links_of_the_english_one() -> None:
    english, chinese = text_of("docs/start/quickstart.md"), text_of("docs/start/quickstart-zh.md")
    for part in (BLOCK, re.compile(r"\]\((.+?)\)")):
        assert part.findall(chinese) == part.findall(english) != []


@pytest.mark.processes
@pytest.mark.page("docs/library/use-a-cluster.md")
def test_the_retry_of_the_page_returns_the_result_of_the_first_attempt(page: Page, monkeypatch) -> None:
    page.run(before="bftkit down")
    monkeypatch.chdir(page.directory)
    names: dict[str, Any] = {"blocking": blocking, "Dict": Dict}
    exec(blocks_of(page.text, "python")[-1], names)
    node = read_record(page.directory / "net" / "n0")
    with blocking.Client.open("net") as client:
        client.call(Dict.get, "a")  # reads the schema
        node.signal(signal.SIGSTOP)
        Timer(1.5, node.signal, [signal.SIGCONT]).start()  # after the first attempt has timed out
        assert names["delete"](client, "a") == "red"
    page.run()


def test_the_page_about_events_names_each_event_with_its_package() -> None:
    tables = re.findall(r"^\| events in `(.+?)`(.*?)\n\n", text_of("docs/library/run-a-node.md"), re.M | re.S)
    named = [
        getattr(import_module(package), name) for package, rows in tables for name in re.findall(r"`([A-Z]\w+)`", rows)
    ]
    assert sorted(named, key=str) == sorted(get_args(NodeEvent), key=str)


@pytest.mark.processes
@pytest.mark.page("docs/library/own-database.md")
def test_the_database_holds_the_sum(page: Page) -> None:
    page.run()
    with closing(sqlite3.connect(page.directory / "state.sqlite")) as database:
        assert database.execute("SELECT * FROM entries").fetchall() == [("alice", 12)]
    assert "alice has 17" in page.shell("rm state.sqlite* && python add.py alice 5"), "a lost database is rebuilt"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.page("docs/library/upgrade-an-application.md")
def test_an_upgrade_can_be_rolled_back_only_until_it_is_activated(page: Page) -> None:
    page.replacements["bftkit call "] = "bftkit call --timeout 60 "
    program, net = page.directory / "hotel.py", page.directory / "net"

    def restart(member: str, text: str, *, exits_with: int = 0) -> str:
        program.write_text(text, encoding="utf-8")
        page.shell(f"bftkit down net/{member}")
        start = f"node run net/{member}  # exits with {exits_with}" if exits_with else f"up net/{member} --detach"
        return " ".join(page.shell(f"bftkit {start}").split())

    page.run(before="bftkit call book 8")
    first, second = (each.read_text(encoding="utf-8") for each in (program.with_stem("hotel_v1"), program))
    refusal = restart("n3", second.replace("bookings", "rooms"), exits_with=2)
    assert "the field bookings exists in the deployed schema but not in" in refusal
    restart("n3", first)
    restart("n3", second)
    page.run(before="bftkit down net")
    height = json.loads(page.shell("bftkit call book 9 joe --json"))["height"]
    wait_until(net, lambda _, last: last.applied >= height)
    assert "version 2 of hotel" in restart("n3", first, exits_with=2)
    restart("n3", second)
    page.shell("bftkit cluster add n4 --dry-run && bftkit cluster add n4 && bftkit up net/n4 --detach")
    assert json.loads(page.shell("bftkit call book 8 joe")) == {"guest": "ann", "note": "late"}
    wait_until(net, lambda old, new: new.id == "n4" and (new.applied, new.state_root) == (old.applied, old.state_root))
    page.run()
