"""The page about changes of the engine: by a command, by an edit, and by a schedule."""

import json

import pytest

from tests.docs.edits import set_keys
from tests.docs.pages import Page, blocks_of
from tests.namespaces.production_run import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.page("docs/operate/change-the-engine.md")
def test_by_a_command_and_then_by_an_edit(page: Page) -> None:
    page.run(before="testnet new plan")
    page.skip()
    assert json.loads(page.shell("bftkit verify --chain chain.json --json"))["weakest_link"] == "crash"

    def wait_for(words: str) -> None:
        wait_until(lambda: words in (page.directory / "up.log").read_text(encoding="utf-8"), words)

    page.shell("touch up.log; bftkit up net >up.log 2>&1 &")
    wait_for("4 of 4 nodes are ready")
    wait_for("the cluster runs pbft, not the engine in genesis.toml")
    page.shell("""sed -i.bak 's/^engine = "raft"/engine = "hotstuff"/' net/genesis.toml""")
    wait_for("names the engine hotstuff")
    wait_for("hotstuff is live after height")
    epochs = json.loads(page.shell("bftkit engine history --json"))["epochs"]
    assert [epoch["engine"] for epoch in epochs] == ["raft", "pbft", "pbft", "hotstuff"]
    page.shell("kill $!; wait")


@pytest.mark.page("docs/operate/change-the-engine.md")
def test_by_a_schedule(page: Page) -> None:
    key, schedule = blocks_of(page.text, "toml")
    node = page.directory / "plan" / "n0"
    page.skip(before="testnet new plan")
    page.run(before="config check")
    set_keys(node / "bftkit.toml", key)
    with (node / "genesis.toml").open("a", encoding="utf-8") as genesis:
        genesis.write(f"\n{schedule}")
    page.run(before="engine history")
    wait_until(lambda: "hotstuff" in page.shell("bftkit call put colour red && bftkit engine history"), "the change")
    page.run()
