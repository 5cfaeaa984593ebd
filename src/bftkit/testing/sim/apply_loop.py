"""The apply loop of a simulated member: the product's own jobs, each with a drawn duration."""

from collections import deque
from typing import Any

from bftkit.core.batch import CommittedBatch
from bftkit.core.ids import ReplicaIndex
from bftkit.execution.executor import Answer
from bftkit.execution.requests import Refusal, Result
from bftkit.node.apply_loop import FULL_DISK_RETRY_S, MAX_TAKEN, ApplyLoop
from bftkit.replica.inputs import Executed, SnapshotInstalled, SnapshotSaved
from bftkit.testing.byzantine.client_replies import false_replies
from bftkit.testing.checks.safety import Checkers
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.frontend import SimulatedFrontend
from bftkit.testing.sim.member_context import MemberContext

FINE = 1_024
"""In how many steps a duration is drawn."""

FALSE_REPLIES = 0.5
"""Share of replies that a Byzantine member falsifies."""


ANSWERED_AT_ONCE = 4
"""Commands executed before their replies are sent. Small, so that runs also execute a position in several parts."""


class SimulatedApplyLoop:
    """Runs jobs in order, several at a time, and reports the results to the member and to the checkers."""

    def __init__(
        self, member: MemberContext, links: ClientLinks, stage: ApplyLoop, frontend: SimulatedFrontend
    ) -> None:
        self._member = member
        self._links = links
        self._frontend = frontend
        self._stage = stage
        stage.answered_at_once = ANSWERED_AT_ONCE
        self._jobs: deque[Any] = deque()
        self._working = False

    @property
    def busy(self) -> bool:
        """Return whether jobs wait or run."""
        return self._working or bool(self._jobs)

    @property
    def kept(self) -> tuple[int, ...]:
        """Return the positions whose states are kept in memory, in ascending order."""
        return self._stage.kept

    def put(self, job: Any) -> None:
        """Queue a job."""
        self._jobs.append(job)
        self._work_if_idle()

    def _work_if_idle(self) -> None:
        if self._working or not self._jobs:
            return
        self._working = True
        taken = [self._jobs.popleft() for _ in range(min(len(self._jobs), MAX_TAKEN))]
        member = self._member
        least, spread = member.context.profile.apply_us
        delay_us = least + spread * member.context.choices.disk.below("apply", member.instance, FINE) // FINE
        member.later(delay_us + member.disk_time_us(), self._worked, taken, kind="application")

    def _worked(self, jobs: list[Any]) -> None:
        member, context = self._member, self._member.context
        outcome = self._stage.work(jobs)
        member.crash_plan.reached("application.before_reply")
        self._working = False
        # A full disk leaves jobs undone. They return to the front, as jobs must run in order.
        self._jobs.extendleft(reversed(outcome.undone))
        if outcome.is_full:
            self._working = True
            member.later(int(FULL_DISK_RETRY_S * 1_000_000), self._retry, kind="application")
        for answer in outcome.answers:
            if member.honest:
                context.checkers.answered(member.index, answer.reply)
            if isinstance(answer.reply, Refusal):
                context.counters[f"refused: {answer.reply.reason}"] += 1
            self._links.answer(member.index, self._reply_to_send(answer))
        for event in outcome.events:
            self._check(event)
        member.turn(*outcome.events)
        # Reads may have waited for these positions.
        self._frontend.serve()
        self._work_if_idle()

    def _reply_to_send(self, answer: Answer) -> Answer:
        """Return the reply, or a false one from a Byzantine member."""
        member, byzantine = self._member, self._member.context.choices.byzantine
        replies = false_replies(answer.reply) if member.behaviour is not None else ()
        if not replies or not byzantine.chance("lies to clients", member.index, FALSE_REPLIES):
            return answer
        member.context.hits["invented answers"] += 1
        return Answer(answer.public_key, byzantine.among("lie", member.index, replies))

    def _retry(self) -> None:
        self._working = False
        self._work_if_idle()

    def _check(self, event: Any) -> None:
        member, context = self._member, self._member.context
        if isinstance(event, Executed) and event.state_root is not None and member.honest:
            context.checkers.roots_at_position(
                member.index, event.position, (event.state_root, event.sessions_root or b"")
            )
        installed = isinstance(event, SnapshotInstalled) and not event.problem
        if member.honest and (installed or isinstance(event, SnapshotSaved)):
            context.checkers.state_saved(member.index, event.certificate.checkpoint.height)
        if installed:
            context.checkers.restarted(member.index, event.certificate.position)
            context.counters["state transfers"] += 1


class MemberObserver:
    """Reports to the checkers what the executor of one member does."""

    def __init__(self, checkers: Checkers, member: ReplicaIndex) -> None:
        self._checkers = checkers
        self._member = member

    def executed(self, batch: CommittedBatch, results: list[Result]) -> None:
        """Check the results of a batch."""
        self._checkers.applied(self._member, batch, results)
