"""A machine starts with an empty log only in an epoch in which it has never voted."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest
from msgspec.structs import replace

from bftkit import ConfigurationError, Rejected
from bftkit.admin.certificates import renew
from bftkit.admin.groups.moves import offer_epochs
from bftkit.admin.member_changes import with_leader_share, with_learner, with_member, without_member
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.admin_messages import OfferEpochs
from bftkit.client.config import client_parts
from bftkit.core.membership import Member
from bftkit.host.config.addresses import own_addresses
from bftkit.host.config.loader import NodeConfig, group_config, load_node_config
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.credentials import create_authority, write_authority, write_signing_key
from bftkit.node.from_files import is_placed, node_parts
from bftkit.node.groups.arrival import GroupPlacement, _Standby
from bftkit.plugins import load_engines
from bftkit.protocol.reconfig.epoch_chain import MAX_LINKS, EpochTransition
from tests.replication.replica.epochs.changes import OPERATOR, Journey, change_of, link_from
from tests.replication.replica.parts import KEYS

N3 = Member("n3", KEYS[3].public_key, authority="main")
LEARNS, VOTES, LEFT, LEARNS_AGAIN = 1, 2, 3, 4


class Story:
    """The machine n3, and the epochs of group 0, which begins without it."""

    def __init__(self, where: Path) -> None:
        genesis = write_testnet(where, NewCluster(groups=2, replication=3, engine="raft", base_port=0))
        text = (where / "genesis.toml").read_text().replace(genesis.operators.keys[0], OPERATOR.public_key.hex())
        for member, key in zip(genesis.members, KEYS, strict=False):
            text = text.replace(member.public_key, key.public_key.hex())
        for file in where.rglob("genesis.toml"):
            file.write_text(text)
        self.where, self.directory = where, where / "n3"
        (self.directory / "keys/consensus.key").unlink()
        write_signing_key(self.directory / "keys/consensus.key", KEYS[3])
        self.data = self.directory / "data/group-0"
        self.data.mkdir()
        self.first = self.newest = self.place().chain.genesis
        self.links: tuple[EpochTransition, ...] = ()
        for change, whom in ((with_learner, N3), (with_member, N3), (without_member, "n3"), (with_learner, N3)):
            self.append(change(self.newest.config, whom))

    def append(self, config) -> None:
        self.links += (link_from(self.newest, change_of(self.newest, config, expires=10**6)),)
        self.newest = self.links[-1].genesis()

    def config(self, group: int = 0) -> NodeConfig:
        return group_config(load_node_config(self.directory, load_engines()), group)

    def place(self, group: int = 0) -> GroupPlacement:
        """Return what the machine knows after a restart."""
        return GroupPlacement(self.config(group))

    def offer(self, epoch: int) -> OfferEpochs:
        return OfferEpochs(self.first, self.links[:epoch], is_last=True, addresses={}, records=())


@contextmanager
def told() -> Iterator[Story]:
    with TemporaryDirectory() as directory:
        yield Story(Path(directory))


def test_an_old_chain_does_not_bring_back_a_machine_that_has_left():
    with told() as story:
        assert story.place().admits(story.offer(LEARNS))
        assert not story.place().admits(story.offer(LEFT))
        assert not story.place().admits(story.offer(LEARNS))
        assert not is_placed(story.config())
        with pytest.raises(ConfigurationError, match="not assigned to machine"):
            node_parts(story.directory, group=0)
        assert story.place().admits(story.offer(LEARNS_AGAIN))
        assert node_parts(story.directory, group=0).settings.epoch == LEARNS_AGAIN


def test_a_member_without_its_data_is_not_started():
    with told() as story, pytest.raises(Rejected, match="the group's data is missing"):
        story.place().admits(story.offer(VOTES))


def test_an_old_chain_does_not_take_the_log_of_a_machine_that_has_returned():
    with told() as story:
        assert story.place().dismisses(story.offer(LEFT), VOTES)
        assert not story.place().dismisses(story.offer(LEFT), LEARNS_AGAIN)
        assert not story.place().dismisses(story.offer(VOTES), LEARNS)


def test_an_old_chain_does_not_take_the_log_of_a_node_that_has_failed():
    with told() as story:
        assert story.place().admits(story.offer(LEARNS_AGAIN))
        assert not story.place().dismisses_failed(story.offer(LEFT))
        assert is_placed(story.config())
        story.append(without_member(story.newest.config, "n3"))
        assert story.place().dismisses_failed(story.offer(LEARNS_AGAIN + 1))
        assert not is_placed(story.config())


def test_a_forged_chain_and_that_of_another_group_are_refused():
    with told() as story:
        forged = replace(story.links[0], certificate=story.links[1].certificate)
        with pytest.raises(Rejected):
            story.place().admits(replace(story.offer(LEARNS), links=(forged,)))
        with pytest.raises(Rejected, match="to group 0, not group 1"):
            story.place(1).dismisses(story.offer(LEFT), 0)


@pytest.mark.anyio
async def test_a_long_chain_arrives_in_parts_and_only_from_an_operator(tmp_path: Path):
    story, listens = Story(tmp_path), anyio.Event()
    story.place().admits(story.offer(LEFT))
    (story.data / "log").mkdir()
    for number in range(MAX_LINKS):
        story.append(with_leader_share(story.newest.config, "n0", 2 + number % 2))
    operator, config = Operator(None, story.first), story.config()
    operator.genesis, operator.links = story.newest, story.links

    async def offer(as_operator: bool) -> None:
        dial = client_parts(tmp_path, as_operator=as_operator, group=0)["connector"].dial
        endpoint = Authenticator(lambda: dial.identity, {}, credentials=dial.credentials, checks_members=False)
        await offer_epochs(operator, endpoint, "n3", own_addresses(config.node, config.genesis).client_address, 100)

    async def offer_twice() -> None:
        await listens.wait()
        with pytest.raises(Rejected, match="needs the role operator"):
            await offer(as_operator=False)
        refused.append(True)
        await offer(as_operator=True)

    refused = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(offer_twice)
        await story.place().wait_until_placed(listens.set)
        tasks.cancel_scope.cancel()
    assert refused
    assert node_parts(story.directory, group=0).chain == story.links
    assert [*story.directory.rglob("log")] == [story.directory / "data/left/group-0-epoch-3/log"]


@pytest.mark.anyio
async def test_a_standby_that_missed_a_key_replacement_admits_its_operator(tmp_path: Path):
    story, new, listens = Story(tmp_path), create_authority("testnet"), anyio.Event()
    story.append(replace(story.newest.config, epoch=LEARNS_AGAIN + 1, authorities=(new.entry([OPERATOR.public_key]),)))
    write_authority(new, tmp_path / "new")
    renew(tmp_path, ["n3", "operator"], authority=tmp_path / "new", epochs=[story.newest.config])
    operator, config = Operator(None, story.first), story.config()
    operator.genesis, operator.links = story.newest, story.links
    dial = client_parts(tmp_path, as_operator=True, group=0)["connector"].dial
    identity = dial.identity.in_epoch(story.newest.config)
    endpoint = Authenticator(lambda: identity, {}, credentials=dial.credentials, checks_members=False)

    async def offer() -> None:
        await listens.wait()
        await offer_epochs(operator, endpoint, "n3", own_addresses(config.node, config.genesis).client_address, 60)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(offer)
        await story.place().wait_until_placed(listens.set)
        tasks.cancel_scope.cancel()
    assert is_placed(story.config())


@pytest.mark.anyio
async def test_a_standby_accepts_unsigned_addresses_only_from_its_own_organization():
    with told() as story:
        place, hints = story.place(), {"n0": ("192.0.2.1:1", "192.0.2.1:2")}
        standby = _Standby(story.config(), place, has_failed=False)
        for authority, expected in (("other", {}), (story.first.config.authorities[0].name, hints)):
            standby._perform(replace(story.offer(LEFT), addresses=hints), authority)
            assert place.chain.addresses == expected


def test_only_a_continuation_of_the_entered_epochs_takes_the_log():
    """Offer every prefix of the chain, and a fork from every ended epoch, to a running and to a failed node."""
    with told() as story:
        story.append(with_member(story.newest.config, N3))
        true, offers = story.links, []
        for common in range(len(true)):
            story.links, story.newest = true[:common], true[common - 1].genesis() if common else story.first
            prefix = story.offer(common)
            while len(story.links) <= len(true):
                story.append(with_leader_share(story.newest.config, "n0", 2 + len(story.links)))
            if "n3" in story.newest.config.names():
                story.append(without_member(story.newest.config, "n3"))
            offers.append((prefix, story.offer(len(story.links))))
        story.links = true
        assert story.place().admits(story.offer(LEARNS))
        running = story.place()
        for epoch in (LEARNS, VOTES, len(true)):  # a replica that misses its removal skips to its return
            running.on_entered(story.first, true[:epoch])
            failed = story.place()
            for prefix, fork in offers[:epoch]:
                for dismisses in (partial(running.dismisses, epoch=epoch), failed.dismisses_failed):
                    assert not dismisses(prefix)
                    with pytest.raises(Rejected, match="does not follow"):
                        dismisses(fork)


def test_another_organization_must_prove_that_the_group_has_gone_on():
    with told() as story:
        story.links, story.newest = story.links[:LEFT], story.links[LEFT - 1].genesis()
        story.append(with_leader_share(story.newest.config, "n0", 2))
        assert story.place().admits(story.offer(LEARNS))
        running, replica = story.place(), Journey()[0].replica
        for offered in range(LEFT + 2):
            for epoch in (LEARNS, VOTES):
                assert running.dismisses(story.offer(offered), epoch, is_own=False) == (offered > LEFT)
            running.on_stopped(story.first, replica)
            assert is_placed(story.config()) == (offered <= LEFT)


def test_a_repeated_offer_is_not_written_again():
    with told() as story:
        place = story.place()
        place.admits(story.offer(LEFT))
        (story.data / "absent.json").unlink()
        place.admits(story.offer(LEFT))
        assert not (story.data / "absent.json").exists()
