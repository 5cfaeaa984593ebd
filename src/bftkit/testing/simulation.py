"""Run a simulated cluster from one seed, and check that it stays safe and recovers. Equal seeds give equal runs.

A run has three phases. First, faults strike while clients send requests. Then everything heals, and all members must
execute a new request within a bound of virtual time that does not depend on how long the faults lasted. Finally the
logs and states of all members are compared, and every acknowledged command must be on each of them.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.app.execution.user_code import near_fixed_depth
from bftkit.app.typed.machine import Application, command_maker_of
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Limits
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError
from bftkit.protocol.reconfig.change import REQUEST_KIND, promoted_learners
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.checks.reconfig_trace import TracingCheckers
from bftkit.testing.checks.safety import Violation
from bftkit.testing.engine_specs import Settings
from bftkit.testing.faults.profile import CALM, Profile
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.wall_clock import BEGINNING_MS, SKEW_MS, STEP_MS
from bftkit.testing.sim.workload import Commands, Queries, Workload, small_numbers
from bftkit.testing.sim.world import World

WIDE_LIMITS = Limits(max_command_bytes=4_096, max_batch_bytes=32_768, max_sessions=64)
"""Limits for state machines whose commands are longer than a counter's."""

CALLS_OF_A_RUN = 32
"""More calls than lie between the start of a run and a command: from that depth, commands need few further ones."""

CHECK_EVERY = 8
"""Events between two checks of whether a phase has ended."""

HEALING_STEPS = 16
"""Replica inputs that a healed group may handle before it executes a new request, for each pair of members and commit.

Four times as many as any known run needs.
"""

HEALING_COMMITS = 20
"""Commits' worth of inputs that it may use in addition, to synchronise."""

VIEWS_FOR_EACH_FAULT = 2
"""Views that a healed group may need because of one faulty member."""

VIEWS_FOR_EACH_COMMIT = 3
"""Views that a group without faults may need for one commit."""

SPARE_VIEWS = 4
"""Views that a healed group may need in addition."""

SYNC_MS = 20_000
"""How long healed members may take after that until they have executed the same log."""

VIEW_CAP_MS = 8_000
"""Longest view timeout, for an engine whose options do not define one."""

ELECTIONS_TO_HEAL = 10
"""Longest election timeouts within which a healed group with elections must answer."""

QUIET_MS = 60_000
"""How long a group may keep sending messages after its work is done."""

IDLE_MS = 4_000
"""How long a crash-tolerant group may send more than heartbeats after its work is done."""

TIMERS_MS = 1_500
"""How far ahead the timers of the application lie that a healed group is seen to run."""

HEARTBEATS_PER_S = 50
"""Most messages between two members in an idle second, for protocols with heartbeats."""

MOST_EVENTS = 2_000_000
"""Events after which a run counts as endless."""

UNKNOWN_COMMANDS = (
    "no command has changed the state: the state machine does not take numbers. Pass `commands`, or give its class a "
    "static method `make_command(random)`"
)
"""The violation of a run without commands of the user."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of one run."""

    seed: int
    engine: str
    replicas: int
    profile: Profile
    violations: tuple[str, ...]
    """Broken guarantees; empty for a good run."""
    events: int
    steps: int
    """Inputs that all replicas handled."""
    commits: int
    """Committed positions with batches."""
    commands: int
    acknowledged: int
    """Commands whose execution was acknowledged to clients."""
    raised: dict[str, int]
    """How many commands the state machine has answered with an exception, by the name of its type."""
    changed_state: bool
    """Whether any command has changed the state."""
    virtual_ms: int
    trace_hash: str
    counters: dict[str, int]
    """Crashes, views, snapshots, ... by name."""
    faults_hit: dict[str, int]
    """How often each class of injected fault struck."""
    swaps: int = 0
    """How often the group entered another epoch."""
    heal_ms: int | None = None
    """Virtual time from the end of the faults until every correct member had executed a new request."""
    replay: str = ""
    """A command or Python line that repeats the run; empty if it followed recorded decisions: write the `RecordedCase`.

    It does not repeat what a program did to the `World` by itself.
    """

    @property
    def ok(self) -> bool:
        """Return whether no guarantee was broken."""
        return not self.violations


def run_schedule(
    seed: int, *, engine: str | EngineSpec = "pbft", replicas: int = 4, profile: str | Profile = "all", **extra: Any
) -> Outcome:
    """Run one seed. Violations are returned in the outcome, never raised.

    `engine` is the name of an installed engine or a specification, `profile` a name that `draw_profile` knows or a
    fixed one; `extra` is passed to `World`.
    """
    world = seeded_world(seed, engine=engine, replicas=replicas, profile=profile, **extra)
    return finish(world)


def seeded_world(
    seed: int, *, engine: str | EngineSpec = "pbft", replicas: int = 4, profile: str | Profile = "all", **extra: Any
) -> World:
    """Return the world of one seed, to inspect it besides its outcome; arguments as for `run_schedule`."""
    return World(seed, profile, engine=engine, replicas=replicas, **extra)


def finish(world: World) -> Outcome:
    """Run a new world through its three phases, and return the outcome."""
    violations: list[str] = []
    heal_ms = None
    try:
        heal_ms = near_fixed_depth(run, world, CALLS_OF_A_RUN)
    except Violation as violation:
        violations.append(str(violation))
    return Outcome(
        seed=world.choices.seed,
        engine=world.settings.spec.name,
        replicas=len(world.settings.membership),
        profile=world.context.drawn,
        violations=tuple(violations),
        events=world.events.taken,
        steps=world.steps,
        commits=world.checkers.commits,
        commands=world.checkers.commands,
        acknowledged=sum(client.acknowledged_commands for client in world.clients),
        raised=dict(sorted(world.reference.raised.items())),
        changed_state=world.reference.has_changed,
        virtual_ms=world.events.now_us // 1_000,
        trace_hash=world.context.trace_hash,
        counters={
            **world.counters,
            **_governing_counters(world),
            "sent": world.network.sent,
            "lost": world.network.lost,
            "schedules with faults in a change": int(world.injector.hit_reconfiguration),
        },
        faults_hit=dict(sorted(world.hits.items())),
        swaps=world.checkers.swaps,
        heal_ms=heal_ms,
        replay=world.replay,
    )


def _governing_counters(world: World) -> dict[str, int]:
    problems = [outcome.problem for outcome in world.reference.outcomes]
    counts = {
        "requests carried out": problems.count(None),
        "requests failed": len(problems) - problems.count(None),
        "evidence executed": len(world.reference.evidence),
    }
    return {name: count for name, count in counts.items() if count}


def simulate(  # noqa: PLR0913  # what to run and with what: all but the state machine has a default
    make_machine: Callable[[], Application],
    *,
    seed: int = 0,
    faults: str | Profile = "all",
    engine: str | EngineSpec = "pbft",
    replicas: int = 4,
    commands: Commands | None = None,
    queries: Queries | None = None,
    limits: Limits = WIDE_LIMITS,
    genesis_arguments: dict[str, Any] | None = None,
    application_governs: bool = False,
    **extra: Any,
) -> Outcome:
    """Run your state machine through one simulated run. Check `ok` and `violations` of the outcome.

    `make_machine` is called for each start of each member, and for the reference that members are compared with: it
    must return a new machine each time. `commands` makes a command from a random source; by default, a
    typed class gets random calls or those of its `@sample_command`, a state machine of bytes those of its static method
    `make_command`, or else numbers. If these numbers never change the
    state, the run counts as failed, because it proves nothing. `raised` of the outcome shows commands that failed.

    `queries` makes queries likewise, for a machine with `query`; the profile's `reads` decides how often clients send
    them. A machine's `check` is called before commands are ordered, as in a node. `faults` is the name of a profile, or
    one of your own. `genesis_arguments` are those of the machine's `@genesis`; ConfigurationError if that fails.
    `application_governs` allows `change_engine`, and `change_members` for the last member, which is then
    the only one that may be Byzantine; a request about another one fails the run.
    `extra` is passed to `World`.
    """
    make_command = commands or command_maker_of(make_machine)
    outcome = run_schedule(
        seed,
        engine=engine,
        replicas=replicas,
        profile=faults,
        workload=Workload(
            make_machine, make_command or small_numbers, limits, queries, genesis_arguments, application_governs
        ),
        **extra,
    )
    if make_command is None and outcome.ok and not outcome.changed_state:
        return msgspec.structs.replace(outcome, violations=(UNKNOWN_COMMANDS,))
    return outcome


def make_world(seed: int, spec: EngineSpec, replicas: int, profile: Profile, **extra: Any) -> World:
    """Return the world of one seed, with positional arguments; `extra` is passed to `World`."""
    return World(seed, profile, engine=spec, replicas=replicas, **extra)


def size_problem(engine: str | EngineSpec, size: int, settings: Settings = ()) -> str | None:
    """Return why a group of an engine cannot have this size with these options, or None."""
    try:
        World(0, CALM, engine=engine, replicas=size, settings=settings)
    except ConfigurationError as error:
        return str(error)
    return None


def run(world: World) -> int:
    """Run the three phases, and return how long healing took, in milliseconds. Raises Violation."""
    world.start()
    _advance(world, world.context.drawn.duration_ms)
    heal_ms = settle(world)
    _expect_requests_to_end(world)
    _expect_timers_to_run(world)
    _expect_silence(world)
    return heal_ms


def _check_reference_model(world: World) -> None:
    """Check the reconfigurations of this run against the reference model, if they were recorded."""
    problem = world.checkers.refusal() if isinstance(world.checkers, TracingCheckers) else None
    if problem is not None:
        raise Violation(f"the reference model of the change refuses {problem}")


def settle(world: World) -> int:
    """End the faults of a running world, check that it recovers, and compare its members.

    Returns how long healing took, in milliseconds. Raises Violation.
    """
    world.heal()
    healed_us, steps, commits = world.events.now_us, world.steps, world.checkers.commits
    # Measure from here: what the group did under faults must not count against the bounds for healing.
    views, position = _views(world), _position(world)
    # Only a new request proves progress: older ones may have been executed before.
    probe = world.add_client("probe", 1)
    bound_ms = liveness_bound_ms(world)

    def live() -> bool:
        return all(client.done for client in world.clients) and all(
            node.executor.height >= probe.height for node in _correct_members(world)
        )

    alive = _advance(world, bound_ms, live)
    if not alive and (present_ms := liveness_bound_ms(world)) > bound_ms:
        # A reconfiguration that was under way may have started an engine with longer timeouts.
        alive = _advance(world, present_ms, live)
    # After this much damage the group may stop, but members must still agree on what they have.
    if world.may_halt:
        _advance(world, SYNC_MS, (lambda: _has_come_to_rest(world)) if alive else None)
        _read_back(world)
        return (world.events.now_us - healed_us) // 1_000
    if not alive:
        raise Violation("no progress after everything healed: " + _describe(world))
    _expect_survivors(world)
    heal_ms = (world.events.now_us - healed_us) // 1_000
    took = HEALING_COMMITS + world.checkers.commits - commits
    # A group may answer in time and still send far too many messages, for example in a storm of retries.
    if world.steps - steps > HEALING_STEPS * took * len(world.nodes) ** 2:
        raise Violation(f"{world.steps - steps} steps after everything healed, before anything new was executed")
    if _views(world) - views > most_views(world, _position(world) - position):
        raise Violation(f"{_views(world) - views} views after everything healed, before anything new was executed")
    views, commits = _views(world), world.checkers.commits
    if not _advance(world, SYNC_MS, lambda: _have_converged(world)):
        raise Violation("members do not converge after everything healed: " + _describe(world))
    if _views(world) - views > VIEWS_FOR_EACH_COMMIT * (1 + world.checkers.commits - commits):
        raise Violation(
            f"{_views(world) - views} views for {world.checkers.commits - commits} commits in a healed group"
        )
    _read_back(world)
    _check_reference_model(world)
    return heal_ms


def _expect_survivors(world: World) -> None:
    """Raise Violation if more members are faulty than the engine tolerates."""
    if world.faulty > world.tolerated:
        raise Violation("too many members have stopped for good: " + _describe(world))


def _correct_members(world: World) -> list[SimulatedNode]:
    """Return the members that must recover: correct ones in the current group whose disk has not stopped them."""
    return [
        node
        for node in world.nodes
        if node.honest and not node.stopped and not node.left and world.checkers.is_member(node.index)
    ]


def _views(world: World) -> int:
    """Return the highest view, without those that committed a position if the engine needs one for each."""
    replicas = [node.replica for node in _correct_members(world)]
    newest = max((replica.settings.epoch for replica in replicas), default=0)
    replicas = [replica for replica in replicas if replica.settings.epoch == newest]
    decided = (
        replica.commits.position - replica.settings.start
        for replica in replicas
        if replica.settings.spec.view_for_each_position
    )
    return max((replica.engine.view for replica in replicas), default=0) - max(decided, default=0)


def _position(world: World) -> int:
    return max((node.replica.commits.position for node in _correct_members(world)), default=0)


def most_views(world: World, positions: int = 0) -> int:
    """Return how many views a healed group may need.

    Each faulty member may lead one without progress, and the first view is cut short by healing. If leaders change with
    each of `positions`, a faulty one leads repeatedly.
    """
    changing = any(node.replica.settings.spec.view_for_each_position for node in _correct_members(world) if node.alive)
    again = (VIEWS_FOR_EACH_COMMIT - 1) * positions if changing else 0
    return VIEWS_FOR_EACH_FAULT * _newest_settings(world).membership.quorum.faults + SPARE_VIEWS + again


def _newest_settings(world: World) -> ReplicaSettings:
    """Return the settings of the newest epoch that a correct member is in."""
    settings = [node.replica.settings for node in _correct_members(world) if node.alive]
    return max(settings, key=lambda settings: settings.epoch, default=world.settings)


def liveness_bound_ms(world: World) -> int:
    """Return how long a healed group may take to answer: a number of views or elections at the longest timeout."""
    options = _newest_settings(world).context.options
    if hasattr(options, "election_timeout_ms"):
        return int(ELECTIONS_TO_HEAL * 2 * options.election_timeout_ms)
    cap = getattr(options, "view_timeout_ms", VIEW_CAP_MS) * getattr(options, "timeout_cap_factor", 1)
    return int(most_views(world) * cap)


def _advance(world: World, duration_ms: int, stop: Any = None) -> bool:
    """Run events for a duration, or until `stop` returns true. Raises Violation if they do not end."""
    end = world.events.now_us + duration_ms * 1_000

    def enough() -> bool:
        if world.events.taken > MOST_EVENTS:
            raise Violation(f"{MOST_EVENTS} events did not end the schedule: " + _describe(world))
        return stop is not None and bool(stop())

    return enough() or world.events.run(end, enough, CHECK_EVERY) or (stop is not None and bool(stop()))


def _have_converged(world: World) -> bool:
    """Return whether all correct members have committed and executed the same log."""
    heights = {(node.replica.commits.height, node.executor.height) for node in _correct_members(world)}
    return len(heights) == 1 and all(decided == executed for decided, executed in heights)


def _has_come_to_rest(world: World) -> bool:
    """Return whether all correct members have converged, and no reconfiguration is under way."""
    return _have_converged(world) and not any(node.replica.changes.open for node in _correct_members(world))


def _read_back(world: World) -> None:
    """Compare the logs and states of all members, and the heights that clients have seen."""
    checkers = world.checkers
    for node in _correct_members(world):
        height = node.executor.height
        if node.replica.commits.height == height:  # else, where members may halt, the root is that of a later one
            checkers.log_root(node.index, height, node.replica.commits.log_root)
        checkers.roots(node.index, height, node.executor.roots())
        if not world.may_halt and height < max(client.height for client in world.clients):
            raise Violation(f"n{node.index} ends below a height that a client has seen in a reply")


def _expect_requests_to_end(world: World) -> None:
    """Check that a healed group without clients carries out what its application has requested."""

    def is_stuck(node: SimulatedNode) -> bool:
        """Return whether the open change waits for what the faults' end does not bring."""
        change, config = node.replica.changes.open, node.replica.settings.genesis.config
        if change is None:
            return False
        is_requested = change.request.authority.statement.kind == REQUEST_KIND
        needs_all = not is_requested or bool(promoted_learners(config, change.change.config))
        lacks_member = needs_all and len(_correct_members(world)) < len(world.instances)
        # A change for a later height waits for commands, and one to an engine that cannot run waits to lapse.
        return lacks_member or change.ends_at > 0 or bool(node.replica.readiness.problem)

    def waiting() -> int:
        nodes = [node for node in _correct_members(world) if node.alive]
        most = max((len(node.executor.changes.state.governance.requests) for node in nodes), default=0)
        return 0 if most and any(map(is_stuck, nodes)) else most

    while not world.may_halt and (before := waiting()):
        if not _advance(world, 2 * liveness_bound_ms(world), lambda: waiting() < before):
            raise Violation(f"{before} requests of the application wait in a healed group: " + _describe(world))


def _expect_timers_to_run(world: World) -> None:
    """Check that a healed group without clients runs the timers of the near future, if f + 1 clocks are good."""
    until_ms, settings = BEGINNING_MS + world.events.now_us // 1_000 + TIMERS_MS, _newest_settings(world)

    def have_run() -> bool:
        return all(time_ms > until_ms for time_ms in _timers(world))

    def has_good_clocks() -> bool:
        membership = _newest_settings(world).membership
        voters = (node for node in _correct_members(world) if node.index < len(membership))
        return sum(node.wall_clock.is_good for node in voters) > membership.quorum.faults

    if world.may_halt or not settings.limits.clock_ms or not has_good_clocks():
        return
    bound_ms = TIMERS_MS + SKEW_MS + STEP_MS + liveness_bound_ms(world)
    # A reconfiguration that was under way may have removed a good clock.
    if not _advance(world, bound_ms, have_run) and has_good_clocks():
        raise Violation(f"a timer for {min(_timers(world))} has not run in a healed group: " + _describe(world))


def _timers(world: World) -> list[int]:
    """Return the first timer of the application on each correct member that has one, in Unix milliseconds."""
    return [time_ms for node in _correct_members(world) if (time_ms := node.executor.next_due_ms) is not None]


def _expect_silence(world: World) -> None:
    """Check that an idle group stops sending messages, except heartbeats, and requests of members that wait for others.

    Skipped if a member is Byzantine or damaged: correct ones may answer it for ever; and if timers of the application
    are left. Removed members that have not learned of it are switched off first, as their operator would do.
    """
    if world.checkers.suspects or world.checkers.rolled_back or _timers(world):
        return
    for node in world.nodes:
        if node.alive and not world.checkers.is_member(node.index):
            world.members.remove(node)
    _advance(world, IDLE_MS if _has_heartbeats(world) else QUIET_MS)
    beats = _has_heartbeats(world)  # again, as a reconfiguration may have just ended
    observed_ms = 1_000 if beats else QUIET_MS
    sent = world.network.sent
    _advance(world, observed_ms)
    messages = world.network.sent - sent
    waiting = any(node.replica.status().waiting_for for node in world.nodes)
    if messages > (HEARTBEATS_PER_S * len(world.nodes) ** 2 if beats else 0) and not waiting:
        raise Violation(f"{messages} messages in {observed_ms // 1_000} s with nothing to do: " + _describe(world))


def _has_heartbeats(world: World) -> bool:
    return any(node.replica.settings.spec.fault_model is FaultModel.CRASH for node in _correct_members(world))


def _describe(world: World) -> str:
    lines = [f"{client.name} is waiting" for client in world.clients if not client.done]
    for node in world.nodes:
        if node.alive:
            replica = node.replica
            status = replica.status()
            lines.append(
                f"n{node.index}: view {status.view} ({status.mode}), decided {replica.commits.position}, "
                f"executed {replica.commits.executed}, stable {replica.checkpoints.stable.position}, "
                f"waits for {status.waiting_for or 'nothing'}"
            )
        else:
            lines.append(f"n{node.index} is down{f' ({node.stopped})' if node.stopped else ''}")
    return "; ".join(lines)
