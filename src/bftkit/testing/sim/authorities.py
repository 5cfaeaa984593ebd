"""The authorities of a simulated cluster, and the grants of its clients."""

from collections.abc import Callable

import msgspec

from bftkit.client.opening import SessionHolder
from bftkit.core.authority import Authorities, Authority, Grant
from bftkit.core.batch import MAX_TIME_MS
from bftkit.testing.sim.signing import Signatures, SimulatedKey
from bftkit.testing.sim.wall_clock import BEGINNING_MS

CLUSTER = "simulated"
"""Name of every simulated cluster."""

HONEST = ("north", "south")
"""The authorities of the members and the honest clients."""

HOSTILE = "west"
"""The authority whose key every Byzantine member has."""


def authority_key(signatures: Signatures, authority: str) -> SimulatedKey:
    """Return the private key of an authority."""
    return SimulatedKey(signatures, signatures.public_key(f"authority {authority}"))


def make_authorities(signatures: Signatures, operator: bytes) -> Authorities:
    """Return all authorities, of which the first has the operator's key."""
    return tuple(
        Authority(name, (authority_key(signatures, name).public_key,), (operator,) if name == HONEST[0] else ())
        for name in (*HONEST, HOSTILE)
    )


def make_holder(
    signatures: Signatures, authority: str, name: str, wall_ms: Callable[[], int] = lambda: BEGINNING_MS
) -> SessionHolder:
    """Return a holder whose grant never expires."""
    issuer = authority_key(signatures, authority)
    key = SimulatedKey(signatures, signatures.public_key(f"{authority}/{name}"))
    unsigned = Grant(authority, issuer.public_key, "client", name, key.public_key, MAX_TIME_MS + 1)
    grant = msgspec.structs.replace(unsigned, signature=issuer.sign(unsigned.statement(CLUSTER)))
    return SessionHolder(lambda: (grant, key), wall_ms)
