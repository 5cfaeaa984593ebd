"""A simulated CPU that charges virtual time for each event, using the same cost model as real nodes."""

from typing import Any

from bftkit.core.statement import VerifySignature
from bftkit.replication.replica.message_cost import DATA_BYTES_PER_US, MESSAGE_US, SIGNATURE_US, data_length, listed_us
from bftkit.testing.sim.network import EpochMessage

TURN_US = 500
"""Maximum CPU time that an event can use without delaying other events.

A real node does this much work in one iteration of its event loop. Modelling shorter delays would slow runs down
without producing more interesting schedules.
"""


class SimulatedProcessor:
    """Verifies signatures for one incarnation of a member, and tracks the CPU time of each event."""

    def __init__(self, verify: VerifySignature) -> None:
        self._verify = verify
        self._known: set[bytes] = set()
        """Signatures that this member has already verified, which model a real node's signature cache."""
        self._charged = 0
        """Number of signature cache misses already charged to earlier events."""
        self._transfer_us = 0
        """CPU time for the messages of the current event, excluding signature verification."""
        self.worked_us: int = 0
        """Total CPU time spent on events so far, and therefore unavailable to the apply loop."""
        self._free_at_us = 0
        self.misses: int = 0
        self.average_us: float = SIGNATURE_US
        self.busy_until_us: int = 0
        """Virtual time until which the CPU is busy, or 0 if the next event need not wait."""

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether a signature is valid."""
        valid = self._verify(public_key, statement, signature)
        if not valid:
            self.misses += 1  # a real node does not cache it either
        elif signature not in self._known:
            self._known.add(signature)
            self.misses += 1
        return valid

    def add(self, public_key: bytes, statement: bytes, signature: bytes) -> None:
        """Cache a signature that this member created or that a worker verified."""
        self._known.add(signature)

    def transfer(self, message: Any, copies: int = 1) -> None:
        """Charge the current event for sending or receiving a message."""
        if type(message) is EpochMessage:
            message = message.message
        data = len(message) if isinstance(message, bytes) else data_length(message)
        self._transfer_us += MESSAGE_US + copies * data // DATA_BYTES_PER_US + listed_us(message)

    def end_event(self, now_us: int) -> None:
        """Charge the CPU time of the finished event, and update `busy_until_us`."""
        work_us = self._transfer_us + (self.misses - self._charged) * SIGNATURE_US
        self.worked_us += work_us
        self._free_at_us = free_at_us = max(now_us, self._free_at_us) + work_us
        self._transfer_us, self._charged = 0, self.misses
        self.busy_until_us = free_at_us if free_at_us - now_us > TURN_US else 0
