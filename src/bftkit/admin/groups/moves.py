"""Move groups between the machines of a sharded cluster, by the usual member changes.

There is no journal. The groups' chains show where each is, and a learner shows a move that has begun. So a run that was
interrupted anywhere is finished by repeating it.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

import anyio
import msgspec

from bftkit.admin.cluster_folder import ClusterFolder
from bftkit.admin.groups.offer import offer_epochs
from bftkit.admin.groups.turns import GroupTurns
from bftkit.admin.member_changes import LEARNING, for_learner, joining, learning, leaving
from bftkit.admin.node_folder import read_node_file
from bftkit.admin.operator import ANSWER_S, POLL_S, Operator
from bftkit.admin.placement import GroupMove, Seats, choose_leaders, moves_to, place_groups
from bftkit.admin.request_file import RequestFile
from bftkit.admin.retirement import retire
from bftkit.client.config import client_parts
from bftkit.client.reconfigure import ChangeConditions, NextConfig
from bftkit.client.status.node_status import NodeStatus
from bftkit.core.epoch import EpochConfig
from bftkit.core.membership import Member
from bftkit.errors import NotReady, Rejected
from bftkit.host.config.addresses import address_hints
from bftkit.host.config.groups import group_address
from bftkit.host.network.authenticator import Authenticator
from bftkit.protocol.reconfig.change import keys_of


class NewMachine(msgspec.Struct, frozen=True):
    """A machine that groups move to. For one that has a group, or a folder here, the name is enough."""

    name: str
    address: str = ""
    """Where members reach its group 0, "host:port"; empty: free ports of this machine."""
    client_address: str = ""
    public_key: bytes = b""
    """Of a machine whose folder is elsewhere; without it, one is written here."""
    failure_domain: str = ""


class MoveReport(msgspec.Struct):
    """What was moved; what would be after a dry run, or with `to_start` or `request`."""

    moves: list[GroupMove]
    members: list[tuple[str, ...]]
    """The machines of each group afterwards."""
    leaders: list[str]
    """The machine that leads each group first."""
    to_start: str | None = None
    """The folder of a new machine that was just written. Nothing has moved: start it, and repeat the call."""
    request: RequestFile | None = None
    """The next change, if only that was asked for: have it signed and submitted, and repeat the call."""


class Mover:
    """One run: `survey`, then `plan`, then `carry_out`."""

    def __init__(self, turns: GroupTurns, conditions: ChangeConditions, timeout: float) -> None:
        self._turns, self._conditions, self._timeout = turns, conditions, timeout
        self._folder = ClusterFolder(turns.where)
        self._chains: list[Sequence[EpochConfig]] = []
        self._addresses = address_hints(self._folder.genesis)
        """Those of each machine's group 0."""
        self._domains: dict[str, str] = {}
        self._keys: dict[str, bytes] = {}
        """The machines that have a group or are to get one, each with its newest key."""
        self._silent: set[str] = set()
        self._dead: set[str] = set()
        """Members that have answered in none of their groups."""
        self._down: dict[int, NotReady] = {}

    async def survey(self) -> None:
        """Ask each group where it is. For one that does not answer, the client's files count."""
        for group in range(len(self._folder.genesis.groups)):
            try:
                async with self._turns.operator(group) as operator:
                    self._domains |= {name: each.failure_domain for name, each in (await operator.machines()).items()}
            except NotReady as error:
                self._down[group] = error
                self._turns.progress(str(error))
                known = client_parts(self._turns.where, group=group)["settings"]
                self._chains.append([known.genesis.config, *(link.config for link in known.links)])
                continue
            self._chains.append(operator.configs)
            for name, (peers, clients) in operator.addresses().items():
                self._addresses[name] = group_address(peers, -group), group_address(clients, -group)
        if all(group in self._down for group in self._turns.groups):
            raise self._down[self._turns.groups[0]]
        self._keys = _newest_keys(self._chains)
        self._dead = {each.name for chain in self._chains for each in chain[-1].members} - self._domains.keys()
        for name in self._keys.keys() - self._domains.keys():
            folder = self._folder.node_folder(name)
            self._domains[name] = read_node_file(folder).node.failure_domain if folder else ""

    async def plan(self, old: str, new: NewMachine | None, replication: int, *, dry_run: bool) -> MoveReport:
        """Return the moves, and write the folder of a new machine; raises Rejected if the groups cannot move so."""
        if old and not any(old in config.names() for chain in self._chains for config in chain):
            raise Rejected(f"{old} is no member of any group; there are {', '.join(sorted(self._keys))}")
        is_unwritten = new is not None and await self._meet(new, old, dry_run=dry_run)
        domains = {name: self._domains[name] for name in sorted(self._keys) if name != old}
        if dead := sorted(self._dead - {old}):
            self._turns.progress(f"no answer from {', '.join(dead)}: the plan prefers other machines")
        seats = [_seats(chain, replication) for chain in self._chains]
        members = self._members(seats, domains, old, new.name if new else "")
        moves = [
            move for group in self._turns.groups for move in moves_to(group, seats[group], members[group], domains)
        ]
        present = [chain[-1].first_leader() for chain in self._chains]
        able = [
            [name for name in names if name == leader or name not in self._dead] or names
            for names, leader in zip(members, present, strict=True)
        ]
        report = MoveReport(moves, members, choose_leaders(able, present))
        if new is not None and is_unwritten and not dry_run:
            report.to_start = str(self._folder.write_machine(new.name, new.failure_domain))
        return report

    async def _meet(self, new: NewMachine, old: str, *, dry_run: bool) -> bool:
        """Find key, addresses and failure domain of a machine; return whether its folder has yet to be written."""
        name, folder = new.name, self._folder
        if name == old:
            raise Rejected(f"the replacement of {old} needs a name of its own")
        if any(name in keys_of(chain[-1].members) for chain in self._chains):
            return False
        # A replacement may stand on the same machine.
        others = [each for each in self._keys if each != name and not (each == old and new.address)]
        taken = [address for each in others for address in self._addresses.get(each, ())]
        if name in self._keys:  # a learner, whose folder may be gone from here: it must not get another key
            new = msgspec.structs.replace(new, public_key=self._keys[name])
        self._keys[name] = folder.new_machine(name, new.address, new.client_address, new.public_key, taken)
        self._addresses[name], here = folder.planned[name], folder.node_folder(name)
        self._domains[name] = read_node_file(here).node.failure_domain if here else new.failure_domain
        if here is None and not new.public_key:
            return True
        if not dry_run:
            self._turns.progress(f"looking for {name} at {self._addresses[name][0]}, where `bftkit node run` must run")
            group = next(group for group in self._turns.groups if group not in self._down)
            async with self._turns.operator(group) as operator:
                self._domains[name] = await self._offer(operator, name, self._timeout)
        if new.failure_domain not in ("", self._domains[name]):
            raise Rejected(f"{name} is not in {new.failure_domain}: set `failure_domain` in its bftkit.toml")
        return False

    def _members(self, seats: list[Seats], domains: dict[str, str], old: str, new: str) -> list[tuple[str, ...]]:
        only, wished = self._turns.group, list(seats)
        for group in self._turns.groups:
            if (size := seats[group].size) > len(domains):
                raise Rejected(f"group {group} needs {size} machines, not {len(domains)}: add or replace a machine")
        if old and new:
            members = [each.members for each in seats]
            for group in self._turns.groups:
                members[group] = tuple(sorted({new if name == old else name for name in members[group]}))
                if len(members[group]) < seats[group].size:
                    raise Rejected(f"group {group} is on {new} already: `cluster remove {old}` chooses other machines")
        else:
            if new and only is not None and new not in seats[only].members:
                wished[only] = msgspec.structs.replace(seats[only], learners=(new,))
            members = place_groups(wished, domains, only, self._dead - {new})
        if new and not any(new in members[group] for group in self._turns.groups):
            raise Rejected(f"no group would move to {new}: none would be spread better over machines and domains")
        return members

    async def carry_out(self, report: MoveReport, old: str, *, drafts: bool) -> None:
        """Make the moves, and give each group its leader; with `drafts`, only put the next request into the report."""
        for group in (group for group in self._turns.groups if group not in self._down):
            async with self._turns.operator(group) as operator:
                leader = report.leaders[group]
                for number, move in enumerate(report.moves, 1):
                    if move.group == group and report.request is None:
                        self._turns.progress(f"{number}/{len(report.moves)} {move_text(move)}")
                        report.request = await self._move(operator, move, leader, drafts=drafts)
                # A group that has grown to two members must not look like one whose only member is being replaced.
                if report.request is None and (_is_halfway(operator.configs) or not await _is_led_by(operator, leader)):
                    self._turns.progress(f"group {group}: {leader} takes the lead")
                    report.request = await self._change(operator, partial(_anew, leader), LEARNING, drafts=drafts)
                if report.request is not None:
                    return
                await self._inform(operator, old)
        if down := [str(self._down[group]) for group in self._turns.groups if group in self._down]:
            raise NotReady(f"the other groups are done, but not {'; '.join(down)}")
        if old and self._turns.group is None and (folder := self._folder.node_folder(old)):
            retire(folder)

    async def _move(self, operator: Operator, move: GroupMove, leader: str, *, drafts: bool) -> RequestFile | None:
        while True:
            config = operator.genesis.config
            if move.new and move.new not in keys_of(config.members):
                # Before it is a learner, this shows that the machine runs. Afterwards it starts the node there.
                await self._offer(operator, move.new, self._timeout)
            await operator.wait_until_idle(self._timeout)
            if operator.links:  # after an interruption, the files may know only the member that leaves next
                await self._settle(operator)
            if operator.genesis.config != config:
                continue  # a change of an interrupted run has ended
            if (step := self._next_step(config, move)) is None:
                return None
            try:
                if request := await self._change(operator, partial(_led, step[0], leader), step[1], drafts=drafts):
                    return request
            except Rejected:
                # The request of an interrupted run may have become visible only now, and make this step.
                with suppress(Rejected, NotReady):  # the first refusal says more
                    await operator.wait_until_idle(self._timeout)
                if operator.genesis.config == config:
                    raise

    def _next_step(self, config: EpochConfig, move: GroupMove) -> tuple[NextConfig, ChangeConditions] | None:
        if move.new and move.new not in config.names():
            return learning(Member(move.new, self._keys[move.new])), LEARNING
        if learner := next((each for each in config.learners if each.name == move.new), None):
            # The only member cannot be replaced in one step: clients would lose the group.
            return joining(learner, move.old if len(config.members) > 1 else ""), for_learner(self._conditions)
        return (leaving(self._folder, move.old), self._conditions) if move.old in config.names() else None

    async def _change(
        self, operator: Operator, next_config: NextConfig, conditions: ChangeConditions, *, drafts: bool
    ) -> RequestFile | None:
        if drafts:
            return await operator.draft(next_config, conditions)
        await operator.change(next_config, conditions, timeout=self._timeout)
        await self._settle(operator)
        return None

    async def _settle(self, operator: Operator) -> None:
        """Wait until a quorum is in the newest epoch, and so needs no earlier member; write the client's chain."""
        with anyio.move_on_after(self._timeout):
            while True:
                with suppress(NotReady):  # the client is connecting to the new members
                    epochs = [history.epoch for history in (await operator.refresh()).values()]
                    if epochs.count(len(operator.links)) >= operator.genesis.config.membership().quorum.quorum:
                        return self._folder.update(operator)
                await anyio.sleep(POLL_S)
        raise NotReady(f"too few members are in epoch {len(operator.links)}")

    async def _inform(self, operator: Operator, old: str) -> None:
        """Give the chain to the machines outside a group: for clients with old files, and nodes that missed a move."""

        async def inform(name: str) -> None:
            try:
                await self._offer(operator, name, ANSWER_S)
            except (NotReady, Rejected) as error:
                self._silent.add(name)
                if name != old:
                    self._turns.progress(f"{error}; once it runs, `cluster rebalance` tells it where the groups are")

        if operator.links:
            await self._settle(operator)
            async with anyio.create_task_group() as tasks:
                for name in self._keys.keys() - self._silent - set(operator.genesis.config.names()):
                    tasks.start_soon(inform, name)

    async def _offer(self, operator: Operator, name: str, timeout: float) -> str:
        if name not in self._addresses:
            raise NotReady(f"the address of {name} is not known: repeat `cluster add {name}`, or remove it")
        group = operator.first.config.group
        dial = client_parts(self._turns.where, as_operator=True, group=group)["connector"].dial
        endpoint = Authenticator(lambda: dial.identity, {}, credentials=dial.credentials, checks_members=False)
        return await offer_epochs(operator, endpoint, name, group_address(self._addresses[name][1], group), timeout)


def move_text(move: GroupMove) -> str:
    """Return a move as a line."""
    alone = f"with {move.new}" if move.new else f"without {move.old}"
    return f"group {move.group}: " + (f"{move.old} -> {move.new}" if move.old and move.new else alone)


def _newest_keys(chains: Sequence[Sequence[EpochConfig]]) -> dict[str, bytes]:
    """Return the key of each machine; where groups differ, one that no group has rotated out."""
    keys = [[keys_of(config.members + config.learners) for config in chain] for chain in chains]
    steps = [step for chain in keys for step in pairwise(chain)]
    rotated = {key for before, after in steps for name, key in before.items() if after.get(name, key) != key}
    return dict(sorted((pair for chain in keys for pair in chain[-1].items()), key=lambda pair: pair[1] not in rotated))


def _seats(chain: Sequence[EpochConfig], replication: int) -> Seats:
    members, learners = tuple(sorted(keys_of(chain[-1].members))), tuple(keys_of(chain[-1].learners))
    return Seats(replication or len(members) - _is_halfway(chain), members, learners)


def _is_halfway(chain: Sequence[EpochConfig]) -> bool:
    """Return whether the replacement of a group's only member has just joined it; see `_next_step`."""
    return [len(config.members) for config in chain[-2:]] == [1, 2]


def _led(next_config: NextConfig, leader: str, config: EpochConfig) -> EpochConfig:
    following = next_config(config)
    return following.led_by(leader) if leader in keys_of(following.members) else following


def _anew(leader: str, config: EpochConfig) -> EpochConfig:
    return msgspec.structs.replace(config, epoch=config.epoch + 1, fallback=None).led_by(leader)


async def _is_led_by(operator: Operator, leader: str) -> bool:
    """Return whether a member leads first in the epoch, and still does, unless it is down or leaders take turns."""
    config = operator.genesis.config
    statuses = {each.id: each for each in await operator.status() if isinstance(each, NodeStatus)}
    lasting = (each for each in statuses.values() if each.epoch == config.epoch and not each.view_for_each_position)
    named = Counter(each.leader for each in lasting if each.leader and leader in statuses)
    return config.first_leader() == leader and all(name == leader for name, _ in named.most_common(1))
