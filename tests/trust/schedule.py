"""One schedule of the simulator with the production client: the group changes, and then members turn Byzantine.

A group of founders grows, swaps its engine and may remove a member, in a random order, while members crash and one may
be cut off. Clients run, stop, and start again from their own directories or from old copies. The attacker begins at
the moment at which a member reports that its faults are tolerated. In some schedules it also deceives a member before
that moment; that member must be repaired, and must not repeat the lie.
"""

import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, cast
from unittest.mock import patch

import anyio
from msgspec.structs import replace

from bftkit import encode_call
from bftkit.app.execution.command_proof import NotProved
from bftkit.app.execution.requests import client_domain
from bftkit.app.execution.user_code import near_fixed_depth
from bftkit.app.typed.keys import encode_key
from bftkit.app.typed.row_proof import RowProof
from bftkit.client.admin_messages import RowAnswer
from bftkit.client.config import ClientSettings
from bftkit.client.epochs import tracker as epoch_tracker
from bftkit.client.receipt import Receipt
from bftkit.client.runtime import ClientRuntime
from bftkit.core.epoch import Genesis
from bftkit.core.quorum import FaultModel
from bftkit.errors import ClientError, HistoryTrimmed, NotReady, OutcomeUnknown
from bftkit.host.clock import SystemClock
from bftkit.host.config.chain_file import read_chain, write_chain
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig import tolerance
from bftkit.protocol.reconfig.change import Change, config_after
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.reconfig.lease import EpochLease
from bftkit.protocol.wire.auth import SigningKey
from bftkit.replication.replica.sync import peers
from bftkit.testing.checks.safety import Violation
from bftkit.testing.checks.tagged_machine import tagged
from bftkit.testing.engine_specs import default_options
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim import cluster_settings
from bftkit.testing.sim.authorities import make_holder
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import RUN_STACK_DEPTH
from tests.batteries.schedules.histories import History
from tests.batteries.schedules.virtual_loop import VirtualLoop
from tests.trust.attacker import Attacker, HostileConnection
from tests.trust.connections import Connection, Connector, Links, ServingNode
from tests.trust.reference import Notes, Reference

LEASE_MS = 4_000
"""As in the tuning of simulated members."""

PATIENCE_S = 120

GROUPS = (
    ("raft", 1, 4),
    ("raft", 3, 4),
    ("raft", 4, 4),
    ("raft", 5, 5),
    ("raft", 3, 7),
    ("pbft", 4, 7),
    ("pbft", 5, 5),
)
"""The first engine, the number of founders, and the number of all replicas."""

ROW = encode_key("rows", "key")


class TrustWorld(World):
    node_type, links_type = ServingNode, Links


def run_seed(seed: int) -> tuple[str | None, Counter[str]]:
    """Return the violation in a schedule or None, and the numbers of what clients have accepted under attack."""
    with ExitStack() as stack:
        schedule = Schedule(seed, Path(stack.enter_context(TemporaryDirectory())))
        events, random = schedule.world.events, Random(seed)

        async def without_a_thread(function: Any, *arguments: Any, limiter: object = None) -> Any:
            return function(*arguments)

        for owner, name, value in (
            (SystemClock, "now_ms", lambda _: events.now_us // 1_000),
            (secrets, "token_bytes", lambda length=32: random.randbytes(length)),
            (secrets, "randbelow", random.randrange),
            (anyio.to_thread, "run_sync", without_a_thread),
            (epoch_tracker, "EpochLease", lambda secret, _: EpochLease(secret, int, LEASE_MS)),
            (tolerance, "LEASE_MS", LEASE_MS),
            (peers, "LEASE_MS", LEASE_MS),
        ):
            stack.enter_context(patch.object(owner, name, value))
        return near_fixed_depth(Schedule.run, schedule, RUN_STACK_DEPTH), schedule.reference.counts


class Schedule:
    def __init__(self, seed: int, directory: Path) -> None:
        self._random = random = Random(f"{seed}/trust")
        engine, founders, replicas = GROUPS[seed % len(GROUPS)]
        usual = cluster_settings._genesis

        def with_learners(*arguments: Any) -> Genesis:
            config = (genesis := usual(*arguments)).config
            config = replace(config, members=config.members[:founders], learners=config.members[founders:])
            return replace(genesis, config=config)

        profile = Profile(
            clients=0, real_signatures=True, checkpoint_interval=4, snapshot_positions=random.choice((8, 2_048)),
            crashes=random.randrange(3), loss=random.choice((0, 0.01)),
        )  # fmt: skip
        workload = Workload(Notes, lambda _: encode_call(Notes.put, "key", 0))
        with patch.object(cluster_settings, "_genesis", with_learners):
            self.world = world = TrustWorld(seed, profile, engine=engine, replicas=replicas, workload=workload)
        for node in world.nodes:
            History(node, Random(f"{seed}/{node.index}"))
        self.reference, self._directory, self._numbers = Reference(world), directory, count(1)
        self._attacker = Attacker(world, self.reference, random)
        self._first, self._absent = world.settings.genesis, cast(SimulatedNode | None, None)
        self._slow_until = 0.0

    def run(self) -> str | None:
        """Return the first violation, or None."""
        events = self.world.events
        task = cast(Any, VirtualLoop)(events).create_task(self._story())
        try:
            self.world.start()
            events.run(10**12, task.done)
            task.result()
        except* (Violation, OutcomeUnknown) as group:  # a write without an answer violates liveness
            while isinstance(first := group.exceptions[0], ExceptionGroup):
                group = first
            problem: str | None = str(first)
        else:
            problem = None
        finally:
            for node in self.world.nodes:
                cast(Any, node).run_event = lambda function, arguments: None
            task.cancel()
            events.run(events.now_us + 10**7, task.done)
        return problem

    async def _story(self) -> None:
        own = self._directory / "own.json"
        async with anyio.create_task_group() as tasks, self._client(self._directory / "writer.json") as writer:
            tasks.start_soon(self._keep_writing, writer)
            await self._visit(own)
            await self._change_the_group()
            await self._visit(own)
            anchor_epoch = await self._turn_byzantine()
            self.reference.counts.clear()
            copy = self._directory / "copy.json"
            write_chain(copy, self._first, self._links[: anchor_epoch + self._random.randrange(2)])
            for path in self._random.sample((own, copy), 2):
                self._slow_until = anyio.current_time() + self._random.choice((0.3, 1.5 * LEASE_MS / 1_000))
                await self._visit(path)
            await self._bring_back()
            tasks.cancel_scope.cancel()

    async def _until(self, condition: Callable[[], object], otherwise: str) -> None:
        with anyio.move_on_after(PATIENCE_S):
            while not condition():
                await anyio.sleep(0.02)
            return
        raise Violation(otherwise)

    # -- the group ----------------------------------------------------------------------------------

    @property
    def _links(self) -> tuple[EpochTransition, ...]:
        return max(
            (node.replica.transitions[: node.member.context.settings.epoch] for node in self.world.nodes), key=len
        )

    @property
    def _genesis(self) -> Genesis:
        return self._links[-1].genesis() if self._links else self._first

    async def _change_the_group(self) -> None:
        random, first, lies_early = self._random, self._first.config, False
        engines = [each for each in ("pbft", "hotstuff") if each != first.engine]
        steps: list[Any] = [*range(len(first.members) + 1, len(self.world.nodes) + 1)]
        steps.insert(random.randint(max(0, 4 - len(first.members)), len(steps)), random.choice(engines))
        steps += [4] * (len(self.world.nodes) == 5 and random.random() < 0.5)
        for number, step in enumerate(steps, 1):
            genesis, replicas = self._genesis, self._genesis.config.membership().replicas
            spec = load_engine(step if isinstance(step, str) else genesis.config.engine)
            config = config_after(genesis.config, spec, default_options(spec))
            if isinstance(step, int):
                config = replace(config, members=replicas[:step], learners=config.learners[1:])
            if number == len(steps) and random.random() < 0.8:
                self._absent = self.world.nodes[3]
                self._set_links(self.world.network.cut)
                if lies_early := self._can_deceive() and random.random() < 0.6:
                    await self._lie_early(self._absent)
            self.world.operators.request(genesis, Change(config, expires=10**5, allow_missing=number == len(steps)))
            await self._until(partial(lambda epoch: len(self._links) == epoch, number), "the group does not change")
        self.world.context.heal()
        if lies_early:
            await self._bring_back()

    async def _lie_early(self, victim: SimulatedNode) -> None:
        """Deceive a member that has just been cut off, and so still has its lease."""
        await anyio.sleep(0.1)  # for the messages in flight
        for member in (0, victim.index):
            self.world.members.distrust(member, "it takes part in a lie before lies are tolerated")
        victim.executor._observer = None
        self._attacker.deceive(0, victim)

    def _can_deceive(self) -> bool:
        return self._absent is not None and self._absent.replica.settings.spec.fault_model is FaultModel.CRASH

    def _set_links(self, change: Callable[[int, int], None]) -> None:
        for node in self.world.nodes:
            if self._absent is not None and node is not self._absent:
                change(node.index, self._absent.index)
                change(self._absent.index, node.index)

    async def _bring_back(self) -> None:
        self._set_links(self.world.network.heal)
        node, height, self._absent = self._absent, max(self.reference.blocks), None
        if node is not None:
            await self._until(lambda: node.executor.height > height + 2, "an absent member does not catch up")
            if node.replica.halted:
                raise Violation(f"n{node.index} has stopped: {node.replica.halted}")

    def _tolerance(self) -> tolerance.Tolerance:
        node, configs = self.world.nodes[2], [self._first.config, *(link.config for link in self._links)]
        return tolerance.tolerance_of(configs, node.replica.peers.sightings, node.clock.now_ms())

    async def _turn_byzantine(self) -> int:
        """Wait until faults are tolerated, and hand as many keys to the attacker; return the epoch of the anchor."""
        if self._tolerance().waiting_for:
            await self._bring_back()
        await self._until(lambda: not self._tolerance().remaining_ms, "Byzantine faults are never tolerated")
        tolerated, removed = self._tolerance(), range(len(self._genesis.config.members), len(self.world.nodes))
        self._attacker.members, self._attacker.links = {*range(tolerated.now), *removed}, self._links
        if self._can_deceive() and self._absent is not None:
            self.world.members.distrust(0, "it is Byzantine")
            self._attacker.deceive(0, self._absent)
            await anyio.sleep(1)
        await self._bring_back()  # with a Byzantine member, clients need it for a quorum
        return tolerated.anchor_epoch

    # -- clients ------------------------------------------------------------------------------------

    def _dial(self, connector: Connector, index: int, node: ServingNode) -> Connection | None:
        if node.index in self._attacker.members:
            return HostileConnection(connector, index, node, self._attacker)
        return Connection(connector, index, node) if node.alive else None

    def _delay_s(self, node: SimulatedNode) -> float:
        """The attacker delays the correct members for a time, and always prefers the one that it may have deceived."""
        held_s = max(0, self._slow_until - self.world.events.now_us / 1e6)
        return held_s + self._random.uniform(0.001, 0.003) * (1 if node.index == 3 else 5)

    @asynccontextmanager
    async def _client(self, path: Path) -> AsyncIterator[ClientRuntime]:
        links = read_chain(path).links if path.exists() else ()
        config, key = links[-1].config if links else self._first.config, SigningKey(self._random.randbytes(32))
        connector = Connector(self.world, key.public_key, config.members, self._dial, self._delay_s)
        holder = make_holder(self.world.signatures, "north", "web")
        settings = ClientSettings(
            holder=holder, genesis=self._first, links=links, chain_file=path, open_timeout_s=PATIENCE_S
        )
        client = ClientRuntime(key, client_domain(self._first), config.quorum, connector, settings)
        async with anyio.create_task_group() as tasks:
            try:
                await tasks.start(client.run)
                yield client
            except ClientError as error:
                raise Violation(f"a client is not served: {error}") from error
            tasks.cancel_scope.cancel()

    async def _write(self, client: ClientRuntime) -> Receipt:
        number, since = next(self._numbers), self.reference.known
        sent = tagged(number, encode_call(Notes.put, "key", number))
        self.world.checkers.submitted(sent)
        receipt = await client.commands.submit(sent, PATIENCE_S)
        self.reference.result(sent, receipt, since)
        return receipt

    async def _keep_writing(self, client: ClientRuntime) -> None:
        while True:
            await self._write(client)
            await anyio.sleep(self._random.uniform(0.1, 0.5))

    async def _visit(self, path: Path) -> None:
        """Run a client once, with calls of every kind in a random order; then verify proofs against its anchor."""
        async with self._client(path) as client:
            calls = [self._write, self._read, self._follow, self._prove_row, self._prove_command]
            for call in self._random.sample(calls, len(calls)):
                await call(client)
        for _ in range(4) if self._attacker.members and path.exists() else ():
            with suppress(NotProved):
                RowProof(evidence := self._attacker.row_proof(ROW), None).verify(path)
                self.reference.row_proof(evidence, 0)

    async def _read(self, client: ClientRuntime) -> None:
        request, since = tagged(next(self._numbers), encode_call(Notes.get, "key")), self.reference.known
        self.reference.read(request, (await client.read(request, PATIENCE_S, False)).answer, since)

    async def _follow(self, client: ClientRuntime) -> None:
        for after in range(self.reference.known):
            with suppress(HistoryTrimmed), anyio.move_on_after(0.1):  # too few members may have kept a block
                self.reference.block(after + 1, (await client.feed.blocks_after(after, 1))[0])

    async def _prove_row(self, client: ClientRuntime) -> None:
        since = self.reference.known
        self.reference.row_proof(evidence := await client.prove_row(ROW, PATIENCE_S), since)
        self._attacker.old_proofs.append(RowAnswer(evidence.checkpoint, evidence.steps, evidence.schema_steps))

    async def _prove_command(self, client: ClientRuntime) -> None:
        receipt = await self._write(client)
        with suppress(NotReady):  # the logs may be trimmed by then
            self.reference.command_proof(await client.admin.prove(receipt, timeout=3))
