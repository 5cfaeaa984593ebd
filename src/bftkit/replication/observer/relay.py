"""Relay client requests: validate them, forward them towards a member, and reply once the observer executes them.

Refusals are not relayed back, because another observer could forge them. If a request is lost or refused along the way,
the client retries it, and the retry takes a different route.
"""

from collections.abc import Sequence
from hashlib import sha256
from itertools import groupby
from operator import attrgetter

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import AnyRequest, ReadRequest, Reason, RevokeGrant, decode_request
from bftkit.core.fair_share import Usage
from bftkit.core.ids import DECODE_ERRORS, digest_of
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import BatchAnswers, Connection
from bftkit.replication.member.gossip.messages import MAX_HOPS, PassOn
from bftkit.replication.member.gossip.relay_queue import RelayPath, RelayQueue
from bftkit.replication.member.gossip.server import HEARTBEAT_MS, ITEM_BYTES, RECEIVED_BYTES, SUPPLY_BYTES
from bftkit.replication.member.requests import (
    MAX_PASSED_BYTES,
    PASSED_RETRY_MS,
    PASSED_TURN_BYTES,
    TURN_REPLY_BYTES,
    ClientRequests,
    ConnectedClient,
)
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.observer.sources import VISIT_MS, Neighbour, Sources, put_bounded
from bftkit.replication.replica.inputs import Submission

SHARE_BYTES = RECEIVED_BYTES // 5
"""Maximum number of bytes that an observer forwards for its own clients per heartbeat interval.

Downstream observers share a second quota of the same size.
"""

BURST_MS = 100
"""Time for which downstream observers can save up their quota."""

USED_PER_LEFT = 4
"""Maximum ratio of one client's usage to the remaining relay quota, so that it cannot starve other clients."""

SUSPICION_MS = 30_000
"""How long a client's requests avoid a neighbour after the client retries a request that was forwarded there."""

MAX_ROUTES = 16_384
"""Maximum number of recent requests whose route is recorded, and of suspicions."""


class RelayedRequests(ClientRequests):
    """Serves an observer's clients, and forwards requests from downstream observers."""

    _context: MemberContext

    def __init__(
        self,
        context: MemberContext,
        executor: Executor,
        verifier: Verifier,
        chain: ObservedChain,
        sources: Sources,
    ) -> None:
        super().__init__(context, executor, verifier)
        self._chain = chain
        self._sources = sources
        self._routes: dict[bytes, bytes] = {}
        """The identity of the neighbour to which each recent request was forwarded, by digest of path and request."""
        self._suspected: dict[tuple[bytes, bytes], int] = {}
        """The end of each suspicion, by path digest and neighbour, so that no sender can reroute another's requests."""
        self._period_ends_at = self._quota = 0
        self._own_bytes = Usage()
        """Bytes forwarded for clients in the current period."""
        self._passed = RelayQueue(MAX_PASSED_BYTES, PASSED_TURN_BYTES)
        self._passes_at: float = context.now
        """The time from which the rate limit allows the next request of a downstream observer."""

    def take(self) -> None:
        """Validate a bounded number of client requests, and queue the valid requests for forwarding."""
        self._take_turns(self._chain.settings.limits)

    def _lacks_state(self) -> bool:
        return self._chain.commits.lacks_state

    def _begin_period(self) -> None:
        if self._context.now >= self._period_ends_at:
            self._own_bytes = Usage()
            self._period_ends_at = self._context.now + HEARTBEAT_MS
            # Several authorities can together use twice the quota, which must stay within the source's rate limit.
            self._quota = SHARE_BYTES // (2 if len(self._chain.newest.config.authorities) > 1 else 1)

    def _overload_ms(self, client: ConnectedClient, key: bytes, size: int) -> int:
        self._begin_period()
        left = self._own_bytes.left(client.holder, self._quota) - size
        if self._own_bytes.by_holder[client.holder] + size > USED_PER_LEFT * left:
            return self._period_ends_at - self._context.now
        self._own_bytes.add(client.holder, size + 2 * ITEM_BYTES)
        return 0

    def _problem(self, client: ConnectedClient, request: AnyRequest) -> Reason | None:
        if isinstance(request, ReadRequest):
            return Reason.invalid("an observer cannot serve ordered reads; send this query to a member")
        if isinstance(request, RevokeGrant):
            return Reason.invalid("an observer does not forward revocations; send this request to a member")
        if problem := self._chain.why_unavailable() or (
            "" if self._sources.neighbours else "the observer cannot reach any member or other observer"
        ):
            return Reason.unavailable(problem)
        return super()._problem(client, request)

    def on_passed(self, connection: Connection, message: PassOn) -> None:
        """Queue another observer's requests for forwarding, unless they exceed the hop limit."""
        if len(message.via) < MAX_HOPS:
            self._passed.extend((connection.holder, *message.via), list(filter(_is_request, message.requests)))
            self._context.call_later(0, self._forward_passed)

    def _forward_passed(self) -> None:
        now, due = self._context.now, dict[RelayPath, list[bytes]]()
        self._passes_at = max(self._passes_at, now - BURST_MS)
        while self._passed and self._passes_at <= now:
            path, request = self._passed.popleft()
            self._passes_at += (len(request) + sum(map(len, path)) + 2 * ITEM_BYTES) * HEARTBEAT_MS / SHARE_BYTES
            due.setdefault(path, []).append(request)
        for path, requests in due.items():
            self.pass_on(requests, path)
        if self._passed:
            self._context.call_later(PASSED_RETRY_MS, self._forward_passed)

    def submit(self, submissions: Sequence[Submission]) -> None:
        """Forward the valid requests of this observer's own clients."""
        for client, own in groupby(submissions, key=attrgetter("client")):
            self.pass_on([submission.data for submission in own], (client,))

    def pass_on(self, requests: Sequence[bytes], path: RelayPath) -> None:
        """Forward requests to the neighbour closest to the members, avoiding any that lost requests from `path`."""
        sources, now, sender = self._sources, self._context.now, digest_of("path", path)
        digests = [sha256(sender + request).digest() for request in requests]
        tried = dict.fromkeys(filter(None, map(self._routes.get, digests)))
        for who in tried:
            put_bounded(self._suspected, (sender, who), now + SUSPICION_MS, MAX_ROUTES)
            sources.hurry()

        def suspected_until(each: Neighbour) -> int:
            return max(now, self._suspected.get((sender, sources.identity(each.connection)), now))

        def rank(each: Neighbour) -> tuple[int, bool, int]:
            # A retry prefers a member, because faulty sources can return under new names.
            return suspected_until(each), not (tried or each.has_slot), sources.distance(each)

        route = min(sources.neighbours.values(), key=rank, default=None)
        if route is None:
            return
        if all(suspected_until(each) > now for each in sources.placed):
            sources.keep_guests(SUSPICION_MS)
        route.needed_until, who = now + VISIT_MS, sources.identity(route.connection)
        for digest in digests:
            put_bounded(self._routes, digest, who, MAX_ROUTES)
        count = max(1, SUPPLY_BYTES // (ITEM_BYTES + max(map(len, requests), default=0)))
        for first in range(0, len(requests), count):
            sources.send(route, PassOn(tuple(requests[first : first + count]), path))

    def answer(self, batches: Sequence[BatchAnswers]) -> None:
        """Send the replies from executed batches to the waiting clients, unless the state has been discarded."""
        for batch in batches if self._listeners and not self._chain.why_unavailable() else ():
            for answer in batch.answers:
                by_tag = self._listeners.get(answer.public_key, {})
                for client in (*by_tag.get(answer.tag, ()), *by_tag.get(None, ())):
                    if client.reply_bytes < TURN_REPLY_BYTES:
                        frame = self._frame(answer.reply)
                        client.reply_bytes += len(frame)
                        self.replies.setdefault(client, []).append(frame)


def _is_request(data: bytes) -> bool:
    """Return whether `data` is a well-formed request within the size limit.

    A malformed request would make a member drop all requests queued after it.
    """
    try:
        decode_request(data)
    except DECODE_ERRORS:
        return False
    return len(data) <= SUPPLY_BYTES + 2 * ITEM_BYTES
