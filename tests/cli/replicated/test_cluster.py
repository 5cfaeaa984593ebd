"""`bftkit cluster` and `check-app --cluster`, as separate organizations and on a local network use them."""

import io
from functools import partial
from unittest.mock import Mock

import pytest

from bftkit import NotReady
from bftkit.cli.applications.clients import client_of
from bftkit.cli.replicated.approvals import Accounts
from bftkit.ops import Home, LocalNetwork
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.doctor.status import class_upgrade
from bftkit.ops.founding import adopt_genesis
from bftkit.ops.identity import Identity
from tests.cli.replicated.parts import in_thread
from tests.ops.networks import CLASS, eventually, new_testnet
from tests.ports import choose_ports
from tests.releases.chains import running

pytestmark = pytest.mark.network
HOTEL = "tests.cli.replicated.hotel"


def at(cli, home, *words):
    return cli(*words, "--home", home, "--timeout", 120, "--json")


def test_organizations_replace_a_dead_member_each_alone(cli, tmp_path, monkeypatch):
    *living, dead = homes = new_testnet(tmp_path / "net", *CLASS)
    a, b, c = (partial(at, cli, home.path, "cluster") for home in living)
    east = Home(tmp_path / "east")
    assert cli("init", east.path, *CLASS, "--address", f"127.0.0.1:{choose_ports(4).start}").code == 0
    adopt_genesis(east, dead.config().genesis, [Identity.verified(home.path) for home in homes])
    east.edit(workers=0)
    replace = "replace", dead.public_file, east.public_file, "--yes"
    with in_thread(living) as nodes:
        eventually(lambda: a("status").json["not_heard"] == [dead.public_key().hex()])
        assert "no quorum" in a("approve", "--remove", living[1].path).err
        first = a(*replace).json
        assert (first["missing"], first["not_approved_by"]) == (2, ["n1", "n2", "n3"])
        assert a(*replace).json == first == b("status").json["changes"][0]

        assert b("approve", "--yes").code == 2
        short = b("approve", first["id"][:-1], "--yes")
        assert short.code == 1 and "too short" in short.err
        assert "OLD comes first" in b("replace", east.public_file, dead.public_file).json["note"]
        monkeypatch.setattr("sys.stdin", io.StringIO("n\ny\n"))
        declined = b("approve")
        assert (declined.code, b("status").json["changes"]) == (1, [first])
        assert f"add the validator {east.public_key().hex()} with power 1\n  remove the account n3" in declined.err
        assert f"remove the validator {dead.public_key().hex()} (n3)" in declined.err
        assert "proposed or approved so far by: n0\n" in declined.err
        assert b("approve").json["missing"] == 1

        assert c("approve", first["id"], "--yes", "--wait", 0).json["state"] == "pending"
        waiting = a(*replace, "--wait", 0.01)  # the power does not move to a node that does not run
        assert waiting.code == 3
        assert east.public_key().hex() in waiting.err
        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        assert "replaces the pending change" in a("approve", "--engine", "hotstuff").err
        nodes.start(east)
        assert a(*replace, "--wait", 600).json["state"] == b(*replace).json["state"] == "done"
        assert f"bftkit config set {living[0].path} 'seeds=" in a(*replace).err
        assert (
            f"{east.public_key().hex()} (east)"
            in cli("cluster", "status", "--home", living[0].path, "--timeout", 120).out
        )
        status = a("status").json
        assert (sorted(status["accounts"]), status["changes"]) == (["east", "n0", "n1", "n2"], [])
        nodes.stop(living[0])  # the quorum now needs the new member
        assert at(cli, east.path, "call", "add", 5).json == {"result": 5}


def test_a_hung_node_of_a_local_network_is_passed_over(tmp_path):
    with in_thread(homes := new_testnet(tmp_path / "net", *CLASS, validators=1)), client_of(homes[0]) as client:
        hung = Mock(**{"status.side_effect": NotReady("no answer")})
        assert Accounts([hung, client.within(120), hung], {}, 120).status.threshold == 1
        with pytest.raises(NotReady):
            Accounts([hung], {}, 120)


@pytest.mark.slow
def test_one_command_acts_for_a_local_network(cli, tmp_path, monkeypatch):
    def run_second_version(home):
        nodes.stop(home)
        home.edit(application=home.application() | {"class": f"{HOTEL}:Second"})
        nodes.start(home)

    homes = new_testnet(net := tmp_path / "net", "--class", f"{HOTEL}:First", validators=2)
    cluster = partial(at, cli, net, "cluster")
    with in_thread(homes) as nodes:
        assert at(cli, homes[0].path, "cluster", "approve", "--threshold", 1).json["missing"] == 1
        assert cluster("approve", "--withdraw").code == 0
        assert cluster("status").json["approvals"] == {}
        swap = "approve", "--engine", "hotstuff", "--limit", "max_command_bytes=5000", "--wait", 600
        assert [cluster(*swap).json["state"] for _ in range(2)] == ["done"] * 2
        status = cluster("status").json
        assert (status["engine"], status["limits"]["max_command_bytes"], status["changes"]) == ("hotstuff", 5000, [])

        refused = cli("check-app", f"{HOTEL}:Edited", "--cluster", net)
        assert refused.code == 1
        assert "adds the field rooms" in refused.out
        assert "is named hotel" in cli("check-app", CLASS[1], "--cluster", net).out

        assert cluster("upgrade", 3).code == 1
        run_second_version(homes[0])
        assert homes[1].public_key().hex() in cluster("upgrade", 2, "--wait", 0).json["waiting_for"]
        with monkeypatch.context() as patch:  # another operator cancels the change while this command waits

            def cancel_first(*arguments):
                patch.undo()
                assert cluster("approve", "--cancel").code == 0
                Accounts.wait(*arguments)

            patch.setattr(Accounts, "wait", cancel_first)
            assert "cancelled" in cluster("upgrade", 2).err
        run_second_version(homes[1])
        assert [cluster("upgrade", 2, "--wait", 600).json["state"] for _ in range(2)] == ["done"] * 2
        assert (cluster("status").json["version"], cluster("status").json["changes"]) == (2, [])
        quoted = at(cli, net, "call", "quote", "1.10", "2030-01-02T03:04:05Z", "true", "null").json
        assert quoted == {"result": ["2.20", "2030-01-02T03:04:05Z", "(True, None)"]}


@pytest.mark.slow
@pytest.mark.processes
def test_check_app_lists_what_an_upgrade_changes(cli, tmp_path):
    with in_thread(new_testnet(tmp_path / "net", "--class", f"{HOTEL}:First", validators=1)):
        found = cli("check-app", f"{HOTEL}:Second", "--cluster", tmp_path / "net", "--count", 5, "--json")
    assert found.code == 0
    assert "adds the query count" in found.json["schema"]["changes"]


def test_a_failed_upgrade_is_explained_and_can_be_repeated_with_a_corrected_class(cli, tmp_path):
    [home] = new_testnet(tmp_path / "net", "--class", f"{HOTEL}:First", validators=1)

    def finding():
        return next(class_upgrade(ExaminedNode(home)))

    with running([home]):
        assert at(cli, home.path, "call", "book", 7, "bob").code == 0
    home.edit(application=home.application() | {"class": f"{HOTEL}:Failing"})
    with running([home]):
        failed = at(cli, home.path, "cluster", "upgrade", 2)
        assert failed.code == 1 and "KeyError(404)" in failed.err
        assert "version 1 continues" in cli("cluster", "status", "--home", home.path, "--timeout", 120).out
        eventually(lambda: finding().severity == "WARN")
        assert "KeyError(404)" in finding().text
    home.edit(application=home.application() | {"class": f"{HOTEL}:Second"})
    with running([home]):
        assert at(cli, home.path, "cluster", "upgrade", 2).json["state"] == "done"
        eventually(lambda: finding().severity == "PASS")


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:subprocess .* is still running")  # the new member outlives the command
def test_the_drill_creates_and_starts_the_new_member_and_survives_an_interruption(cli, tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    *living, dead = new_testnet(net := tmp_path / "net", *CLASS)
    new, address = Home(net / "n4"), f"127.0.0.1:{choose_ports(4).start}"
    drill = partial(
        at, cli, net, "cluster", "replace", dead.path, new.path, "--address", address, "--wait", 600, "--yes"
    )
    with in_thread(living):
        try:
            for step in ("approve", "wait"):
                with monkeypatch.context() as patch:
                    patch.setattr(Accounts, step, interrupt)
                    assert drill().code == 130
            assert drill().json["state"] == drill().json["state"] == "done"
            status = at(cli, new.path, "cluster", "status").json
        finally:
            LocalNetwork([new]).kill()
    assert set(status["validators"]) == {home.public_key().hex() for home in (*living, new)}
