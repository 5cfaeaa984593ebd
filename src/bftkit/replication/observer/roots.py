"""Request signed roots from an observer's sources, and verify the certificates that they send (decision 0110)."""

from collections import deque

from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.gossip.messages import SignedRoot, WantRoot
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.observer.sources import Sources

MAX_UNEXECUTED_ROOTS = 16
"""Maximum number of root certificates that wait for the observer to execute their positions."""


class ObserverRoots:
    """Obtains signed roots for an observer's own proofs and for downstream observers."""

    def __init__(self, context: MemberContext, chain: ObservedChain, sources: Sources) -> None:
        self._context = context
        self._chain = chain
        self._sources = sources
        self._is_wanted = False
        self._unanswered = 0
        """Number of requests since the last certificate, which selects the next source."""
        self._unexecuted: deque[SignedRoot] = deque(maxlen=MAX_UNEXECUTED_ROOTS)

    def want(self) -> None:
        """Request newer signed roots in the next turn, if the rate limit allows it."""
        self._is_wanted = True

    def update(self) -> None:
        """Verify new certificates, compare them with the local roots, and send a request if one is due."""
        chain, sources, now = self._chain, self._sources, self._context.now
        for source in sources.placed:
            root, source.root = source.root, None
            if root is None or not self._is_news(root):
                continue
            if problem := chain.epochs.root_problem(root.certificate):
                sources.drop(source, problem, is_fault=True)
            else:
                chain.signed_root, self._unanswered = root, 0
                self._unexecuted.append(root)
        while self._unexecuted:
            root = self._unexecuted[0]
            if root.epoch == len(chain.transitions):
                if root.position > chain.commits.executed:
                    break
                chain.requested_roots.on_certificate(root.certificate, now)
            self._unexecuted.popleft()
        is_wanted, self._is_wanted = self._is_wanted, False
        if is_wanted and sources.placed and chain.requested_roots.begin_request(now, chain.stable.position):
            routes = sorted(sources.placed, key=sources.distance)
            sources.send(routes[self._unanswered % len(routes)], WantRoot())
            self._unanswered += 1

    def _is_news(self, root: SignedRoot) -> bool:
        known = self._chain.signed_root
        is_newer = known is None or (root.epoch, root.position) > (known.epoch, known.position)
        return is_newer and root.epoch == len(self._chain.transitions)
