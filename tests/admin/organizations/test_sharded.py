"""Plans for a sharded cluster of several organizations."""

from functools import partial

import anyio
import pytest
from msgspec.structs import replace

from bftkit.admin.groups.moves import Mover, NewMachine
from bftkit.admin.groups.turns import GroupTurns
from bftkit.admin.organizations.changes import admitting_to_groups, expelling_from_groups
from bftkit.admin.organizations.founding import assemble_genesis, create_organization, join_cluster
from bftkit.admin.organizations.public_file import read_public_file
from bftkit.admin.request_file import RequestFile
from bftkit.admin.testnet import NewCluster
from bftkit.client.reconfigure import AlreadyDone, ChangeConditions
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import Genesis
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.change import Change
from tests.admin.organizations.parties import NAMES, assemble, publish


def surveyed(root) -> Mover:
    """Return acme's view of three groups of four. Each of dune's three machines reports a domain of its own."""
    dune = create_organization(root / "dune", "trade", {f"dune-{each}": f"{each}.example:27100" for each in "abc"})
    files, genesis = [*publish(root, NAMES[:3]), dune], root / "genesis.toml"
    founded = assemble_genesis(files, genesis, NewCluster(groups=3, replication=4))
    join_cluster(root / "acme", genesis, founded.fingerprint)
    mover = Mover(GroupTurns(root / "acme"), ChangeConditions(), 1)
    mover._chains = [[config] for config in founded.configs]
    mover._keys = {each.name: each.public_key for config in founded.configs for each in config.members}
    mover._domains = {name: name for name in mover._keys}
    return mover


def test_false_failure_domains_give_an_organization_no_second_seat(tmp_path):
    report = anyio.run(partial(surveyed(tmp_path).plan, "", None, 0, dry_run=True))
    assert [sum(name.startswith("dune") for name in names) for names in report.members] == [1, 1, 1]


def test_another_organization_cannot_block_the_address_of_a_machine(tmp_path):
    plan = partial(surveyed(tmp_path).plan, dry_run=True)
    with pytest.raises(Rejected, match="already in use"):
        anyio.run(plan, "", NewMachine("acme-2", "acme.example:27100"), 0)
    moves = anyio.run(plan, "", NewMachine("acme-2", "a.example:27100"), 0).moves
    assert [(each.old, each.new) for each in moves] == [("acme-1", "acme-2")]


def test_an_interrupted_admission_or_expulsion_continues_with_the_same_step(tmp_path):
    first, second = assemble(tmp_path, groups=2).configs
    new = read_public_file(publish(tmp_path, ["echo"])[0])
    first = admitting_to_groups([first, second], new)(first)
    step = admitting_to_groups([first, second], new)
    assert step(first) == replace(first, epoch=2)
    second = step(second)
    with pytest.raises(Rejected, match="no machine of echo votes yet"):
        admitting_to_groups([first, second], new)
    first = replace(first, members=first.members + new.replicas())
    for _ in range(2):
        second = admitting_to_groups([first, second], new)(second)
        assert (second.operators.threshold, len(second.operators.keys)) == (4, 5)

    for name, message in (("dune", r"from group 1: .* remove dune-1"), ("fern", "unknown organization")):
        with pytest.raises(Rejected, match=message):
            expelling_from_groups([first, second], name)
    first = expelling_from_groups([first, second], "echo")(first)
    step = expelling_from_groups([first, second], "echo")
    assert step(second).authorities == first.authorities
    with pytest.raises(AlreadyDone):
        step(first)


def test_others_can_sign_the_first_move_of_a_newcomer(tmp_path):
    configs, new = assemble(tmp_path, groups=2).configs, read_public_file(publish(tmp_path, ["echo"])[0])
    config = admitting_to_groups(list(configs), new)(configs[0])
    move = Change(replace(config, epoch=2, learners=new.replicas()), 100)
    request = RequestFile(Genesis(config, EMPTY_CHECKPOINT), move)
    assert (request.problem(), request.unconfirmed_owners()) == (None, [])


def test_an_unreachable_machine_gives_another_organization_no_second_seat(tmp_path):
    mover = surveyed(tmp_path)
    (first,) = mover._chains[0]
    members = tuple(replace(each, name="acme-2") if each.name == "acme-1" else each for each in first.members)
    mover._chains[0], mover._dead = [replace(first, members=members)], {"acme-2"}
    mover._keys["acme-2"] = mover._keys["acme-1"]
    report = anyio.run(partial(mover.plan, "acme-1", None, 0, dry_run=True))
    assert [sum(name.startswith("dune") for name in names) for names in report.members] == [1, 1, 1]
