"""One random run of a chain, drawn from a seed: stakes, changes, swaps, plugins, Byzantine validators and faults.

First the faults strike. Then they heal, while Byzantine validators stay Byzantine. All correct nodes must now agree,
pass a barrier, complete a swap by configuration, include a lone transaction, and continue with as many validators down
as may be. Finally the rate of blocks and each validator's share must be within their bounds. Some runs end
with a stall, which each node must report.
"""

import dataclasses
import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from hashlib import sha256
from random import Random
from typing import Any

from msgspec.structs import replace

from bftkit.chain.formats import erasure
from bftkit.chain.formats.block import Block, BlockParameters
from bftkit.chain.formats.messages import INLINE_BYTES
from bftkit.chain.formats.shards import MIN_RELAYS
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.protocol.health.status import status_of
from bftkit.chain.protocol.settings import CHECKPOINT_INTERVAL
from bftkit.core.checkpoint import INITIAL_CHECKPOINT
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ConfigurationError
from bftkit.plugins import default_group_size
from bftkit.testing.engine_specs import Settings, default_options, library_specs, spec_of
from bftkit.testing.faults.plan import Fault, chosen_faults, draw_faults
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.rotation import RoundRobin
from bftkit.testing.simulator.byzantine import BEHAVIOURS, mutate_engine
from bftkit.testing.simulator.checks import INVALID
from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.simulator.honesty import Honesty
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.ledger import OMITTED, POISONOUS, REFUSED, SNAPSHOT_INTERVAL
from bftkit.testing.simulator.link_faults import LinkFaults
from bftkit.testing.simulator.lost_data import DataLoss, LateMount
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.outcome import Outcome
from bftkit.testing.simulator.progress import expect_progress
from bftkit.testing.simulator.rot import Rot
from bftkit.testing.simulator.shard_strategies import SHARD_STRATEGIES
from bftkit.testing.simulator.strategies import FOR_EVER_MS, STRATEGIES
from bftkit.testing.simulator.world import ChainWorld, short_choice
from bftkit.testing.violation import Violation

TIMEOUT_MS = 400
"""The leader timeout, which is short compared with the faults."""

MAX_VALIDATORS = 31
"""Maximum number of validators in the genesis."""

SPARE_NODES = 2
"""Maximum number of nodes that start without power, and may get some."""

IDLE_MS = 2 * TIMEOUT_MS
"""How long an idle chain is watched for writes."""

_ADMISSION_MS = 50
"""More than a mempool needs to check a transaction once the faults have ended. Until then it does not hold it."""

_UNUSABLE = OMITTED, POISONOUS, REFUSED
"""The starts of the transactions that no block takes, and that may stay in some pools until they expire."""

OUTAGE_STEPS = 24
"""How often the timers fire during a fault that lasts minutes."""

TURNS = 16
"""Number of turns in which the rate and the shares are checked, if each is a block. Otherwise it is a quarter."""

RETAINED_BLOCKS = 12
"""Number of blocks that nodes keep while they prune."""

_INTERVALS_MS = (40, 100, 200)

_POWERS = ((1,), (1, 2, 3), (1, 10, 12, 30), (1, 2**50, 2**50 + 1))
"""The values from which one run draws its powers."""

_SIGNER_SHARES = (0, 0, 0, 0, 0, 0, 0.5, 1)
"""The values from which one run draws the share of the correct nodes whose keys are in signers."""

_HOME_SHARE = 0.5
"""The share of the correct nodes that keep a watermark."""

_LATE_MOUNT_SHARE = 0.5
"""The share of the runs with lost data in which volumes are mounted late, if the chain has no Byzantine validator."""

_SHARD_SHARE = 0.3
"""The share of the runs in which every payload travels as shards. Half of their Byzantine validators attack those."""

ROLES = (*BEHAVIOURS, *STRATEGIES, "cheats", "runs ahead", "is silent")
"""What a Byzantine validator may do."""

_STALL_SHARE = 0.125
"""The share of the runs that end with a stall. Most other faults are over before a node has to report them."""

_STALL_MS = 14_000
"""How long that stall lasts."""

_HOUR_MS = 3_600_000


_REDRAWS = 20
"""How often powers are drawn anew because the engine refuses them. Then the genesis' validators get equal powers."""


def _bound(engine: EngineSpec) -> Fraction:
    """Return the share of faulty power that a chain does not tolerate under an engine."""
    return min(FaultModel.BYZANTINE.bound, engine.fault_bound or engine.fault_model.bound)


def _is_own(node: ChainNode, block: Block) -> bool:
    return block.proposer == node.key


def _holds_transactions(node: ChainNode) -> bool:
    entries = node.machine.intake.pool.entries.values() if node.machine and node.machine.intake else ()
    return bool(node.ledger.pool) or not all(entry.data.startswith(_UNUSABLE) for entry in entries)


def refusal_of(engine: EngineSpec, powers: Sequence[int], settings: Settings) -> str | None:
    """Return why an engine cannot run with validators of these powers, or None."""
    options = default_options(engine, settings)
    context = EngineContext(0, engine.quorum(powers), options, RoundRobin(len(powers)), CHECKPOINT_INTERVAL)
    try:
        engine.build(context, INITIAL_CHECKPOINT, ())
    except ValueError as error:
        return f"cannot build {engine.name} for {len(powers)} validators: {error}"
    return None


def checked_size(engine: str | EngineSpec, validators: int | None, settings: Settings = ()) -> int:
    """Return the number of validators with which a schedule starts, by default the fewest that tolerate a fault.

    Raises:
        ConfigurationError: The number of validators is out of range, or the engine rejects it or the settings.
        EngineError: The engine is not installed.
    """
    spec = spec_of(engine)
    size = default_group_size(spec) if validators is None else validators
    if not 1 <= size <= MAX_VALIDATORS:
        raise ConfigurationError(f"a simulated chain must have 1 to {MAX_VALIDATORS} validators, not {size}")
    if refusal := refusal_of(spec, [1] * size, settings):
        raise ConfigurationError(refusal)
    return size


class ChainSchedule:
    """A world with everything that will happen to it.

    Args:
        choices: The seed and the recorded decisions.
        profile: The faults.
        engine: The first engine, whose fault bound holds for the run. Swaps lead to the built-in engines without a
            lower bound of their own, and back.
        validators: The number of validators in the genesis.
        settings: Overrides for the first engine's options.
        journal: Records all events.
        is_sound: False for an engine that is known to be broken, with which only safety is checked.
    """

    def __init__(
        self,
        choices: Choices,
        profile: Profile,
        engine: str | EngineSpec,
        validators: int,
        settings: Settings = (),
        journal: Journal | None = None,
        *,
        is_sound: bool = True,
    ) -> None:
        self._random = random = choices.random("chain")
        self._size, self._candidates = validators, validators + random.randint(0, SPARE_NODES)
        self._spec = spec = spec_of(engine)
        self._settings = settings
        self._values = random.choice(_POWERS)
        self._byzantine = random.sample(range(validators), min(profile.byzantine, self._tolerated(validators)))
        roles = [random.choice(ROLES) for _ in self._byzantine]
        shards = choices.random("shards")
        self._has_shards = erasure.IS_AVAILABLE and shards.random() < _SHARD_SHARE
        if self._has_shards:
            roles = [shards.choice((role, shards.choice(list(SHARD_STRATEGIES)))) for role in roles]
        twins = self._byzantine[:1] if profile.twins else []
        attacks_engine = bool(twins) or any(BEHAVIOURS.get(role) is mutate_engine for role in roles)
        others = [each for each in library_specs() if each.name not in ("solo", spec.name)]
        others = [each for each in others if each.fault_bound is None]  # they run with any set, and tolerate most
        if attacks_engine:  # a crash-tolerant engine would only halt
            others = [each for each in others if each.fault_model is FaultModel.BYZANTINE]
        self._engines = [short_choice(spec, settings), *map(short_choice, others)]
        # Outside its fault model, an engine may order rivals, and a node that has executed the wrong one halts.
        may_halt = not is_sound or (attacks_engine and spec.fault_model is FaultModel.CRASH)
        self._is_live = not may_halt
        crash_tolerant = [each.name for each in (spec, *others) if each.fault_model is FaultModel.CRASH]
        self.world: ChainWorld = self._new_world(
            self._draw_powers(range(validators)),
            spec.name,
            profile,
            choices=choices,
            specs=[spec],
            twins=twins,
            timeout_ms=TIMEOUT_MS,
            journal=journal,
            engine_options=json.loads(self._engines[0].options),
            majority_engines=crash_tolerant * (random.random() < 0.5 and not self._byzantine),
            coded_above_bytes=0 if self._has_shards else None,
            **self._draw_rules(choices),
        )
        self._price_ms = 0
        """The time of the last move of the price. Applications refuse earlier blocks, as stale."""
        self._parameters: BlockParameters | None = None
        """The parameters that the applications return once they no longer draw any."""
        self._parameter_rate = random.choice((0.0, 0.0, 0.2))
        self.world.parameters = self._draw_parameters
        self.world.checks.blames_fairly = self._is_live
        if self._is_live:
            self.world.after_event = Honesty(self.world).check
        self._change_rate = random.choice((0.0, 0.0, 0.1, 1.0))
        self._swap_rate = random.choice((0.0, 0.0, 0.05)) * is_sound
        self._swaps = profile.swaps * is_sound
        self._has_rollout = choices.random("rollout").random() < 0.15
        """Whether operators install another version of the running engine by mistake, until the faults heal."""
        if self._has_rollout:  # a swap could make that version the chain's
            self._swap_rate = self._swaps = 0
        elif self._is_live:
            self.world.checks.engines = EngineChecks()
        self._is_busy = random.random() < 0.6
        self.world.changes = self._draw_change
        self._newcomer = self.world.nodes[self._candidates]
        """A node that never has power, and may join by state sync."""
        self._newcomer.is_retired = True
        self._has_state_sync = random.random() < 0.3
        if random.random() < 0.5 and self._newcomer.mempool is None:
            self.world.use_mempools(random.choice((1 << 16, 1 << 20)))
        for instance, role in zip(self._byzantine, roles, strict=True):
            self._corrupt(instance, role)
        self.world.replayers += self._byzantine * attacks_engine
        self._equip(may_halt=may_halt)
        self._data_loss: DataLoss | None = None
        self._late_mounts: list[LateMount] = []
        self._rot: Rot | None = None
        self._last_change = -1
        """The last height for which new validators have been drawn, or a swap that may change their quorum."""

    def _new_world(self, *arguments: Any, **options: Any) -> ChainWorld:
        return ChainWorld(*arguments, **options)

    def _draw_rules(self, choices: Choices) -> dict[str, Any]:
        """Draw the rules of the genesis, and limits that are low enough to be reached."""
        choice = self._random.choice
        return {
            "block_interval_ms": choice(_INTERVALS_MS),
            "empty_block_interval_ms": choice((None, None, None, None, None, 0, 300)),
            "term_ms": choice((0, 0, 300, 1_000)),
            "depth": choice((1, 1, 2, 4)),
            "collect_above": choice((2, 16)),
            "checkpoint_interval": choice((4, 4, 16)),
            "initial_height": choice((1, 1, 1_000)),
            "evidence_max_age": choice((2, 10_000)),
            "inline_bytes": choices.random("inline").choice((INLINE_BYTES, INLINE_BYTES, 8)),
        }

    def _equip(self, *, may_halt: bool) -> None:
        random = self._random
        is_deferred = random.random() < 0.2
        for node in self.world.nodes:
            node.may_halt, node.is_deferred, node.workers = may_halt, is_deferred, random.choice((0, 0, 1, 3))
            node.skew_ms += random.randint(-TIMEOUT_MS // 8, TIMEOUT_MS // 8)
        signers = self.world.environment.choices.random("signers")
        share = signers.choice(_SIGNER_SHARES)
        for node in self.world.nodes:
            if node.is_correct and signers.random() < share:
                self.world.use_signer(node.instance)
        if (
            self._has_shards and self._size > MIN_RELAYS + 1 and not self._byzantine
        ):  # as on a platform without the library
            last = self.world.nodes[self._size - 1]
            last.settings = dataclasses.replace(last.settings, can_code=False)
        homes = self.world.environment.choices.random("homes")
        for node in self.world.nodes:
            if node.is_correct and homes.random() < _HOME_SHARE:
                self.world.use_home(node.instance)

    def _corrupt(self, instance: int, role: str) -> None:
        world = self.world
        world.environment.hits[f"validator {role}"] += 1
        node = world.corrupt(instance, BEHAVIOURS.get(role))
        if strategy := STRATEGIES.get(role) or SHARD_STRATEGIES.get(role):
            world.attack(instance, strategy)
        node.ledger.cheats = role == "cheats"
        node.skew_ms = _HOUR_MS * (role == "runs ahead")
        node.is_retired = role == "is silent"

    # --- The workload ----------------------------------------------------------------------------------------------

    def _tolerated(self, powers: int | list[int]) -> int:
        return Quorum.of(FaultModel.BYZANTINE, powers, _bound(self._spec)).faults

    def _draw_powers(self, members: Sequence[int]) -> list[int]:
        """Draw powers for some nodes, with which the engine can run."""
        for _ in range(_REDRAWS):
            powers = self._draw_any_powers(members)
            if not refusal_of(self._spec, [power for power in powers if power], self._settings):
                return powers
        return [int(node < self._size) for node in range(self._candidates + 1)]

    def _draw_any_powers(self, members: Sequence[int]) -> list[int]:
        """Draw powers for some nodes, and halve the Byzantine ones' until they are within the fault bound."""
        powers = [self._random.choice(self._values) * (node in members) for node in range(self._candidates)]
        while sum(powers[node] for node in self._byzantine) > self._tolerated([power for power in powers if power]):
            powers[max(self._byzantine, key=powers.__getitem__)] //= 2
        return [*powers, 0]

    def _draw_change(self, height: int) -> tuple[Mapping[bytes, int] | None, tuple[str, Any] | None]:
        random, validators, swap = self._random, None, None
        if random.random() < self._change_rate:
            members: Sequence[int] = range(self._size)
            if random.random() < 0.3:
                correct = [node for node in range(self._candidates) if node not in self._byzantine]
                members = [*random.sample(correct, random.randint(1, len(correct))), *self._byzantine]
            validators, self._last_change = self.world.stakes(self._draw_powers(members)), height
        if random.random() < self._swap_rate:
            choice = random.choice(self._engines)
            swap = choice.name, json.loads(choice.options)
            if self._may_swap_need_more:
                self._last_change = height
        return validators, swap

    @property
    def _may_swap_need_more(self) -> bool:
        """Whether a swap may need more validators: to end a majority, or for an engine with a bound of its own."""
        return bool(self.world.genesis.majority_engines) or self._spec.fault_bound is not None

    def _draw_parameters(self, height: int) -> BlockParameters | None:
        random = self._random
        if self._parameters is None and random.random() < self._parameter_rate:
            empty_ms = self.world.genesis.empty_block_interval_ms
            return BlockParameters(random.choice(_INTERVALS_MS), empty_ms, random.choice((256, 1 << 20)))
        return self._parameters

    def _sometime(self, function: Callable[..., Any], *arguments: Any, at_us: int | None = None) -> None:
        environment = self.world.environment
        at_us = self._random.randrange(1_000 * environment.profile.duration_ms) if at_us is None else at_us
        environment.events.after(at_us, environment.unless_healed, function, *arguments)

    def _plan_load(self) -> None:
        world, random, sometime = self.world, self._random, self._sometime
        profile, nodes = world.environment.profile, range(len(world.nodes))
        for number in range(profile.transactions):
            sometime(world.submit, b"transaction %d" % number, *random.choice((nodes, [random.choice(nodes)])))
        for _ in range(profile.barriers):
            sometime(random.choice(world.nodes).barrier)
        if world.nodes[0].mempool is not None:
            sometime(self._burst, random.choice(nodes))

    def _plan(self) -> None:
        world, random, environment, sometime = self.world, self._random, self.world.environment, self._sometime
        profile = environment.profile
        self._plan_load()
        if self._has_state_sync:
            sometime(self._join)
        for _ in range(self._swaps):
            choice, at_us = random.choice(self._engines), random.randrange(1_000 * profile.duration_ms)
            for node in world.nodes:
                if random.random() < 0.9:
                    sometime(node.configure, choice, at_us=at_us + random.randrange(300_000))
        for node in world.nodes if self._has_rollout else ():
            if random.random() < 0.7:
                sometime(self._install_other_version, node)
        if profile.lost_data:
            self._plan_lost_data()
        if profile.rotten_blocks:
            self._plan_rot()
        links = LinkFaults(environment, world.network).handlers()
        faults = draw_faults(profile, len(world.nodes), environment.choices.random("faults"))
        for fault in chosen_faults(faults, environment.choices.crash):
            sometime(links.get(fault.kind, self._strike), fault, at_us=fault.at_us)

    def _plan_lost_data(self) -> None:
        environment = self.world.environment
        mounts = environment.choices.random("late mounts")
        if self._is_live and not self._byzantine and mounts.random() < _LATE_MOUNT_SHARE:
            self._plan_late_mounts(mounts)
            return
        random = environment.choices.random("lost data")
        node = random.choice([node for node in self.world.nodes[: self._candidates] if node.is_correct])
        self._data_loss = loss = DataLoss(self.world, node, random)
        copy_at_us, strike_at_us = sorted(random.randrange(1_000 * environment.profile.duration_ms) for _ in range(2))
        if random.random() < 0.7:
            self._sometime(loss.take_copy, at_us=copy_at_us)
        self._sometime(loss.strike_when_promised, self._end_changes, at_us=strike_at_us)

    def _plan_late_mounts(self, random: Random) -> None:
        world = self.world
        duration_us = 1_000 * world.environment.profile.duration_ms
        for node in random.sample(world.nodes[: self._size], min(self._size, random.choice((1, 2, 2, MAX_VALIDATORS)))):
            if node.home is None and node.signer is None:
                world.use_home(node.instance)
            mount = LateMount(world, node, random)
            self._late_mounts.append(mount)
            at_us = random.randrange(duration_us // 2)
            self._sometime(mount.unmount, self._is_settled, random.randrange(duration_us), at_us=at_us)

    def _is_settled(self) -> bool:
        """End the changes, and return whether none is on its way that could need a node which abstains."""
        has_request = any(node.engine is not None for node in self.world.nodes)
        return self._end_changes() and not (has_request and self._may_swap_need_more)

    def _plan_rot(self) -> None:
        environment = self.world.environment
        random = environment.choices.random("rot")
        node = random.choice([node for node in self.world.nodes[: self._candidates] if node.is_correct])
        self._rot = Rot(self.world, node, random)
        for _ in range(environment.profile.rotten_blocks):
            self._sometime(self._rot.strike, at_us=random.randrange(1_000 * environment.profile.duration_ms))

    def _end_changes(self) -> bool:
        """Draw no further validators, which could need a node that abstains. Return whether the last ones are final."""
        self._change_rate = 0.0
        if self._may_swap_need_more:
            self._swap_rate = 0.0
        return self.world.checks.height > self._last_change

    def _join(self) -> None:
        if self.world.checks.blocks:
            self.world.join(self._newcomer.instance)

    def _install_other_version(self, node: ChainNode) -> None:
        world = self.world
        if node.machine is not None and node.height >= world.genesis.initial_height:  # the genesis has no version
            spec = world.find_engine(world.genesis.engine)
            node.plugins[spec.name] = replace(spec, version=f"{spec.version}+")
            node.crash(down_us=20_000)
            world.environment.hits["other version of the engine"] += 1

    def _burst(self, instance: int) -> None:
        for number in range(100):
            self.world.submit(self._random.choice((b"a", b"b", INVALID, *_UNUSABLE)) + b" %d" % number, instance)

    def _strike(self, fault: Fault) -> None:
        """Inject a planned fault of a machine or its disk."""
        world, node = self.world, self.world.nodes[fault.members[0]]
        events, disk, soon = world.environment.events, node.disk, 1 + fault.number % 24
        match fault.kind:
            case "crashes":
                node.crash(fault.mode, fault.lasts_us)
            case "power_cuts":
                for each in world.nodes:
                    each.crash(fault.mode, fault.lasts_us + 10_000 * each.instance)
            case "crash_loops":
                for number in range(4):
                    crash = partial(world.environment.unless_healed, node.crash, fault.mode, 20_000)
                    events.after(number * (25_000 + fault.number % 100_000), crash)
            case "crashes_in_recovery":
                node.crash(fault.mode, fault.lasts_us)
                disk.crash_after(soon)
            case "crashes_at_output":
                node.crash_at_output = soon
            case "crashes_in_disk":
                disk.crash_after(soon)
            case "sync_errors" | "io_errors":
                disk.fail("sync" if fault.kind == "sync_errors" else "write")
            case "short_writes":
                disk.short_write()
            case "full_disks":
                disk.fill(fault.number % 2_000)
                events.after(fault.lasts_us, disk.make_room)
            case "stalled_disks":
                disk.slow("sync", 1 + fault.number % 500_000)
                events.after(fault.lasts_us, disk.slow, "sync", 0)
            case "crawling_disks":
                for each in (world.nodes[member] for member in fault.members[: 1 + fault.share]):
                    each.disk.slow("sync", fault.number % (2_000 * TIMEOUT_MS))
                    events.after(fault.lasts_us + 2_000 * TIMEOUT_MS, each.disk.slow, "sync", 0)
            case "slow_applications":
                self._slow_down(fault)
            case "pauses":
                node.pause(fault.lasts_us)
            case "clock_leaps":
                node.clock.jump(fault.lasts_us // 1_000)
            case "refusals" | "slow_builders":
                for member in fault.members[: fault.share]:
                    self._disturb(world.nodes[member], fault)
                    events.after(fault.lasts_us, self._calm, world.nodes[member])
            case "key_failures":
                self._fail_keys(fault)
            case "price_moves":
                self._price_ms = BEGINNING_MS + world.now_ms
                for number, member in enumerate(fault.members):
                    events.after(number * (fault.number % 20_000), self._calm, world.nodes[member])
        world.environment.hits[fault.kind] += 1

    def _slow_down(self, fault: Fault) -> None:
        """Let one method of some applications, or of all, take up to two timeouts."""
        random = Random(fault.number)
        method = random.choice(("validate", "execute", "commit"))
        for node in (self.world.nodes[member] for member in fault.members[: 1 + fault.share]):
            node.call_us[method] = random.randrange(2_000 * TIMEOUT_MS)
            self.world.environment.events.after(fault.lasts_us + 2_000 * TIMEOUT_MS, self._speed_up, node, method)

    def _speed_up(self, node: ChainNode, method: str) -> None:
        node.call_us.pop(method, None)

    def _fail_keys(self, fault: Fault) -> None:
        random, rate = Random(fault.number), (0.5, 1.0)[fault.number % 2]
        for node in (self.world.nodes[member] for member in fault.members[: fault.share]):
            node.key_fails = lambda: random.random() < rate
            self.world.environment.events.after(fault.lasts_us, setattr, node, "key_fails", None)

    def _disturb(self, node: ChainNode, fault: Fault) -> None:
        """Let an application accept only its own blocks, or take up to three timeouts to build one."""
        if fault.kind == "refusals":
            node.ledger.accepts = partial(_is_own, node)
        else:
            node.call_us["propose"] = fault.number % TIMEOUT_MS * 3_000

    def _calm(self, node: ChainNode) -> None:
        """End the faults of an application, and let it see the current price."""
        price_ms = self._price_ms
        node.ledger.accepts = lambda block: block.time_ms >= price_ms
        node.call_us.pop("propose", None)

    def _run_outage(self) -> None:
        """Let a fault last for minutes, so that timeouts grow and anything that accumulates reaches its limit."""
        world, random, duration_ms = self.world, self._random, self.world.environment.profile.outage_ms
        kind = random.choice(("partition", "crash", "refusals", "hung builders"))
        struck = random.sample(world.nodes, random.randint(1, len(world.nodes)))
        for node in struck[:1] if kind == "crash" else struck:
            if kind == "partition":
                for other in (each for each in world.nodes if each not in struck):
                    world.network.cut(node.instance, other.instance)
                    world.network.cut(other.instance, node.instance)
            elif kind == "crash":
                node.crash()
            elif kind == "refusals":
                node.ledger.accepts = partial(_is_own, node)
            else:
                node.call_us["propose"] = 1_000 * FOR_EVER_MS
        world.environment.hits[f"long {kind}"] += 1
        world.run_coarsely(duration_ms, duration_ms // OUTAGE_STEPS)
        self._price_ms = BEGINNING_MS + world.now_ms

    # --- The run ---------------------------------------------------------------------------------------------------

    def finish(self) -> Outcome:
        """Run the schedule, and return its outcome, including any violation."""
        world, environment, violations, heal_ms = self.world, self.world.environment, [], None
        try:
            heal_ms = self._run()
        except Violation as violation:
            violations.append(str(violation))
        results = list(world.checks.results.values())
        payloads = sum(bool(block.payload) for block in world.checks.blocks.values())
        counters = environment.counters + Counter(
            validator_changes=sum(result.next_validators is not None for result in results),
            evidence=sum(len(block.evidence) for block in world.checks.blocks.values()),
        )
        return Outcome(
            seed=environment.choices.seed,
            engine=world.genesis.engine,
            validators=self._size,
            profile=environment.drawn,
            violations=tuple(violations),
            events=environment.events.taken,
            steps=counters["inputs"],
            commits=len(results),
            payloads=payloads,
            virtual_ms=world.now_ms,
            trace_hash=environment.trace_hash,
            counters=dict(counters),
            faults_hit=dict(environment.hits),
            swaps=sum(result.next_engine is not None for result in results),
            heal_ms=heal_ms,
        )

    def _run(self) -> int | None:
        """Return the time from healing until all correct nodes have new blocks, or None if they need not get any."""
        world, environment = self.world, self.world.environment
        self._plan()
        world.set_busy(is_busy=self._is_busy)
        world.start()
        world.run(environment.profile.duration_ms)
        if environment.profile.outage_ms:
            self._run_outage()
        environment.heal()
        world.network.end_faults()
        if self._data_loss is not None:
            self._data_loss.give_up()
        self._newcomer.is_retired = True  # the validators may have changed too much for its trusted header
        self._newcomer.crash()
        for node in world.nodes:
            node.disk.end_faults()
            node.crash_at_output, node.key_fails = -1, None
            self._calm(node)
            node.call_us.clear()
            if node.plugins:
                node.plugins.clear()
                node.crash()
        world.start()
        for mount in self._late_mounts:
            mount.mount()
        world.set_busy(is_busy=True)
        if not self._is_live:
            world.run(environment.drawn.duration_ms)
            return None
        return self._expect_recovery()

    def _expect_recovery(self) -> int:
        world, healed_at = self.world, self.world.now_ms
        barriers = [(node, node.barrier()) for node in world.correct]
        world.expect_blocks(2)
        heal_ms = world.now_ms - healed_at
        world.expect("the barriers", lambda: all(node.fresh.number >= number for node, number in barriers))
        if self._rot is not None:
            self._rot.expect_repair()
        self._swap_rate = 0.0
        if self._random.random() < 0.5:
            self._expect_swap()
        self._settle()
        if self._random.random() < 0.5:
            self._expect_lone_transaction()
        if self._has_state_sync:
            world.set_busy(is_busy=True)
            world.expect_blocks(SNAPSHOT_INTERVAL + 1)
            world.join(self._newcomer.instance)
            world.expect_blocks(1)
            self._expect_repair()
        # The rate is measured either with all validators, or with as few as possible.
        if self._random.random() < 0.5:
            self._expect_rate()
            self._expect_tolerance()
        else:
            self._expect_tolerance()
            if not world.genesis.term_ms:
                self._move_stake()
            self._expect_rate()
        stalls = world.environment.choices.random("stalls")
        if stalls.random() < _STALL_SHARE:
            self._expect_honest_stall(stalls)
        return heal_ms

    def _expect_honest_stall(self, random: Random) -> None:
        """Let all applications or keys fail for longer than a node may stay ready. All must then be ready again."""
        world = self.world
        kind = random.choice(("refusals", "keys", "propose", "validate", "execute", "commit"))
        struck = world.correct
        for node in struck:
            if kind == "refusals":
                node.ledger.accepts = lambda block: False
            elif kind == "keys":
                node.key_fails = lambda: True
            else:
                node.call_us[kind] = 1_000 * _STALL_MS
        world.environment.counters[f"stall of {kind}"] += 1
        world.run(_STALL_MS)
        for node in struck:
            self._calm(node)
            node.key_fails = None
            node.call_us.clear()
        world.expect_blocks(2)
        world.set_busy(is_busy=False)
        machines = [node.machine for node in world.correct if node.machine]
        world.expect("all nodes are ready", lambda: all(status_of(each).is_ready for each in machines))

    def _expect_repair(self) -> None:
        """Let all nodes prune the blocks that the newcomer misses."""
        world = self.world
        self._newcomer.crash()
        for node in world.nodes:
            node.ledger.retained = RETAINED_BLOCKS
        world.expect_blocks(RETAINED_BLOCKS + 3)
        for node in world.nodes:
            node.ledger.retained = None
        self._newcomer.start()
        world.expect_blocks(1)

    def _expect_swap(self) -> None:
        world, checks = self.world, self.world.checks
        world.expect_blocks(2)  # the applications may have drawn a swap that is not final yet
        # A withdrawal makes the next value an edit, even if it is the same as before.
        choice = self._random.choice(
            [each for each in self._engines if each.name != checks.engine.name] or self._engines
        )
        for engine in (None, choice):
            for node in world.correct:
                node.configure(engine)
        world.expect(f"the swap to {choice.name}", lambda: checks.engine.name == choice.name)

    def _settle(self) -> None:
        """End the changes of the validators and of the parameters."""
        world, self._change_rate = self.world, 0.0
        # With a few blocks in each term, the remaining phases are cheap.
        interval_ms = max(_INTERVALS_MS[0], world.genesis.term_ms // 3)
        self._parameters = replace(world.genesis.parameters, block_interval_ms=interval_ms)
        world.expect_blocks(2 + self._newcomer.is_deferred)

    def _expect_lone_transaction(self) -> None:
        """Check that one validator's transaction is included, and that the chain then writes nothing."""
        world, counters = self.world, self.world.environment.counters
        world.set_busy(is_busy=False)
        for node in world.nodes:
            node.ledger.pool.clear()
        lone = self._random.choice([node for node in world.correct if node.key in self._validators()])
        if lone.mempool is not None:
            lone = self._random.choice(world.correct)
            world.submit(b"lone \xff", lone.instance)
            digest = sha256(b"lone \xff").digest()
            world.expect("a gossiped transaction", lambda: digest in lone.outcomes and lone.outcomes[digest].height > 0)
        if world.genesis.empty_block_interval_ms is None and not self._byzantine:
            world.submit(b"lone", *(node.instance for node in ([lone] if lone.mempool else world.correct)))
            world.run(_ADMISSION_MS)
            world.expect("a lone transaction", lambda: not any(map(_holds_transactions, world.correct)))
            world.run(IDLE_MS)
            before = counters["writes"]
            world.run(IDLE_MS)
            if counters["writes"] != before:
                raise Violation("an idle chain keeps writing")

    def _expect_tolerance(self) -> None:
        """Stop as many validators as may fail, which exposes any that only follows the chain."""
        world, validators = self.world, self._validators()
        running = [node for node in world.correct if node.key in validators]
        for node in self._random.sample(running, len(running)):
            if world.can_make_blocks(each.key for each in running if each is not node):
                running.remove(node)
                node.is_retired = True
                node.crash()
        world.set_busy(is_busy=True)
        world.expect_blocks(2)

    def _expect_rate(self) -> None:
        world, validators = self.world, self._validators()
        for node in world.correct:
            if node.key not in validators:
                node.crash()
        world.set_busy(is_busy=True)
        expect_progress(world, TURNS // 4 if world.genesis.term_ms else TURNS)

    def _move_stake(self) -> None:
        """Let the running correct validators exchange their powers with every block."""
        powers = self._validators().powers
        keys = [node.key for node in self.world.correct if node.key in powers]
        values, sample = [powers[key] for key in keys], self._random.sample
        self.world.changes = lambda height: (powers | dict(zip(keys, sample(values, len(keys)), strict=True)), None)

    def _validators(self) -> ValidatorSet:
        return self.world.checks.state.validators
