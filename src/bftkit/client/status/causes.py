"""Diagnose from member statuses whether a cluster can make progress, and why members are not participating."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import mode
from typing import NamedTuple, TypeVar

from bftkit.client.status.node_status import TIME_AHEAD_MS, NodeStatus, Silence, SilentNode
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ActivityCode
from bftkit.protocol.reconfig.tolerance import Tolerance

K = TypeVar("K")

NOT_DETERMINISTIC = "state machine is not deterministic: see check-app"


CATCHING_UP = frozenset(
    (ActivityCode.REPLAYING, ActivityCode.FETCHING_SNAPSHOT, ActivityCode.CATCHING_UP, ActivityCode.IN_DOUBT)
)
"""Activities that indicate that a member is behind its group."""


class Cause(NamedTuple):
    """A problem found in a cluster."""

    text: str
    """A human-readable description that starts with the problem."""
    members: tuple[str, ...]
    """The members that this problem prevents from voting, if any."""


class Diagnosis(NamedTuple):
    """An assessment of a cluster's overall health."""

    can_decide: bool
    """Whether a quorum of members is responsive, connected and able to vote."""
    causes: tuple[Cause, ...]
    """All problems, starting with those that prevent a quorum on their own."""
    summary: str
    """A one-line summary of the causes, followed by the number of remaining members or the pending work."""
    tolerates: int
    """How many more members can fail without the group losing its quorum."""


class Survey:
    """The responses of all members to a status request."""

    def __init__(self, statuses: Sequence[NodeStatus | SilentNode]) -> None:
        self.names: list[str] = [status.id for status in statuses]
        self.silent: list[SilentNode] = [status for status in statuses if isinstance(status, SilentNode)]
        self.answering: list[NodeStatus] = [status for status in statuses if isinstance(status, NodeStatus)]
        self.running: dict[str, NodeStatus] = {status.id: status for status in self.answering if status.frozen is None}
        """The members that responded to the status request and are not frozen."""
        self.stalls: dict[str, str] = {name: status.stall for name, status in self.running.items() if status.stall}
        """Stall reasons by member name.

        A member with a blocked event loop sends the reason instead of its status.
        """
        self.stalls |= {status.id: status.error for status in self.silent if status.cause is Silence.STALLED}
        heard = {peer for status in self.running.values() for peer in set(status.peers) - set(status.silent_peers)}
        self.heard: set[str] = {each.id for each in self.silent if each.id in heard and each.id not in self.stalls}
        """Members that are responsive to their peers but not to this client."""
        undialled = {each.id for each in self.silent if each.cause is Silence.NOT_DIALLED}
        self.hidden: set[str] = self.heard & undialled
        """Members in `heard` that the client cannot dial, for example behind NAT.

        They count as voters, whereas the rest of `heard` may have only just hung.
        """
        # The most frequent value: a single faulty member must not set it.
        self.quorum: int = mode(status.quorum for status in self.answering) if self.answering else len(statuses)

    def reaches_quorum(self, status: NodeStatus, among: Iterable[str]) -> bool:
        """Return whether a member and its responsive peers form a quorum, counting only the members in `among`."""
        return len({status.id, *status.peers}.difference(status.silent_peers).intersection(among)) >= self.quorum


def diagnose(statuses: Sequence[NodeStatus | SilentNode]) -> Diagnosis:
    """Diagnose whether a cluster can make progress, given one status per member."""
    survey = Survey(statuses)
    found = [cause for find in FINDERS for cause in find(survey)]
    # The sort is stable, so the order of `FINDERS` holds within both groups.
    causes = tuple(sorted(found, key=lambda cause: len(statuses) - len(cause.members) >= survey.quorum))
    causes += tuple(_unconfirmed(survey, causes))
    unable = {name for cause in causes for name in cause.members}
    able = {name: status for name, status in survey.running.items() if name not in unable}
    can_decide = _is_connected_enough(survey, list(able.values()))
    if can_decide:
        end = _pending(list(able.values()))
    elif not survey.answering:
        end = "nothing can be decided" if survey.stalls else "no replica is left to ask"
    elif (left := len(able) + len(survey.hidden)) >= survey.quorum:
        end = f"no quorum is connected: too few replicas reach {survey.quorum} that can vote"
    else:
        end = f"{left} of {len(statuses)} replicas are left, and {survey.quorum} are needed to decide anything"
    healthy = sum(each.activity is None or each.activity.code not in CATCHING_UP for each in able.values())
    tolerates = max(0, healthy + len(survey.hidden) - survey.quorum) if can_decide else 0
    return Diagnosis(can_decide, causes, "; ".join([*(cause.text for cause in causes), end]) + ".", tolerates)


def tolerance_in(statuses: Sequence[NodeStatus | SilentNode]) -> Tolerance | None:
    """Return the most up-to-date fault tolerance report that a correct member supports.

    The result is None if too few members respond.
    """
    survey = Survey(statuses)
    reports = sorted(
        (status.tolerance for status in survey.answering if status.tolerance is not None),
        key=lambda each: (
            -each.epoch,
            each.anchor_epoch,
            -each.target,
            -each.now,
            each.remaining_ms,
            len(each.waiting_for),
        ),
    )
    faults = Quorum.of(FaultModel.BYZANTINE, len(statuses) or 1).faults
    # The best reports may be Byzantine, so f + 1 members must agree on the values that depend only on the epoch.
    facts = [(each.epoch, each.target, each.anchor_epoch) for each in reports]
    return next((each for at, each in enumerate(reports) if facts[: at + 1].count(facts[at]) > faults), None)


def not_joined(statuses: Sequence[NodeStatus | SilentNode]) -> dict[str, str]:
    """Return the reason, by name, for each member that is silent, frozen, cut off, or waiting for a running peer."""
    survey = Survey(statuses)
    reasons = {status.id: status.error for status in survey.silent if status.id not in survey.hidden}
    reasons |= {status.id: f"it is frozen, and waits for {status.waiting_for}" for status in _frozen_members(survey)}
    reasons |= {name: reason for name, (_, reason) in _cut_off_members(survey).items()}
    present = survey.running.keys() - reasons.keys()
    return reasons | {
        name: f"it waits for {status.waiting_for}"
        for name, status in survey.running.items()
        if name in present and status.awaits_confirmation and present.intersection(status.waiting_on)
    }


def refused_connections(statuses: Sequence[NodeStatus | SilentNode]) -> list[str]:
    """Return a line for each pair of members whose last attempt to connect was refused."""
    lines: dict[frozenset[str], str] = {}
    for status in Survey(statuses).answering:
        for name, link in status.unconnected.items():
            if link.refused:
                lines.setdefault(frozenset((status.id, name)), f"{status.id} to {name}: {link.reason}")
    return list(lines.values())


def listed(names: Iterable[str]) -> str:
    """Join one or more names for display, as in "n0, n1 and n2"."""
    *most, last = names
    return f"{', '.join(most)} and {last}" if most else last


def grouped(values: Iterable[tuple[str, K]]) -> dict[K, list[str]]:
    """Group names by their associated value."""
    groups: dict[K, list[str]] = {}
    for name, value in values:
        groups.setdefault(value, []).append(name)
    return groups


# -- causes -------------------------------------------------------------------------------------------


def _different_states(survey: Survey) -> Iterator[Cause]:
    """Report that the members' states have diverged so that no state has a quorum.

    If possible, the report names the members that differ from the most common state.
    """
    stopped = {name: status for name, status in survey.running.items() if status.different_states}
    if not stopped:
        return
    states = grouped((name, (status.applied, status.state_root)) for name, status in survey.running.items())
    usual, *others = sorted(states.values(), key=len, reverse=True)
    # States can be compared only at one height.
    is_clear = others and len(usual) > len(others[0]) and len({each.applied for each in survey.running.values()}) == 1
    owners = listed(f"{name}'s" for name in survey.running if name not in usual) if is_clear else "the"
    detail = next(iter(stopped.values())).different_states
    yield Cause(f"{owners} {NOT_DETERMINISTIC} ({detail})", tuple(stopped))


def _frozen(survey: Survey) -> Iterator[Cause]:
    for status in _frozen_members(survey):
        if status.frozen is not None and status.frozen.forgot:
            detail = "it is frozen, and its log is missing votes: see cluster replace"
            yield Cause(f"{status.id}'s disk was rolled back or emptied ({detail})", (status.id,))
        else:
            detail = "it is frozen, and its state differs from the others"
            yield Cause(f"{status.id}'s {NOT_DETERMINISTIC} ({detail})", (status.id,))


def _full_disks(survey: Survey) -> Iterator[Cause]:
    full = tuple(name for name, status in survey.running.items() if status.disk_full)
    if full:
        yield Cause(f"{full[0]}'s disk is full" if len(full) == 1 else f"the disks of {listed(full)} are full", full)


def _without_signer(survey: Survey) -> Iterator[Cause]:
    for name, status in survey.running.items():
        if status.signer_problem:
            # Under an engine that signs no votes, the member stays ready.
            is_silent = status.activity is not None and status.activity.code is ActivityCode.STALLED
            yield Cause(f"{name} gets no signatures ({status.signer_problem})", (name,) if is_silent else ())


def _stalled(survey: Survey) -> Iterator[Cause]:
    """Report members stalled by a hung disk, a blocked event loop, or a command that does not return."""
    statuses: list[NodeStatus | SilentNode] = [*survey.answering, *survey.silent]
    commands = {status.id: status.stalled_command for status in statuses if status.id in survey.stalls}
    for command, names in grouped(sorted(commands.items())).items():
        height, index = command or (0, 0)
        place = f"{height}/{index}"
        is_passed = any(status.applied >= height for status in survey.answering)
        # Skipping discards a command, so recommend it only if more than f members report the stall.
        is_vouched_for = len(names) > len(survey.names) - survey.quorum
        # Members that still execute earlier commands will stop there too, unless the command hangs on some only.
        if command and is_vouched_for and not is_passed and len(set(commands.values()) - {None}) == 1:
            way_out = f'add "{place}" to skip in the section [node] of every member, then kill and start them all'
            detail = f"it has not returned on {listed(names)}; if it never does, {way_out}"
            yield Cause(f"no member gets past command {place} ({detail})", tuple(survey.names))
        else:
            yield from (Cause(f"{name} is stalled ({survey.stalls[name]})", (name,)) for name in names)


def _unheard(survey: Survey) -> Iterator[Cause]:
    """Report message loss between running members that are connected to each other."""
    for name, status in survey.running.items():
        unheard = [peer for peer in status.silent_peers if peer in survey.running and peer not in survey.stalls]
        if unheard:
            yield Cause(f"{name} does not hear {listed(unheard)} (connected, but messages are lost)", ())


def _cut_off(survey: Survey) -> Iterator[Cause]:
    reasons = _cut_off_members(survey)
    hubs = {name for name, status in survey.running.items() if survey.reaches_quorum(status, survey.running)}
    for words, names in grouped((name, words) for name, (words, _) in reasons.items()).items():
        # A member can still vote if it is connected to a leader that reaches a quorum.
        unable = tuple(name for name in names if hubs.isdisjoint(survey.running[name].peers))
        yield Cause(f"{listed(names)} {'is' if len(names) == 1 else 'are'} {words} ({reasons[names[0]][1]})", unable)


def _catching_up(survey: Survey) -> Iterator[Cause]:
    """Report members that are catching up.

    They may vote, but cannot answer clients or sign checkpoints.
    """
    for name, status in survey.running.items():
        if status.activity is not None and status.activity.code in CATCHING_UP and not status.awaits_confirmation:
            yield Cause(f"{name} is behind ({status.activity.text})", ())


def agreed_time_ahead(survey: Survey) -> Iterator[Cause]:
    """Report a problem if the agreed time is ahead of the clocks of more than f members."""
    reports = sorted((status.time_ahead_ms for status in survey.answering), reverse=True)
    # The f highest reports may be lies, or come from slow clocks.
    ahead_ms = max(reports[max(0, len(survey.names) - survey.quorum) :], default=0)
    if ahead_ms > TIME_AHEAD_MS:
        detail = "timers and leases are paused: see snapshot restore --reset-time"
        yield Cause(f"the agreed time is {ahead_ms // 1_000:,} s ahead of the clocks ({detail})", ())


def _hidden(survey: Survey) -> Iterator[Cause]:
    for status in survey.silent:
        if status.id in survey.hidden:
            detail = f"{status.error}; see its client_address and client_listen"
            yield Cause(f"{status.id} is connected to members, but not reachable for this client ({detail})", ())


def _silent(survey: Survey) -> Iterator[Cause]:
    errors = {status.id: status.error for status in survey.silent if status.id not in {*survey.stalls, *survey.hidden}}
    if not errors:
        return
    clauses = [
        f"{listed(names)} {'does' if len(names) == 1 else 'do'} not answer ({error})"
        for error, names in grouped(errors.items()).items()
    ]
    lead = "no quorum is reachable: " if len(survey.answering) + len(survey.hidden) < survey.quorum else ""
    yield Cause(lead + "; ".join(clauses), tuple(errors))


def _unconfirmed(survey: Survey, causes: Sequence[Cause]) -> Iterator[Cause]:
    """Report members that have started but are not voting yet.

    This cause is listed last, because it is either transient or a symptom of another problem.
    """
    named = {name for cause in causes for name in cause.members}
    waiting = [status for name, status in survey.running.items() if status.awaits_confirmation and name not in named]
    if waiting:
        names, one = tuple(status.id for status in waiting), waiting[0]
        verb = "does" if len(names) == 1 else "do"
        yield Cause(f"{listed(names)} {verb} not vote yet ({one.id} waits for {one.waiting_for})", names)


FINDERS: tuple[Callable[[Survey], Iterator[Cause]], ...] = (
    _different_states,
    _frozen,
    _full_disks,
    _without_signer,
    _stalled,
    _cut_off,
    _unheard,
    _silent,
    _hidden,
    _catching_up,
    agreed_time_ahead,
)
"""One detector per kind of problem, with root causes before their possible effects."""


# -- parts --------------------------------------------------------------------------------------------


def _is_connected_enough(survey: Survey, able: Sequence[NodeStatus]) -> bool:
    """Return whether the voting members are connected well enough to reach a decision.

    With crash faults, it is enough for one leader to reach a quorum. With Byzantine faults, each member of that quorum
    must also reach a quorum (PBFT §4.2), so a star topology makes no progress. If each position has its own view, only
    leaders collect votes, and two consecutive leaders that reach a quorum may be enough (Jolteon Fig. 2).
    """
    voters = {*(status.id for status in able), *survey.hidden}
    hubs = [status for status in able if survey.reaches_quorum(status, voters)]
    if not hubs or mode(status.fault_model for status in survey.answering) is FaultModel.CRASH:
        return bool(hubs)
    voters = {*(status.id for status in hubs), *survey.hidden}
    if mode(status.view_for_each_position for status in survey.answering):
        return any(voters.intersection(status.peers).difference(status.silent_peers) for status in hubs)
    return any(survey.reaches_quorum(status, voters) for status in hubs)


def _frozen_members(survey: Survey) -> list[NodeStatus]:
    return [status for status in survey.answering if status.frozen is not None]


def _cut_off_members(survey: Survey) -> dict[str, tuple[str, str]]:
    """Find the members that cannot reach a quorum and are disconnected from a running peer.

    Returns:
        A label ("refused" or "cut off") and a reason for each such member, by name.
    """
    found: dict[str, tuple[str, str]] = {}
    for name, status in survey.running.items():
        # A missing connection is ascribed to the end that has fewer peers.
        missed = [
            other
            for other in survey.running.values()
            if other.id not in (name, *status.peers) and len(other.peers) >= len(status.peers)
        ]
        if not missed or survey.reaches_quorum(status, survey.names):
            continue
        # Each side knows only about its own connection attempts, so check both.
        failures = [
            (link.refused, f"{one.id} to {another.id}: {link.reason}")
            for other in missed
            for one, another in ((other, status), (status, other))
            if (link := one.unconnected.get(another.id)) is not None
        ]
        unknown = False, f"there is no connection to {listed(other.id for other in missed)}"
        refused, reason = max(failures, key=lambda failure: failure[0], default=unknown)
        found[name] = "refused" if refused else "cut off", reason
    return found


def _pending(able: Sequence[NodeStatus]) -> str:
    """Describe what the members are waiting for in a cluster that can make progress."""
    waiting = [status for status in able if status.waiting_for]
    if not waiting:
        low, high = min(status.height for status in able), max(status.height for status in able)
        return "nothing is pending: " + (f"all are at height {low}" if low == high else f"heights {low} to {high}")
    who = f"{listed(status.id for status in waiting)} {'waits' if len(waiting) == 1 else 'wait'}"
    views = sorted({status.view for status in able})
    if len(views) > 1:
        return f"the replicas are in different views, {listed(map(str, views))}: {who}"
    return f"{who}, in view {views[0]}, for {waiting[0].waiting_for}"
