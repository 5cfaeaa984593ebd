"""When the answers of several members to a read count, and when the client stops waiting and orders the read.

Sans-I/O. A linearizable read of a Byzantine fault-tolerant group needs equal answers from a quorum: one of them is from
a correct member that has voted for every finished command, and has waited until it had executed them (decision 0017).
"""

from collections.abc import Mapping

import msgspec

from bftkit.app.execution.requests import RefusalCode
from bftkit.client.admin_messages import AdminResponse

AGREEING_MS = 1_000
"""How long the other members are waited for while all responses so far are equal."""

DIFFERING_MS = 10
"""The same once they differ, as they do if commands keep changing the answer."""


class EqualAnswers:
    """Judges the responses to one read that was sent to all members at `now`; times are in milliseconds."""

    def __init__(self, needed: int, weak: int, now: int) -> None:
        """`needed` members must answer alike; of `weak` members one is correct."""
        self._needed, self._weak, self._sent_at = needed, weak, now
        self._correct_at: int | None = None
        """When a correct member had responded, at the latest. That shows how slow the query is."""
        self.accepted: AdminResponse | None = None
        """The answer that counts, or the refusal."""
        self.count: int = 0
        """How many members have answered."""
        self.differ: bool = False
        """Whether members have given different answers."""
        self.is_overloaded: bool = False
        """Whether a correct member has too many reads, and no answers differ: ordering would only add work."""
        self.gives_up_at: int | None = None
        """When to stop waiting for more responses; None while a correct member is certain to send one."""

    def update(self, responses: Mapping[int, AdminResponse], missing: int, now: int) -> None:
        """Judge the responses so far, by member; `missing` other members are still expected to respond."""
        groups: list[list[AdminResponse]] = []
        # A member that cannot answer now has no opinion. Heights are not compared: most commands change no answer.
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
            self.gives_up_at = at + 2 * (at - self._sent_at) + (DIFFERING_MS if self.differ else AGREEING_MS)
