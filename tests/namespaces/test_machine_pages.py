"""The pages that name addresses of other machines, run in user, network and mount namespaces of their own."""

import json
from itertools import takewhile

import pytest

from tests.docs.edits import set_keys
from tests.docs.pages import Command, Page, blocks_of, steps_of, text_of
from tests.namespaces.network import obstacle
from tests.namespaces.production_run import are_in_step, wait_until

TRIAL = "mount -t tmpfs none /run && ip netns add db1 && ip link add type bridge && ip link add type veth"
OBSTACLE = obstacle(("unshare", "nsenter", "ip"), ["unshare", "--map-root-user", "--net", "--mount", "sh", "-c", TRIAL])
pytestmark = [pytest.mark.processes, pytest.mark.skipif(bool(OBSTACLE), reason=OBSTACLE)]

PATIENT = {
    f"bftkit {verb} ": f"bftkit {verb} --timeout 120 "
    for verb in ("call", "cluster add", "cluster replace", "cluster remove")
}


def wait_for_members(page: Page, *names: str) -> None:
    def have_joined() -> bool:
        return are_in_step(page.shell("bftkit cluster status --cluster prod --json 2>/dev/null || [ $? = 3 ]"), names)

    wait_until(have_joined, f"{', '.join(names)} form the cluster")


def make_machines(page: Page) -> None:
    """Make db1 to db5 as the tutorial does; from then on, a command about a member's directory runs on its machine."""
    steps = [step for step in steps_of(text_of("docs/start/four-machines.md")) if isinstance(step, Command)]
    for step in takewhile(lambda step: "bftkit" not in step.line, steps):
        page.shell(step.line)
    page.replacements |= PATIENT
    for name in (f"db{number}" for number in range(1, 6)):
        there, run, doctor = f"nsenter --net=/run/netns/{name}", f"bftkit node run {name}", f"bftkit doctor {name}"
        page.replacements |= {run: f"{there} {run} 2>>{name}.log & {name}=$!", doctor: f"{there} {doctor}"}


def deploy(page: Page, *names: str) -> None:
    for name in names:
        page.shell(f"mv prod/{name} . ; bftkit node run {name}")


def start_three_members(page: Page) -> None:
    make_machines(page)
    page.shell("bftkit cluster new prod --engine raft " + " ".join(f"--member db{n}=10.1.0.{n}" for n in (1, 2, 3)))
    deploy(page, "db1", "db2", "db3")
    page.shell("bftkit call --cluster prod put colour blue")


@pytest.mark.page("docs/start/four-machines.md")
@pytest.mark.slow
def test_four_machines(page: Page) -> None:
    page.replacements |= PATIENT
    page.run(before="cluster status")
    wait_for_members(page, "db1", "db2", "db3", "db4")
    page.run(before="cluster explain")
    wait_for_members(page, "db2", "db3", "db4")
    page.run(before="cluster status")
    wait_for_members(page, "db2", "db3", "db4", "db5")
    page.run()
    page.shell("wait")


@pytest.mark.slow
@pytest.mark.page("docs/operate/production.md")
def test_production(page: Page) -> None:
    make_machines(page)
    page.run(before="bftkit doctor")
    page.shell("cp -r prod/db1 .")
    assert "WARN  peers" in page.run(before="cluster status")
    deploy(page, "db2", "db3", "db4")
    wait_for_members(page, "db1", "db2", "db3", "db4")
    assert page.run().startswith("id ")
    page.shell("rm -r prod/db1; bftkit doctor --cluster prod")


@pytest.mark.slow
@pytest.mark.page("docs/operate/change-the-members.md")
def test_change_the_members(page: Page) -> None:
    start_three_members(page)
    page.run(before="node run")
    page.shell("cp -rp prod/db4 .")
    page.run(before="cluster status")
    wait_for_members(page, "db1", "db2", "db3", "db4")
    page.run(before="cluster replace")
    page.shell("rm -r prod/db4; bftkit engine swap pbft --dry-run --cluster prod; kill -9 $db1")
    page.run(before="cluster remove")
    deploy(page, "db5")
    wait_for_members(page, "db2", "db3", "db4", "db5")
    page.run(before="status --cluster prod --json")
    page.skip()
    page.shell("wait $db2  # exits with 5")
    assert "blue" in page.shell("bftkit call --cluster prod get colour")
    renewed = json.loads(page.shell("bftkit certs renew --cluster prod --json"))["renewed"]
    assert sorted(one["name"] for one in renewed) == ["client", "db3", "db4", "db5", "operator"]


@pytest.mark.slow
@pytest.mark.page("docs/operate/change-the-members.md")
def test_move_machines(page: Page) -> None:
    def move(name: str, host: str, settings: str) -> None:
        page.shell(f"kill ${name}; wait ${name}")
        page.shell(f"nsenter --net=/run/netns/{name} sh -c 'ip addr flush eth0 && ip addr add {host}/24 dev eth0'")
        set_keys(page.directory / name / "bftkit.toml", settings)
        page.shell(f"bftkit node run {name}")

    page.skip(before="status --cluster prod --json")
    one, each, client = blocks_of(page.text, "toml")
    start_three_members(page)
    move("db3", "10.1.0.13", one)
    wait_for_members(page, "db1", "db2", "db3")
    page.run(before="engine history")

    page.shell("ip address flush switch && ip address add 10.2.0.254/24 dev switch")
    move("db1", "10.2.0.1", '[node]\naddress = "10.2.0.1:27100"')
    move("db2", "10.2.0.2", each)
    move("db3", "10.2.0.3", each.replace("10.2.0.2", "10.2.0.3"))
    settings = page.directory / "prod" / "client" / "client.toml"
    before = settings.read_text(encoding="utf-8")
    settings.write_text(before + client, encoding="utf-8")
    wait_for_members(page, "db1", "db2", "db3")
    page.run()
    settings.write_text(before, encoding="utf-8")  # the exported chain has the addresses now
    assert "blue" in page.shell("bftkit call --cluster prod get colour")
