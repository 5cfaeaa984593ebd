"""An attack on the sessions of honest clients, by a member that also has the key of one authority."""

from random import Random

from msgspec.structs import replace

from bftkit.app.execution.requests import (
    NONCE_BYTES,
    AnyRequest,
    OpenSession,
    decode_batch,
    request_weight,
    sign_opening,
    sign_revocation,
)
from bftkit.core.batch import BatchBody
from bftkit.core.ids import canonical
from bftkit.replication.replica.inputs import Submission, Submitted
from bftkit.testing.checks.safety import HOSTILE_NONCE
from bftkit.testing.sim.authorities import CLUSTER, HOSTILE, authority_key, make_holder
from bftkit.testing.sim.node import SimulatedNode

SESSION_FLOOD = "evicting sessions"
"""The name of the attack."""

BURST = 8
"""Number of requests that the attacker keeps in its mempool."""


class SessionFlood:
    """Orders requests that are correctly signed, so that only the rules of the state can stop them.

    The attacker opens sessions under ever new names, replays the requests of honest clients, issues grants in their
    names, and revokes their grants as if they were its own.
    """

    def __init__(self, node: SimulatedNode, random: Random) -> None:
        self._node, self._random = node, random
        self._issuer = authority_key(node.signatures, HOSTILE)
        self._overheard: list[OpenSession] = []
        self._count = 0
        node.context.watchers.messages.append(self._overhear)

    def _overhear(self, sender: int, receiver: int, message: object) -> None:
        if not isinstance(message, BatchBody) or message.ref.control or receiver != self._node.index:
            return
        if self._node.context.checkers.suspects.keys().isdisjoint((sender, message.ref.origin)):
            self._overheard += [each for each in decode_batch(message.blob) if isinstance(each, OpenSession)]

    def act(self) -> None:
        """Refill the member's mempool."""
        node = self._node
        requests = [self._request() for _ in range(BURST - node.replica.mempool.unbatched.count)]
        submissions = tuple(
            Submission(0, self._random.randbytes(16), canonical(each), 1, weight=request_weight(each))
            for each in requests
        )
        if submissions:
            node.turn(Submitted(node.clock.now_ms(), submissions))

    def _request(self) -> AnyRequest:
        self._count += 1
        executor, issuer = self._node.executor, self._issuer
        nonce = HOSTILE_NONCE + self._count.to_bytes(NONCE_BYTES - len(HOSTILE_NONCE))
        grant, key = make_holder(self._node.signatures, HOSTILE, f"h{self._count}").credentials()
        victim = self._random.choice(self._overheard) if self._overheard else None
        if victim is not None and victim.endorsement is not None:
            honest = victim.endorsement.grant
            match self._random.randrange(6):
                case 0:
                    return victim
                case 1:
                    claimed = replace(honest, issuer=issuer.public_key)
                    return sign_revocation(executor.domain, key, nonce, claimed, issuer)
                case 2:
                    grant = replace(grant, authority=honest.authority, name=honest.name)
                    grant = replace(grant, signature=issuer.sign(grant.statement(CLUSTER)))
        return sign_opening(executor.domain, key, nonce, (grant, key), executor.time_ms + self._count)
