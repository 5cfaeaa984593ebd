"""Move groups between the machines of a sharded cluster, using ordinary membership changes.

No journal is needed: each group's epoch chain shows its current placement, and a learner indicates a move in progress.
An interrupted run can therefore be completed by repeating it.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

import anyio
import msgspec
from msgspec.structs import replace

from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.groups.turns import GroupTurns
from bftkit.admin.member_changes import LEARNING, for_learner, joining, learning, leaving
from bftkit.admin.node_dir import read_node_file
from bftkit.admin.operator import ANSWER_S, POLL_S, Operator
from bftkit.admin.placement import GroupMove, Placement, choose_leaders, moves_to, place_groups
from bftkit.admin.request_file import RequestFile
from bftkit.admin.retirement import retire
from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import ADMIN_REQUESTS, AdminRequest, AdminResponse, OfferEpochs
from bftkit.client.config import client_parts
from bftkit.client.reconfigure import ChangeConditions, NextConfig
from bftkit.client.status.node_status import NodeStatus
from bftkit.core.epoch import EpochConfig
from bftkit.core.membership import Member
from bftkit.errors import BftkitError, NotReady, Rejected
from bftkit.host.config.addresses import address_hints
from bftkit.host.config.groups import group_address
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.dialer import dial
from bftkit.node.reconfig.epoch_history import links_after
from bftkit.protocol.reconfig.change import keys_of
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import FrameType, frame_header

RETRY_S = 0.1
_ID = 1
_responses: Codec[AdminResponse] = Codec(AdminResponse)


class NewMachine(msgspec.Struct, frozen=True):
    """A machine that groups can be moved to.

    Only `name` is required if the machine already hosts a group or has a local directory.
    """

    name: str
    address: str = ""
    """Peer address of the machine's group 0, as "host:port".

    If empty, free local ports are chosen.
    """
    client_address: str = ""
    public_key: bytes = b""
    """The public key of a machine that has no local directory.

    If empty, a local directory with a new key is created.
    """
    failure_domain: str = ""


class MoveReport(msgspec.Struct):
    """The planned or completed group moves and the resulting placement.

    The moves are not complete after a dry run, or if `to_start` or `request` is set.
    """

    moves: list[GroupMove]
    members: list[tuple[str, ...]]
    """The machines that host each group after the moves."""
    leaders: list[str]
    """The initial leader of each group."""
    to_start: str | None = None
    """The directory that was just created for a new machine, if any.

    If set, no group has moved yet. Start the machine and repeat the call.
    """
    request: RequestFile | None = None
    """The next change request, if the call was made with `drafts`.

    Repeat the call after the request has been signed and submitted.
    """


class Mover:
    """Plans and executes group moves.

    Call `survey`, `plan` and `carry_out` in that order.
    """

    def __init__(self, turns: GroupTurns, conditions: ChangeConditions, timeout: float) -> None:
        self._turns, self._conditions, self._timeout = turns, conditions, timeout
        self._directory = ClusterDirectory(turns.where)
        self._chains: list[Sequence[EpochConfig]] = []
        self._addresses = address_hints(self._directory.genesis)
        """The peer and client addresses of each machine's group 0."""
        self._domains: dict[str, str] = {}
        self._keys: dict[str, bytes] = {}
        """The newest public key of each machine that hosts or will host a group."""
        self._silent: set[str] = set()
        self._dead: set[str] = set()
        """Members that did not respond in any of their groups."""
        self._down: dict[int, NotReady] = {}

    async def survey(self) -> None:
        """Fetch each group's placement, falling back to the client's stored epoch chain for unreachable groups."""
        for group in range(len(self._directory.genesis.groups)):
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
            directory = self._directory.node_dir(name)
            self._domains[name] = read_node_file(directory).node.failure_domain if directory else ""

    async def plan(self, old: str, new: NewMachine | None, replication: int, *, dry_run: bool) -> MoveReport:
        """Plan the group moves, and create the new machine's directory if needed.

        Raises:
            Rejected: The requested placement is impossible.
        """
        if old and not any(old in config.names() for chain in self._chains for config in chain):
            raise Rejected(f"{old} is not a member of any group; the machines are {', '.join(sorted(self._keys))}")
        is_unwritten = new is not None and await self._resolve_machine(new, old, dry_run=dry_run)
        # An organization fails as a whole, and could report several domains to obtain more than f seats in a group.
        owners = {name: self._owner(name) for name in self._keys}
        by_owner = len(set(owners.values())) > 1
        trusted = owners if by_owner else self._domains
        domains = {name: trusted[name] for name in sorted(self._keys) if name != old}
        if dead := sorted(self._dead - {old}):
            self._turns.progress(f"no answer from {', '.join(dead)}: the plan prefers other machines")
        seats = [_seats(chain, replication) for chain in self._chains]
        members = self._members(seats, domains, old, new.name if new else "", by_owner)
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
            report.to_start = str(self._directory.write_machine(new.name, new.failure_domain))
        return report

    def _owner(self, name: str) -> str:
        """Return the organization of a machine, which is the local organization if no group lists the machine."""
        newest = [chain[-1] for chain in self._chains]
        for config in newest:
            for each in config.members + config.learners:
                if (each.name, each.public_key) == (name, self._keys.get(name)):
                    return each.authority
        return self._directory.organization(max(newest, key=lambda config: len(config.authorities)))

    async def _resolve_machine(self, new: NewMachine, old: str, *, dry_run: bool) -> bool:
        """Determine the key, addresses and failure domain of the machine `new`.

        Return True if a directory must be created for the machine.
        """
        name, directory = new.name, self._directory
        if name == old:
            raise Rejected(f"cannot replace {old} with a machine of the same name: choose another name")
        if any(name in keys_of(chain[-1].members) for chain in self._chains):
            return False
        # A replacement may run on the same host.
        others = [each for each in self._keys if each != name and not (each == old and new.address)]
        if new.address:  # another organization could announce the address to block the change
            others = [each for each in others if self._owner(each) == self._owner(name)]
        taken = [address for each in others for address in self._addresses.get(each, ())]
        if name in self._keys:  # a learner must keep its key, even if its directory is no longer here
            new = msgspec.structs.replace(new, public_key=self._keys[name])
        self._keys[name] = directory.new_machine(name, new.address, new.client_address, new.public_key, taken)
        self._addresses[name], here = directory.planned[name], directory.node_dir(name)
        self._domains[name] = read_node_file(here).node.failure_domain if here else new.failure_domain
        if here is None and not new.public_key:
            return True
        if not dry_run:
            self._turns.progress(f"looking for {name} at {self._addresses[name][0]}, where `bftkit node run` must run")
            group = next(group for group in self._turns.groups if group not in self._down)
            async with self._turns.operator(group) as operator:
                self._domains[name] = await self._offer(operator, name, self._timeout)
        if new.failure_domain not in ("", self._domains[name]):
            raise Rejected(
                f"failure domain mismatch: {name} is not in the failure domain {new.failure_domain}; set "
                "`failure_domain` in its bftkit.toml"
            )
        return False

    def _members(
        self, seats: list[Placement], domains: dict[str, str], old: str, new: str, by_owner: bool
    ) -> list[tuple[str, ...]]:
        only, wished = self._turns.group, list(seats)
        for group in self._turns.groups:
            if (size := seats[group].size) > len(domains):
                raise Rejected(
                    f"not enough machines: group {group} needs {size}, got {len(domains)}; add or replace a machine"
                )
        if old and new:
            members = [each.members for each in seats]
            for group in self._turns.groups:
                members[group] = tuple(sorted({new if name == old else name for name in members[group]}))
                if len(members[group]) < seats[group].size:
                    raise Rejected(
                        f"cannot replace {old}: group {group} is already on {new}; use `cluster remove {old}` to "
                        "choose other machines"
                    )
        else:
            if new and only is not None and new not in seats[only].members:
                wished[only] = msgspec.structs.replace(seats[only], learners=(new,))
            # An organization must not gain a seat by making the machine of another one unreachable.
            members = place_groups(wished, domains, only, self._dead - {new}, domains_first=by_owner)
        if new and not any(new in members[group] for group in self._turns.groups):
            raise Rejected(
                f"cannot place any group on {new}: no move would improve the balance across machines and failure "
                "domains"
            )
        return members

    async def carry_out(self, report: MoveReport, old: str, *, drafts: bool) -> None:
        """Execute the planned group moves and assign the leaders.

        If `drafts` is true, store the next change request in `report` instead of submitting it.
        """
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
                    report.request = await self._change(
                        operator, partial(_with_leader, leader), LEARNING, drafts=drafts
                    )
                await self._inform(operator, old)
        if report.request is not None:
            return
        if down := [str(self._down[group]) for group in self._turns.groups if group in self._down]:
            raise NotReady(
                f"skipped unreachable groups ({'; '.join(down)}); repeat the command once every group is reachable"
            )
        if old and self._turns.group is None and (directory := self._directory.node_dir(old)):
            retire(directory)

    async def inform_standbys(self) -> None:
        """Send the epoch chain of each reachable group to the machines outside it, which trust its authorities."""
        for group in (group for group in self._turns.groups if group not in self._down):
            async with self._turns.operator(group) as operator:
                await self._inform(operator, "")

    async def _move(self, operator: Operator, move: GroupMove, leader: str, *, drafts: bool) -> RequestFile | None:
        while True:
            config = operator.genesis.config
            if move.new and move.new not in keys_of(config.members):
                # The first offer checks that the machine is up. Once it is a learner, the offer starts its node.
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
                # A request from an interrupted run may have just become visible, and may perform this step.
                with suppress(Rejected, NotReady):  # the first error is more informative
                    await operator.wait_until_idle(self._timeout)
                if operator.genesis.config == config:
                    raise

    def _next_step(self, config: EpochConfig, move: GroupMove) -> tuple[NextConfig, ChangeConditions] | None:
        if move.new and move.new not in config.names():
            return learning(Member(move.new, self._keys[move.new], authority=self._owner(move.new))), LEARNING
        if learner := next((each for each in config.learners if each.name == move.new), None):
            # The only member cannot be replaced in one step: clients would lose the group.
            return joining(learner, move.old if len(config.members) > 1 else ""), for_learner(self._conditions)
        return (leaving(self._directory, move.old), self._conditions) if move.old in config.names() else None

    async def _change(
        self, operator: Operator, next_config: NextConfig, conditions: ChangeConditions, *, drafts: bool
    ) -> RequestFile | None:
        if drafts:
            config = operator.genesis.config
            own = self._directory.organization(config)
            if any(each.name == own and not each.operators for each in config.authorities):
                # A new organization requests its first moves before its operator can sign.
                return RequestFile(operator.genesis, await operator.plan(next_config, conditions))
            return await operator.draft(next_config, conditions)
        await operator.change(next_config, conditions, timeout=self._timeout)
        await self._settle(operator)
        return None

    async def _settle(self, operator: Operator) -> None:
        """Wait until a quorum has entered the newest epoch, and then save the epoch chain.

        From that point on, the group no longer needs its former members.
        """
        with anyio.move_on_after(self._timeout):
            while True:
                with suppress(NotReady):  # the client is connecting to the new members
                    epochs = [history.epoch for history in (await operator.refresh()).values()]
                    if epochs.count(len(operator.links)) >= operator.genesis.config.membership().quorum.quorum:
                        return self._directory.update(operator)
                await anyio.sleep(POLL_S)
        raise NotReady(
            f"timed out after {self._timeout:g} s waiting for a quorum to enter epoch {len(operator.links)}: check "
            "`bftkit cluster explain`, then repeat the command"
        )

    async def _inform(self, operator: Operator, old: str) -> None:
        """Send the epoch chain to the machines outside the group.

        The chain lets clients and nodes that missed a move find the group's current members.
        """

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
            raise NotReady(f"no known address for {name}: repeat `cluster add {name}` or remove the machine")
        group = operator.first.config.group
        own = client_parts(self._turns.where, as_operator=True, group=group)["connector"].dial
        # The machine is outside this group, so only its other groups show which authority must vouch for it.
        machine = Member(name, self._keys[name], authority=self._owner(name))
        identity = replace(own.identity.in_epoch(operator.genesis.config), replicas=(machine,))
        endpoint = Authenticator(lambda: identity, {}, credentials=own.credentials, checks_members=False)
        return await offer_epochs(operator, endpoint, name, group_address(self._addresses[name][1], group), timeout)


def move_text(move: GroupMove) -> str:
    """Format a group move as one line of text."""
    alone = f"with {move.new}" if move.new else f"without {move.old}"
    return f"group {move.group}: " + (f"{move.old} -> {move.new}" if move.old and move.new else alone)


def _newest_keys(chains: Sequence[Sequence[EpochConfig]]) -> dict[str, bytes]:
    """Return each machine's public key.

    If the groups disagree, prefer a key that no group has rotated out.
    """
    keys = [[keys_of(config.members + config.learners) for config in chain] for chain in chains]
    steps = [step for chain in keys for step in pairwise(chain)]
    rotated = {key for before, after in steps for name, key in before.items() if after.get(name, key) != key}
    return dict(sorted((pair for chain in keys for pair in chain[-1].items()), key=lambda pair: pair[1] not in rotated))


def _seats(chain: Sequence[EpochConfig], replication: int) -> Placement:
    members, learners = tuple(sorted(keys_of(chain[-1].members))), tuple(keys_of(chain[-1].learners))
    return Placement(replication or len(members) - _is_halfway(chain), members, learners)


def _is_halfway(chain: Sequence[EpochConfig]) -> bool:
    """Return whether a single-member group is halfway through a move.

    At that point the replacement has joined, but the old member has not left yet. See `_next_step`.
    """
    return [len(config.members) for config in chain[-2:]] == [1, 2]


def _led(next_config: NextConfig, leader: str, config: EpochConfig) -> EpochConfig:
    following = next_config(config)
    return following.led_by(leader) if leader in keys_of(following.members) else following


def _with_leader(leader: str, config: EpochConfig) -> EpochConfig:
    return msgspec.structs.replace(config, epoch=config.epoch + 1).led_by(leader)


async def _is_led_by(operator: Operator, leader: str) -> bool:
    """Return whether `leader` is both the epoch's initial leader and the current leader.

    The second condition is ignored if `leader` is down or the engine rotates leaders.
    """
    config = operator.genesis.config
    statuses = {each.id: each for each in await operator.status() if isinstance(each, NodeStatus)}
    lasting = (each for each in statuses.values() if each.epoch == config.epoch and not each.view_for_each_position)
    named = Counter(each.leader for each in lasting if each.leader and leader in statuses)
    return config.first_leader() == leader and all(name == leader for name, _ in named.most_common(1))


async def offer_epochs(operator: Operator, endpoint: Authenticator, name: str, address: str, timeout: float) -> str:
    """Send the epoch chain to the machine `name`, retrying until it is accepted.

    Return the machine's failure domain. `bftkit.node.groups.arrival` is the receiving side.

    Raises:
        Rejected: The machine refuses the chain.
        NotReady: The machine does not accept the chain within `timeout` seconds.
    """
    address, problem = operator.book.peers.get(name, address), "no answer in time"
    with anyio.move_on_after(timeout):
        while True:
            try:
                answer = await _send(operator, await dial(endpoint, address, name))
            except BftkitError as error:
                answer = AdminResponse(_ID, refusal=Reason.unavailable(str(error)))
            if answer.refusal is None:
                return answer.body.decode(errors="replace")
            problem = answer.refusal.text
            if answer.is_final:
                raise Rejected(f"cannot send the epoch chain to {name}: {problem}")
            await anyio.sleep(RETRY_S)
    raise NotReady(f"timed out sending the epoch chain to {name} at {address}: {problem}")


async def _send(operator: Operator, connection: FramedConnection) -> AdminResponse:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run, None, lambda records: None)
        try:
            answer = await _send_parts(operator, connection)
        except BftkitError as error:  # the task group would wrap it
            answer = AdminResponse(_ID, refusal=Reason.unavailable(str(error)))
        tasks.cancel_scope.cancel()
    return answer


async def _send_parts(operator: Operator, connection: FramedConnection) -> AdminResponse:
    replicas, sent = operator.genesis.config.membership().replicas, 0
    records = tuple(filter(None, (operator.book.record(each.name, each.public_key) for each in replicas)))
    while True:
        links = links_after(operator.links, sent)
        sent += len(links)
        offer = OfferEpochs(operator.first, links, sent == len(operator.links), operator.addresses(), records)
        request = ADMIN_REQUESTS.encode(AdminRequest(_ID, offer))
        connection.send((frame_header(FrameType.ADMIN, len(request)), request))
        answers: list[AdminResponse] = []
        while not answers:
            frames = [frame for frame in await connection.receive() if frame.type is FrameType.ADMIN_REPLY]
            answers = [answer for frame in frames if (answer := _responses.decode(frame.payload)).id == _ID]
        if offer.is_last or answers[0].refusal is not None:
            return answers[0]
