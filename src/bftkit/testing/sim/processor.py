"""The processor of a simulated member: the work of each event takes virtual time, at the prices of real nodes."""

from typing import Any

from bftkit.core.statement import VerifySignature
from bftkit.replication.replica.message_cost import DATA_BYTES_PER_US, MESSAGE_US, SIGNATURE_US, data_length, listed_us
from bftkit.testing.sim.network import EpochMessage

TURN_US = 500
"""Work up to this delays no other event: a node handles that much in one turn of its loop. Shorter delays would make
runs slower, and their schedules no more interesting."""


class SimulatedProcessor:
    """Verifies signatures for one incarnation of a member, and adds up the work of each event."""

    def __init__(self, verify: VerifySignature) -> None:
        self._verify = verify
        self._known: set[bytes] = set()
        """Valid signatures that this member has verified. A real node finds them in its cache."""
        self._charged = 0
        """The `misses` of earlier events."""
        self._transfer_us = 0
        """What the messages of the current event cost, without their signatures."""
        self.worked_us: int = 0
        """The work of all events so far. Execution has to wait for it."""
        self._free_at_us = 0
        self.misses: int = 0
        self.average_us: float = SIGNATURE_US
        self.busy_until_us: int = 0
        """Until when the next events have to wait, in virtual time; 0 if they need not."""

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
        """Note a signature that this member has made, or that a worker has verified."""
        self._known.add(signature)

    def transfer(self, message: Any, copies: int = 1) -> None:
        """Add a message that is received or sent to the work of the current event."""
        if type(message) is EpochMessage:
            message = message.message
        data = len(message) if isinstance(message, bytes) else data_length(message)
        self._transfer_us += MESSAGE_US + copies * data // DATA_BYTES_PER_US + listed_us(message)

    def end_event(self, now_us: int) -> None:
        """Add up the work of an event that has been handled."""
        work_us = self._transfer_us + (self.misses - self._charged) * SIGNATURE_US
        self.worked_us += work_us
        self._free_at_us = free_at_us = max(now_us, self._free_at_us) + work_us
        self._transfer_us, self._charged = 0, self.misses
        self.busy_until_us = free_at_us if free_at_us - now_us > TURN_US else 0
