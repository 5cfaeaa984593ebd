"""Derive the live page's cluster overview from successive status surveys.

A faulty member can report anything, so each cluster-wide value is the median or the most common value.
"""

import math
from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from statistics import median, median_low
from typing import Literal

import msgspec

from bftkit.client.status.causes import CATCHING_UP, Diagnosis, Survey, diagnose, listed, tolerance_in
from bftkit.client.status.evidence import Equivocation
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.quorum import FaultModel
from bftkit.errors import ActivityCode

POINTS_KEPT = 600
MARKS_KEPT = 100
SAME_FAILURE_S = 15.0
"""Window, in seconds, within which failed views share one timeline marker.

Failures are merged because, with rotating leaders, a view fails each time an unavailable member is due to lead.
"""
MAX_TEXT_LENGTH = 600
"""Length at which strings reported by members are truncated for display."""

_JOINING = CATCHING_UP | {ActivityCode.LEARNING}

MemberRole = Literal["leader", "follower", "joining", "busy", "stalled", "frozen", "down"]
MarkKind = Literal["down", "back", "view", "engine", "epoch", "quorum_lost", "quorum_back", "equivocation"]


class MemberRow(msgspec.Struct, frozen=True):
    """A member's status.

    If the member is not responding, `height` is its last reported height.
    """

    id: str
    role: MemberRole
    votes: bool
    view: int | None
    height: int | None
    lag: int | None
    """Number of blocks by which the member trails the cluster."""


class TimelinePoint(msgspec.Struct, frozen=True):
    """Measurements for the interval that ends at `time`, in seconds since the Unix epoch."""

    time: float
    throughput_tx_s: float | None
    latency_ms: float | None
    """Mean time from batch creation to decision, or null if no batch was decided."""


class TimelineMark(msgspec.Struct, frozen=True):
    """A notable event on the timeline, such as a member failure or a leader change."""

    time: float
    kind: MarkKind
    title: str
    text: str


class ClusterOverview(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's status at `time`, together with its recent history.

    `summary` and `can_decide` match the output of `bftkit cluster status`.
    """

    time: float
    cluster: str
    application: str
    engine: str
    fault_model: FaultModel | None
    leaders_rotate: bool
    epoch: int
    height: int
    health: Literal["healthy", "degraded", "no_quorum"]
    headline: str
    detail: str
    summary: str
    can_decide: bool
    tolerates: int
    """Number of additional crashes after which a quorum remains, if all other members keep voting."""
    trust: list[str]
    """Sentences describing the current Byzantine fault tolerance, or empty if too few members respond."""
    trust_pending: bool
    """Whether fault tolerance is reduced until an earlier epoch's leases expire."""
    members: list[MemberRow]
    equivocations: list[Equivocation]
    """The evidence that the responding members hold, as verified by the gateway."""
    timeline: list[TimelinePoint]
    marks: list[TimelineMark]


class TimelineRecorder:
    """Builds a bounded timeline of measurements and notable events by comparing consecutive status surveys."""

    def __init__(self) -> None:
        self._points: deque[TimelinePoint] = deque(maxlen=POINTS_KEPT)
        self._marks: deque[TimelineMark] = deque(maxlen=MARKS_KEPT)
        self._last: ClusterOverview | None = None
        self._answers: dict[str, NodeStatus] = {}
        """The statuses from the previous survey, by member."""
        self._usual: NodeStatus | None = None
        """A representative member status, whose epoch and engine match those of most members."""
        self._lead: tuple[int, int, str] | None = None
        """The last epoch, view and leader that a quorum has reported."""
        self._failed: tuple[int, int] | None = None
        """The current epoch and its highest count of failed views, for engines with rotating leaders.

        The count is the view number minus the log position.
        """
        self._failed_at = -math.inf
        self._accused: set[str] = set()
        """The members whose equivocation already has a timeline marker."""

    def add(
        self,
        time: float,
        statuses: Sequence[NodeStatus | SilentNode],
        killed: Collection[str],
        equivocations: Sequence[Equivocation] = (),
    ) -> ClusterOverview:
        """Record a status survey and return the updated overview.

        `killed` lists the members that were stopped on purpose. `equivocations` must have been verified.
        """
        statuses = [
            SilentNode(each.id, "killed") if isinstance(each, SilentNode) and each.id in killed else each
            for each in statuses
        ]
        survey, diagnosis, last = Survey(statuses), diagnose(statuses), self._last
        self._follow_epoch(survey.answering)
        usual, lead_before = self._usual, self._lead
        applied = [status.applied for status in survey.answering]
        height = median_low(applied) if applied else last.height if last else 0
        members = list(self._rows(survey, diagnosis, height, killed))
        self._follow_leader(survey, members)
        health, headline, detail = _health(survey, diagnosis, [each.member for each in equivocations])
        tolerance = tolerance_in(statuses)
        now = ClusterOverview(
            time=time,
            cluster=_cut(usual.cluster) if usual else "",
            application=_cut(usual.application) if usual else "",
            engine=_cut(usual.engine) if usual else "",
            fault_model=usual.fault_model if usual else None,
            leaders_rotate=usual.view_for_each_position if usual else False,
            epoch=usual.epoch if usual else 0,
            height=height,
            health=health,
            headline=headline,
            detail=_cut(detail),
            summary=_cut(diagnosis.summary),
            can_decide=diagnosis.can_decide,
            tolerates=diagnosis.tolerates,
            trust=[_cut(line) for line in tolerance.sentences()] if tolerance else [],
            trust_pending=bool(tolerance and tolerance.remaining_ms),
            members=members,
            equivocations=list(equivocations),
            timeline=[],
            marks=[],
        )
        if last is not None:
            self._points.append(self._point(time, time - last.time, survey.answering))
            self._marks += _member_marks(last, now, killed, lead_before[2] if lead_before else "")
            self._marks += _cluster_marks(last, now, lead_before, self._lead)
        self._note_equivocations(now)
        if now.leaders_rotate:
            self._note_failed_views(now, survey)
        self._last, self._answers = now, {status.id: status for status in survey.answering}
        return msgspec.structs.replace(now, timeline=list(self._points), marks=list(self._marks))

    def _follow_epoch(self, answering: Sequence[NodeStatus]) -> None:
        """Adopt the epoch that a majority of all members report.

        A majority is required because a responding minority may be lagging.
        """
        for kind, count in Counter(map(_kind_of, answering)).most_common(1):
            status = next(status for status in answering if _kind_of(status) == kind)
            is_backed = 2 * count > len(self._last.members) if self._last else False
            if self._usual is None or is_backed:
                self._usual = status

    def _follow_leader(self, survey: Survey, members: Sequence[MemberRow]) -> None:
        present = {member.id for member in members if member.role != "down"}
        leads = Counter((each.epoch, each.view, each.leader) for each in survey.answering)
        for (epoch, view, leader), count in leads.most_common(1):
            if count >= survey.quorum and leader is not None and leader in present:
                self._lead = epoch, view, leader

    def _note_equivocations(self, now: ClusterOverview) -> None:
        self._accused &= {member.id for member in now.members}
        for name in (each.member for each in now.equivocations if each.member not in self._accused):
            self._accused.add(name)
            text = "It signed two conflicting statements."
            self._marks.append(TimelineMark(now.time, "equivocation", f"{name} equivocated", text))

    def _note_failed_views(self, now: ClusterOverview, survey: Survey) -> None:
        counts = [status.view - status.position for status in survey.answering if status.epoch == now.epoch]
        if len(counts) < survey.quorum or not counts:
            return
        before, failed = self._failed, (now.epoch, median_low(counts))
        self._failed = max(before or failed, failed)
        if before is not None and before[0] == now.epoch and failed > before:
            if now.time - self._failed_at > SAME_FAILURE_S:
                text = "A leader missed its turn, and the next leader took over."
                self._marks.append(TimelineMark(now.time, "view", "View failed", text))
            self._failed_at = now.time

    def _rows(self, survey: Survey, diagnosis: Diagnosis, height: int, killed: Collection[str]) -> Iterator[MemberRow]:
        unable = {name for cause in diagnosis.causes for name in cause.members}
        answers = {status.id: status for status in survey.answering}
        heights = {member.id: member.height for member in self._last.members} if self._last else {}
        leaders = Counter(status.leader for status in survey.answering if diagnosis.can_decide).most_common(1)
        for name in survey.names:
            status = answers.get(name)
            role: MemberRole
            if name in survey.stalls:
                role = "stalled"
            elif status is None:
                role = "busy" if name in survey.heard and name not in killed else "down"
            elif status.frozen is not None:
                role = "frozen"
            elif status.awaits_confirmation or (status.activity and status.activity.code in _JOINING):
                role = "joining"
            else:
                role = "leader" if leaders and leaders[0][0] == name else "follower"
            own = heights.get(name) if status is None else status.applied
            lag = None if own is None else max(0, height - own)
            yield MemberRow(name, role, name not in unable, None if status is None else status.view, own, lag)

    def _point(self, time: float, seconds: float, answering: Sequence[NodeStatus]) -> TimelinePoint:
        commands, delays = [], []
        for status in answering:
            before = self._answers.get(status.id)
            if before is None:
                continue
            # Counters reset when a member restarts.
            if (count := _growth(before.counters.get("commands", 0), status.counters.get("commands", 0))) is not None:
                commands.append(count)
            batches = _growth(before.decided_batches, status.decided_batches)
            if batches and (total_ms := _growth(before.deciding_ms, status.deciding_ms)) is not None:
                delays.append(total_ms / batches)
        throughput = round(median_low(commands) / seconds, 1) if commands and seconds > 0 else None
        return TimelinePoint(time, throughput, round(median(delays), 1) if delays else None)


def _growth(before: int, after: int) -> int | None:
    """Return a counter's increase, or None if the counter was reset or the increase is implausible."""
    return after - before if 0 <= after - before < 1 << 53 else None


def _kind_of(status: NodeStatus) -> tuple[object, ...]:
    names = status.cluster, status.application, status.engine
    return *names, status.epoch, status.fault_model, status.view_for_each_position


def _cut(text: str) -> str:
    return text if len(text) <= MAX_TEXT_LENGTH else text[: MAX_TEXT_LENGTH - 1] + "…"


def _health(
    survey: Survey, diagnosis: Diagnosis, accused: Sequence[str]
) -> tuple[Literal["healthy", "degraded", "no_quorum"], str, str]:
    """Return the cluster's health state, a headline and an explanation.

    If there is evidence against a member, the headline promises no further tolerance, because that member may stop
    voting at any time.
    """
    if not diagnosis.can_decide:
        return "no_quorum", "No quorum: nothing can be committed", _capital(diagnosis.summary, survey.names)
    spare = diagnosis.tolerates
    failures = {0: "no more failures", 1: "one more failure"}.get(spare, f"{spare} more failures")
    unable = {name for cause in diagnosis.causes for name in cause.members}
    voters = len(survey.running.keys() - unable) + len(survey.hidden)
    votes = f"{voters} of {len(survey.names)} members are voting, and a quorum is {survey.quorum}"
    detail = "; ".join([votes, *(cause.text for cause in diagnosis.causes)]) + "."
    if accused:
        return "degraded", f"Degraded: {listed(accused)} {'is' if len(accused) == 1 else 'are'} Byzantine", detail
    if diagnosis.causes:
        return "degraded", f"Degraded: tolerates {failures}", detail
    return "healthy", f"Healthy: tolerates {failures}", detail


def _capital(text: str, names: Sequence[str]) -> str:
    return text if text.startswith(tuple(names)) else text[:1].upper() + text[1:]


def _member_marks(
    last: ClusterOverview, now: ClusterOverview, killed: Collection[str], leader: str
) -> Iterator[TimelineMark]:
    """Yield timeline markers for member failures and recoveries.

    A failure is dated to the previous survey, so that it precedes its consequences.
    """
    before = {member.id: member.role for member in last.members}
    changed = [
        each for each in now.members if each.id in before and (each.role == "down") != (before[each.id] == "down")
    ]
    for member in sorted(changed, key=lambda member: member.role != "down"):
        if member.role == "down":
            who = f"Leader {member.id}" if member.id == leader and not last.leaders_rotate else member.id
            how, text = ("killed", "Process terminated.") if member.id in killed else ("down", "Not responding.")
            yield TimelineMark(last.time, "down", f"{who} {how}", text)
        else:
            yield TimelineMark(now.time, "back", f"{member.id} is back", "Catching up on missed blocks.")


def _cluster_marks(
    last: ClusterOverview, now: ClusterOverview, led: tuple[int, int, str] | None, leads: tuple[int, int, str] | None
) -> Iterator[TimelineMark]:
    if last.can_decide and not now.can_decide:
        yield TimelineMark(now.time, "quorum_lost", "Quorum lost", "Commands wait until enough members vote.")
    elif now.can_decide and not last.can_decide:
        yield TimelineMark(now.time, "quorum_back", "Quorum regained", "Enough members are voting again.")
    if led and leads and led[0] == leads[0] and led[1] < leads[1] and not now.leaders_rotate:
        yield TimelineMark(now.time, "view", f"{leads[2]} leads", f"The view changed from {led[1]} to {leads[1]}.")
    if last.engine and now.epoch > last.epoch:
        if now.engine == last.engine:
            yield TimelineMark(now.time, "epoch", f"Epoch {now.epoch}", "The configuration changed.")
        else:
            text = f"The engine changed from {last.engine} to {now.engine} in epoch {now.epoch}."
            yield TimelineMark(now.time, "engine", f"Engine {now.engine}", text)
