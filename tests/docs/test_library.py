"""The quick start and the pages for users of the library, where running them does not show all that they say."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.docs.pages import BLOCK, Page, blocks_of, text_of
from tests.ports import base_port


@pytest.mark.processes
@pytest.mark.page("docs/start/quickstart.md")
def test_the_quick_start_runs(page: Page) -> None:
    first = int(base_port())  # a multiple of 8, so the first replacement cannot produce the second port
    page.replacements |= {"26650": str(first), "26651": str(first + 1)}
    page.run()


@pytest.mark.page("docs/start/quickstart-zh.md")
def test_the_chinese_quick_start_has_the_blocks_and_links_of_the_english_one() -> None:
    english, chinese = text_of("docs/start/quickstart.md"), text_of("docs/start/quickstart-zh.md")
    for part in (BLOCK, re.compile(r"\]\((.+?)\)")):
        assert part.findall(chinese) == part.findall(english) != []


@pytest.mark.processes
@pytest.mark.page("docs/library/own-database.md")
def test_the_database_holds_the_sum(page: Page) -> None:
    page.run()
    with closing(sqlite3.connect(page.directory / "state.sqlite")) as database:
        assert database.execute("SELECT * FROM entries").fetchall() == [("alice", 12)]
    assert "alice has 17" in page.shell("rm state.sqlite* && python add.py alice 5"), "a lost database is rebuilt"


@pytest.mark.processes
@pytest.mark.page("docs/library/serve-http.md")
def test_the_http_guide_runs(page: Page) -> None:
    first = int(base_port())
    page.replacements |= {":26657": f":{first + 1}", "--base-port 26656": f"--base-port {first}"}
    page.run(before="bftkit down")
    (outsider,) = (each for each in blocks_of(text_of("docs/library/proofs.md"), "python") if "# outsider.py" in each)
    (page.directory / "outsider.py").write_text(outsider.replace("genesis.toml", "net/n0/genesis.toml"))
    ask = """curl -s -H "$TELLER" $URL/proofs -d '{"table": "accounts", "key": "eve"}'"""
    assert "eve: 15" in page.shell(f"{ask} | python outsider.py")
    page.run()
