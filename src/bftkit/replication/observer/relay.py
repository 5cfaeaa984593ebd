"""Relay client requests: validate them, forward them towards a member, and reply once the observer executes them.

Refusals are not relayed back, because another observer could forge them. If a request is lost or refused along the way,
the client retries it, and the retry takes a different route.
"""

from collections.abc import Sequence
from hashlib import sha256

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import AnyRequest, ReadRequest, Reason, RevokeGrant, decode_request
from bftkit.core.fair_share import Usage
from bftkit.core.ids import DECODE_ERRORS
from bftkit.replication.member.checks import Checks
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import BatchAnswers, Connection
from bftkit.replication.member.gossip.messages import MAX_HOPS, PassOn
from bftkit.replication.member.gossip.server import HEARTBEAT_MS, ITEM_BYTES, RECEIVED_BYTES, SUPPLY_BYTES
from bftkit.replication.member.requests import TURN_REPLY_BYTES, ClientRequests, ConnectedClient
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.observer.sources import VISIT_MS, Neighbour, Sources, put_bounded

SHARE_BYTES = RECEIVED_BYTES // 5
"""Maximum number of bytes that an observer forwards for its own clients per heartbeat interval.

Downstream observers share a second quota of the same size.
"""

USED_PER_LEFT = 4
"""Maximum ratio of one observer's usage to the remaining relay quota, so that it cannot starve other observers."""

SUSPICION_MS = 30_000
"""How long a neighbour is avoided after a client retries a request that was forwarded to that neighbour."""

MAX_ROUTES = 16_384
"""Maximum number of recent requests whose route is recorded."""


class RelayedRequests(ClientRequests):
    """Serves an observer's clients, and forwards requests from downstream observers."""

    def __init__(
        self,
        context: MemberContext,
        executor: Executor,
        verifier: Verifier,
        checks: Checks,
        chain: ObservedChain,
        sources: Sources,
    ) -> None:
        super().__init__(context, executor, verifier, checks)
        self._chain = chain
        self._sources = sources
        self._routes: dict[bytes, bytes] = {}
        """The identity of the neighbour to which each recent request was forwarded, by request digest."""
        self._period_ends_at = self._quota = 0
        self._own_bytes, self._passed_bytes = Usage(), Usage()
        """Bytes forwarded in the current period for clients and for downstream observers."""

    def take(self) -> None:
        """Validate a bounded number of client requests, and queue the valid requests for forwarding."""
        self._take_turns(self._chain.settings.limits)

    def _lacks_state(self) -> bool:
        return self._chain.commits.lacks_state

    def _begin_period(self) -> None:
        if self._context.now >= self._period_ends_at:
            self._own_bytes, self._passed_bytes = Usage(), Usage()
            self._period_ends_at = self._context.now + HEARTBEAT_MS
            # Several authorities can together use twice the quota, which must stay within the source's rate limit.
            self._quota = SHARE_BYTES // (2 if len(self._chain.newest.config.authorities) > 1 else 1)

    def _overload_ms(self, client: ConnectedClient, key: bytes, size: int) -> int:
        self._begin_period()
        if size > self._own_bytes.left(client.holder, self._quota):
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
        """Forward another observer's requests, unless they exceed the hop limit or that observer's quota."""
        self._begin_period()
        size = sum(map(len, message.requests)) + 2 * ITEM_BYTES * len(message.requests)
        used = self._passed_bytes.by_holder[connection.holder] + size
        left = self._passed_bytes.left(connection.holder, self._quota) - size
        if message.hops < MAX_HOPS and used <= USED_PER_LEFT * left:
            self._passed_bytes.add(connection.holder, size)
            self.pass_on(list(filter(_is_request, message.requests)), message.hops + 1)

    def pass_on(self, requests: Sequence[bytes], hops: int = 0) -> None:
        """Forward requests to the neighbour closest to the members, avoiding neighbours that recently lost requests."""
        sources, now = self._sources, self._context.now
        digests = [sha256(request).digest() for request in requests]
        tried = set(map(self._routes.get, digests))
        for neighbour in sources.neighbours.values():
            if sources.identity(neighbour.connection) in tried:
                neighbour.suspected_until = now + SUSPICION_MS
                sources.hurry()

        def rank(each: Neighbour) -> tuple[int, bool, int]:
            return max(now, each.suspected_until), not each.has_slot, sources.distance(each)

        route = min(sources.neighbours.values(), key=rank, default=None)
        if route is None:
            return
        if all(each.suspected_until > now for each in sources.placed):
            sources.keep_guests(SUSPICION_MS)
        route.needed_until, who = now + VISIT_MS, sources.identity(route.connection)
        for digest in digests:
            put_bounded(self._routes, digest, who, MAX_ROUTES)
        count = max(1, SUPPLY_BYTES // (ITEM_BYTES + max(map(len, requests), default=0)))
        for first in range(0, len(requests), count):
            sources.send(route, PassOn(tuple(requests[first : first + count]), hops))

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
