"""Run a simulated cluster deterministically from a seed, and check that it stays safe and recovers.

A run has three phases. First, faults strike while clients send requests. Then everything heals, and all members must
execute a new request within a bound of virtual time that does not depend on how long the faults lasted. Finally the
logs and states of all members are compared, and every acknowledged command must be on each of them.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.execution.user_code import near_fixed_depth
from bftkit.app.typed.machine import Application, command_maker_of
from bftkit.client.ordered_reads import LONGEST_RETRY_MS
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Limits
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError
from bftkit.protocol.reconfig.change import promoted_learners
from bftkit.replication.member.history.backfill import MAX_RETRY_MS
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.checks.history import fillable_gap
from bftkit.testing.checks.reconfig_trace import TracingCheckers
from bftkit.testing.checks.safety import Violation
from bftkit.testing.engine_specs import Settings
from bftkit.testing.faults.profile import CALM, Profile
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.wall_clock import BEGINNING_MS, SKEW_MS, STEP_MS
from bftkit.testing.sim.workload import Commands, Queries, Workload
from bftkit.testing.sim.world import World

WIDE_LIMITS = Limits(max_command_bytes=4_096, max_batch_bytes=32_768, authority_bytes=bytes_for_sessions(64))
"""Default limits for `simulate`, which allow larger commands than the built-in workload needs."""

RUN_STACK_DEPTH = 32
"""Upper bound on the stack frames between the start of a run and the execution of a command."""

CHECK_EVERY = 8
"""Number of events between checks for the end of a phase."""

HEALING_STEPS = 16
"""Maximum number of replica inputs during recovery, per pair of members and per commit.

This is four times what any known run needs.
"""

HEALING_COMMITS = 20
"""Additional allowance for catching up during recovery, expressed as a number of commits."""

VIEWS_PER_FAULT = 2
"""Number of views allowed during recovery for each faulty member."""

VIEWS_PER_COMMIT = 3
"""Number of views allowed per commit in a fault-free group."""

SPARE_VIEWS = 4
"""Number of extra views allowed during recovery, as a safety margin."""

SYNC_MS = 20_000
"""Time limit for all members to converge on the same log once the group makes progress again."""

VIEW_CAP_MS = 8_000
"""Maximum view timeout to assume if the engine has no `view_timeout_ms` option."""

ELECTIONS_TO_HEAL = 10
"""Time limit for an election-based engine to recover, as a multiple of its maximum election timeout."""

QUIET_MS = 60_000
"""How long a group may keep sending messages after its work is done."""

IDLE_MS = 4_000
"""How long a crash-tolerant group may keep sending messages other than heartbeats after its work is done."""

TIMERS_MS = 1_500
"""Look-ahead window after recovery; application timers that fall due within it must run."""

HEARTBEATS_PER_S = 50
"""Maximum number of messages per second between two idle members, for protocols with heartbeats."""

MAX_EVENTS = 2_000_000
"""Maximum number of events before a run is reported as non-terminating."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of one simulated run."""

    seed: int
    engine: str
    replicas: int
    profile: Profile
    violations: tuple[str, ...]
    """Descriptions of the violated guarantees, or an empty tuple if the run passed."""
    events: int
    steps: int
    """Total number of inputs that replicas handled."""
    commits: int
    """Number of committed positions that contain batches."""
    commands: int
    acknowledged: int
    """Number of commands that were acknowledged to clients."""
    raised: dict[str, int]
    """Number of commands that raised an exception, by exception type name."""
    changed_state: bool
    """Whether any command has changed the state."""
    virtual_ms: int
    trace_hash: str
    counters: dict[str, int]
    """Event counts by name, such as crashes, views and snapshots."""
    faults_hit: dict[str, int]
    """Number of injected faults, by fault class."""
    swaps: int = 0
    """Number of epoch transitions."""
    heal_ms: int | None = None
    """Virtual time from the end of the faults until every correct member had executed a new request."""
    replay: str = ""
    """A shell command or Python call that reproduces the run, except for direct changes to the `World`.

    Empty if the run followed recorded decisions; save the `RecordedCase` instead.
    """

    @property
    def ok(self) -> bool:
        """Return whether the run finished without violations."""
        return not self.violations


def run_schedule(
    seed: int, *, engine: str | EngineSpec = "pbft", replicas: int = 4, profile: str | Profile = "all", **extra: Any
) -> Outcome:
    """Run the simulation for one seed.

    Args:
        seed: Determines every random decision.
        engine: Name of an installed engine, or an engine specification.
        replicas: Number of members.
        profile: A fixed `Profile`, or the name of a profile to draw from the seed.
        **extra: Additional arguments for `World`.

    Returns:
        The outcome. Violations are reported in the outcome and never raised.

    Raises:
        ConfigurationError: The arguments do not describe a valid simulation.
        EngineError: The engine is not installed.
    """
    return finish(World(seed, profile, engine=engine, replicas=replicas, **extra))


def finish(world: World) -> Outcome:
    """Run a world to completion: inject faults, heal the cluster, and compare the members.

    Args:
        world: A world that has not been started.

    Returns:
        The outcome, including any violation.
    """
    violations: list[str] = []
    heal_ms = None
    try:
        heal_ms = near_fixed_depth(run, world, RUN_STACK_DEPTH)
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
            **_application_counters(world),
            "sent": world.network.sent,
            "lost": world.network.lost,
            "schedules with faults in a change": int(world.injector.hit_reconfiguration),
        },
        faults_hit=dict(sorted(world.hits.items())),
        swaps=world.checkers.swaps,
        heal_ms=heal_ms,
        replay=world.replay,
    )


def _application_counters(world: World) -> dict[str, int]:
    problems = [outcome.problem for outcome in world.reference.outcomes]
    counts = {
        "upgrades": world.reference.upgrades,
        "timers and hooks": world.reference.hooks_run,
        "requests carried out": problems.count(None),
        "requests failed": len(problems) - problems.count(None),
        "evidence executed": len(world.reference.evidence),
    }
    return {name: count for name, count in counts.items() if count}


def simulate(  # noqa: PLR0913  # all but the first are optional keywords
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
    """Test an application in a simulated cluster with injected faults.

    Args:
        make_machine: Returns a new application. It is called whenever a member starts, and for the reference machine
            that members are compared with.
        seed: Determines every random decision.
        faults: A fixed `Profile`, or the name of a profile to draw from the seed.
        engine: Name of an installed engine, or an engine specification.
        replicas: Number of members.
        commands: Generates a command from a random source. By default, the application receives random calls or calls
            from its `@sample_command`.
        queries: Generates a query from a random source. The profile's `reads` sets how often clients send queries.
        limits: The cluster's limits.
        genesis_arguments: Arguments for the machine's `@genesis` methods.
        application_governs: Whether to allow `change_engine`, and `change_members` for the last member. Only that
            member may then be Byzantine, and a request about any other member fails the run.
        **extra: Additional arguments for `World`.

    Returns:
        The outcome. Check `ok` and `violations`; `raised` counts the commands that failed.

    Raises:
        ConfigurationError: The arguments are invalid, or the genesis fails.
    """
    make_command = commands or command_maker_of(make_machine)
    workload = Workload(make_machine, make_command, limits, queries, genesis_arguments, application_governs)
    return run_schedule(seed, engine=engine, replicas=replicas, profile=faults, workload=workload, **extra)


def size_problem(engine: str | EngineSpec, size: int, settings: Settings = ()) -> str | None:
    """Return why the engine cannot be simulated with this group size and these options, or None."""
    try:
        World(0, CALM, engine=engine, replicas=size, settings=settings)
    except ConfigurationError as error:
        return str(error)
    return None


def run(world: World) -> int:
    """Run the fault, recovery and comparison phases, and return the recovery time in milliseconds.

    Raises:
        Violation: The cluster violates a safety or liveness guarantee.
    """
    world.start()
    _advance(world, world.context.drawn.duration_ms)
    heal_ms = settle(world)
    _expect_requests_to_end(world)
    _expect_timers_to_run(world)
    _expect_history(world)
    _expect_silence(world)
    return heal_ms


def _check_reference_model(world: World) -> None:
    """Check the reconfigurations of this run against the reference model, if they were recorded."""
    problem = world.checkers.refusal() if isinstance(world.checkers, TracingCheckers) else None
    if problem is not None:
        raise Violation(f"the reconfiguration reference model rejects {problem}")


def settle(world: World) -> int:
    """Stop injecting faults into a running world, check that the cluster recovers, and compare its members.

    Returns:
        The recovery time in milliseconds.

    Raises:
        Violation: The cluster does not recover, or its members disagree.
    """
    world.heal()
    healed_us, steps, commits = world.events.now_us, world.steps, world.checkers.commits
    # Measure from here: what the group did under faults must not count against the bounds for healing.
    views, position = _views(world), _position(world)
    # Only a new request proves progress: older ones may have been executed before.
    probe = world.add_client("probe", 1)
    # A read that was lost just before healing may not be repeated for longer than several views take.
    backoff_ms = 0 if all(client.reader.idle for client in world.clients) else LONGEST_RETRY_MS
    bound_ms = liveness_bound_ms(world)

    def live() -> bool:
        return all(client.done for client in world.clients) and all(
            node.executor.height >= probe.height for node in _correct_members(world)
        )

    alive = _advance(world, backoff_ms + bound_ms, live)
    if not alive and (present_ms := liveness_bound_ms(world)) > bound_ms:
        # A reconfiguration that was in progress may have started an engine with longer timeouts.
        alive = _advance(world, present_ms, live)
    # After this much damage the group may stop, but members must still agree on what they have.
    if world.may_halt:
        _advance(world, SYNC_MS, (lambda: _is_quiescent(world)) if alive else None)
        _read_back(world)
        return (world.events.now_us - healed_us) // 1_000
    if not alive:
        raise Violation("no progress after everything healed: " + _describe(world))
    _expect_survivors(world)
    heal_ms = (world.events.now_us - healed_us) // 1_000
    took = HEALING_COMMITS + world.checkers.commits - commits
    # A group may answer in time and still send far too many messages, for example in a storm of retries.
    if world.steps - steps > HEALING_STEPS * took * len(world.nodes) ** 2:
        raise Violation(
            f"recovery was too slow: executing a new request took {world.steps - steps} steps after everything healed"
        )
    if _views(world) - views > max_views(world, _position(world) - position):
        raise Violation(
            f"recovery was too slow: executing a new request took {_views(world) - views} views after everything healed"
        )
    views, commits = _views(world), world.checkers.commits
    if not _advance(world, SYNC_MS, lambda: _have_converged(world)):
        raise Violation("members do not converge after everything healed: " + _describe(world))
    if _views(world) - views > VIEWS_PER_COMMIT * (1 + world.checkers.commits - commits):
        raise Violation(
            "too many view changes: "
            f"{_views(world) - views} views for {world.checkers.commits - commits} commits in a healed group"
        )
    _read_back(world)
    _check_reference_model(world)
    return heal_ms


def _expect_survivors(world: World) -> None:
    """Raise Violation if more members are faulty than the engine tolerates."""
    if world.faulty > world.tolerated:
        raise Violation("too many members have stopped permanently: " + _describe(world))


def _correct_members(world: World) -> list[SimulatedNode]:
    """Return the honest members of the current group that have not stopped permanently."""
    return [
        node
        for node in world.nodes
        if node.honest and not node.stopped and not node.left and world.checkers.is_member(node.index)
    ]


def _views(world: World) -> int:
    """Return the highest view that a correct member has reached.

    If the engine uses one view per position, views that committed a position are not counted.
    """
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


def max_views(world: World, positions: int = 0) -> int:
    """Return the maximum number of views that a healed group may need to make progress.

    Each faulty member may lead a view without progress, and healing cuts the first view short. If the leader rotates
    with every position, a faulty member leads repeatedly, so the bound grows with `positions`.
    """
    changing = any(node.replica.settings.spec.view_for_each_position for node in _correct_members(world) if node.alive)
    again = (VIEWS_PER_COMMIT - 1) * positions if changing else 0
    return VIEWS_PER_FAULT * _newest_settings(world).membership.quorum.faults + SPARE_VIEWS + again


def _newest_settings(world: World) -> ReplicaSettings:
    """Return the settings of the newest epoch that a correct member is in."""
    settings = [node.replica.settings for node in _correct_members(world) if node.alive]
    return max(settings, key=lambda settings: settings.epoch, default=world.settings)


def liveness_bound_ms(world: World) -> int:
    """Return the time limit for a healed group to answer a request, in milliseconds.

    The limit allows for several views or elections at the maximum timeout.
    """
    options = _newest_settings(world).context.options
    if hasattr(options, "election_timeout_ms"):
        return int(ELECTIONS_TO_HEAL * 2 * options.election_timeout_ms)
    cap = getattr(options, "view_timeout_ms", VIEW_CAP_MS) * getattr(options, "timeout_cap_factor", 1)
    return int(max_views(world) * cap)


def _advance(world: World, duration_ms: int, stop: Any = None) -> bool:
    """Process events for `duration_ms`, or until `stop` returns True.

    Raises:
        Violation: The simulation exceeds `MAX_EVENTS`.
    """
    end = world.events.now_us + duration_ms * 1_000

    def enough() -> bool:
        if world.events.taken > MAX_EVENTS:
            raise Violation(f"the schedule did not end within {MAX_EVENTS} events: " + _describe(world))
        return stop is not None and bool(stop())

    return enough() or world.events.run(end, enough, CHECK_EVERY) or (stop is not None and bool(stop()))


def _have_converged(world: World) -> bool:
    """Return whether all correct members have committed and executed the same log."""
    heights = {(node.replica.commits.height, node.executor.height) for node in _correct_members(world)}
    return len(heights) == 1 and all(decided == executed for decided, executed in heights)


def _is_quiescent(world: World) -> bool:
    """Return whether all correct members have converged and no reconfiguration is in progress."""
    return _have_converged(world) and not any(node.replica.changes.open for node in _correct_members(world))


def _read_back(world: World) -> None:
    """Check that the correct members have consistent logs and states that include every acknowledged height."""
    checkers = world.checkers
    for node in _correct_members(world):
        height = node.executor.height
        if node.replica.commits.height == height:  # otherwise the root belongs to a later height
            checkers.log_root(node.index, height, node.replica.commits.log_root)
        if not node.replica.commits.lacks_state:  # in a halted group, no member may be left to serve a snapshot
            checkers.roots(node.index, height, node.executor.roots())
        if not world.may_halt and height < max(client.height for client in world.clients):
            raise Violation(
                f"acknowledged commands lost: n{node.index} ends at height {height}, "
                "below a height that a client has seen in a reply"
            )


def _expect_requests_to_end(world: World) -> None:
    """Check that a healed, idle group completes the reconfigurations that its application requested."""

    def is_stuck(node: SimulatedNode) -> bool:
        """Return whether the pending reconfiguration is blocked by something that healing cannot fix."""
        change, config = node.replica.changes.open, node.replica.settings.genesis.config
        if change is None:
            return False
        needs_all = not change.request.is_from_application or bool(promoted_learners(config, change.change.config))
        lacks_member = needs_all and len(_correct_members(world)) < len(world.instances)
        # A change for a later height waits for commands, and one to an engine that cannot run waits to expire.
        return lacks_member or change.ends_at > 0 or bool(node.replica.readiness.problem)

    def waiting() -> int:
        nodes = [node for node in _correct_members(world) if node.alive]
        most = max((len(node.executor.changes.state.governance.requests) for node in nodes), default=0)
        return 0 if most and any(map(is_stuck, nodes)) else most

    while not world.may_halt and (before := waiting()):
        if not _advance(world, 2 * liveness_bound_ms(world), lambda: waiting() < before):
            raise Violation(
                f"reconfiguration timed out: {before} application requests are still pending in a healed group: "
                + _describe(world)
            )


def _expect_timers_to_run(world: World) -> None:
    """Check that a healed, idle group runs the timers that are due soon, provided that f + 1 clocks are accurate."""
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
    # A reconfiguration that was in progress may have removed a good clock.
    if not _advance(world, bound_ms, have_run) and has_good_clocks():
        raise Violation(
            f"overdue timer: a timer due at {min(_timers(world))} ms has not run in a healed group: " + _describe(world)
        )


def _expect_history(world: World) -> None:
    """Check that the correct members of a healed group complete each other's histories."""
    if world.may_halt or not world.context.drawn.keeps_history:
        return
    height = min(node.executor.height for node in _correct_members(world))
    end_us = world.events.now_us + 1_000 * 2 * MAX_RETRY_MS
    while problem := fillable_gap({f"n{node.index}": node.store for node in _correct_members(world)}, height):
        if world.events.now_us > end_us:
            raise Violation(f"incomplete history in a healed group: {problem}")
        _advance(world, 1_000)


def _timers(world: World) -> list[int]:
    """Return the due time of each correct member's next application timer, in Unix milliseconds."""
    return [time_ms for node in _correct_members(world) if (time_ms := node.executor.next_due_ms) is not None]


def _expect_silence(world: World) -> None:
    """Check that an idle group sends nothing but heartbeats, unless a member is waiting for a peer.

    The check is skipped if application timers are pending, or if a member is Byzantine or damaged, because correct
    members may keep responding to it. It is also skipped if there are observers, which renew their leases while idle.
    Removed members that are still running are shut down first.
    """
    is_observed = any(node.member.observers.visitors for node in _correct_members(world))
    if world.checkers.suspects or world.checkers.rolled_back or _timers(world) or is_observed:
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
    waiting = any(node.replica.status().waiting_for or node.member.backfill.missing for node in world.nodes)
    if messages > (HEARTBEATS_PER_S * len(world.nodes) ** 2 if beats else 0) and not waiting:
        raise Violation(
            "excessive idle traffic: "
            f"the group sent {messages} messages in {observed_ms // 1_000} s with nothing to do: " + _describe(world)
        )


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
