"""Decide whether to accept the members' answers to a read, keep waiting, or order the read.

In a Byzantine fault-tolerant group, a linearizable read needs matching answers from a quorum. For every completed
command, that quorum includes a correct member that voted for the command and executed it before answering (decision
0017).

This module performs no I/O.
"""

from collections.abc import Mapping

import msgspec

from bftkit.app.execution.requests import RefusalCode
from bftkit.client.admin_messages import AdminResponse

AGREEING_MS = 1_000
"""Extra time to wait for the remaining members while all responses match.

It is also the longest wait for members that report no progress.
"""

DIFFERING_MS = 10
"""Extra time to wait once responses differ, as happens when concurrent commands keep changing the answer."""


class EqualAnswers:
    """Tallies the responses to a read that was sent at `now`.

    Times are in milliseconds.
    """

    def __init__(self, needed: int, weak: int, now: int) -> None:
        """Start an empty tally.

        Args:
            needed: The number of matching answers required.
            weak: The smallest number of members that must include a correct member.
            now: The time at which the read was sent, in milliseconds.
        """
        self._needed, self._weak, self._sent_at = needed, weak, now
        self._correct_at: int | None = None
        """The time by which a correct member must have responded, used to estimate the query's latency."""
        self.accepted: AdminResponse | None = None
        """The accepted answer or refusal, if any."""
        self.count: int = 0
        """Number of members that have responded."""
        self.differ: bool = False
        """Whether members have given different answers."""
        self.is_overloaded: bool = False
        """Whether a correct member is overloaded while all answers match.

        In that case, ordering the read would only add load.
        """
        self.gives_up_at: int | None = None
        """The time at which to stop waiting, or None while a correct member is still certain to respond."""

    def update(self, responses: Mapping[int, AdminResponse], missing: int, now: int, progress_at: int = 0) -> None:
        """Tally the responses received so far, given that `missing` responses are still outstanding.

        `progress_at` is the last time at which a member was known to be running a query or sending a long reply.
        """
        groups: list[list[AdminResponse]] = []
        # Ignore temporary refusals. Heights are not compared, because most commands do not affect the answer.
        for response in (response for response in responses.values() if response.is_final):
            equal = (each for each in groups if (each[0].refusal, each[0].body) == (response.refusal, response.body))
            if (group := next(equal, None)) is None:
                groups.append([response])
            else:
                group.append(response)
        largest = max(groups, key=len, default=[])
        self.count, self.differ, self.gives_up_at = sum(map(len, groups)), len(groups) > 1, None
        overloaded = sum(
            each.refusal is not None and each.refusal.code is RefusalCode.OVERLOADED for each in responses.values()
        )
        self.is_overloaded = overloaded >= self._weak and not self.differ
        if len(largest) >= self._needed:
            # The f highest heights may be lies.
            height = sorted(response.height for response in largest)[-self._weak]
            self.accepted = msgspec.structs.replace(largest[0], height=height)
        elif len(largest) + missing < self._needed:
            self.gives_up_at = now
        elif len(responses) >= self._weak:
            at = self._correct_at = now if self._correct_at is None else self._correct_at
            latest = at + 2 * (at - self._sent_at) + (DIFFERING_MS if self.differ else AGREEING_MS)
            # Late answers do not imply a slow query: busy members mostly wait to execute their voted positions.
            self.gives_up_at = min(latest, max(at, progress_at) + AGREEING_MS)
