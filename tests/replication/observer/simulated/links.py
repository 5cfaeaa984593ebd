"""The connections of simulated observers. Like TCP they keep the order, and lose nothing until they end."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from bftkit.replication.member.gossip.effects import CloseGossip, SendGossip
from bftkit.replication.member.gossip.messages import MAX_GOSSIP_BYTES
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.run_context import RunContext


class GossipHost(Protocol):
    """The machine of a member or an observer."""

    alive: bool
    incarnation: int

    def run_when_resumed(self, function: Callable[..., None], *arguments: Any) -> None:
        """Run an event of this machine."""

    def turn(self, *events: Any) -> None:
        """Perform a turn."""


@dataclass(eq=False)
class LinkEnd:
    """One end of a connection; `public_key` and `holder` are those of the other side."""

    context: RunContext
    host: GossipHost
    part: Any
    """The `Sources` or the `GossipServer` that has the connection."""
    public_key: bytes
    holder: bytes
    delay_us: int
    sent: Counter[str]
    """Bytes that its host has sent, by type of message."""
    other: "LinkEnd" = field(init=False)
    is_open: bool = True

    def __post_init__(self) -> None:
        self._incarnation = self.host.incarnation
        self._arrived: list[bytes] = []

    @property
    def is_stale(self) -> bool:
        """Return whether its host has crashed since the connection began."""
        return self.host.incarnation != self._incarnation

    def perform(self, effect: SendGossip | CloseGossip, read_body: Callable[[bytes], Any]) -> None:
        """Send a message to the other end, or close the connection."""
        if isinstance(effect, CloseGossip):
            self.context.counters[f"observer link: {effect.reason}"] += 1
            self.close()
        elif self.is_open:
            payload = effect.payload(read_body)
            if len(payload) > MAX_GOSSIP_BYTES:
                raise Violation(f"a message of {len(payload)} bytes fits into no frame")
            self.sent[type(effect.message).__name__] += len(payload)
            self.context.events.after(self.delay_us, self.other.arrive, payload)

    def close(self) -> None:
        """End the connection; the other side notices that after what was sent."""
        if self.is_open:
            self.is_open = False
            self.context.events.after(self.delay_us, self.other.arrive, None)

    def arrive(self, payload: bytes | None) -> None:
        """Receive a message, or with None the end of the connection."""
        if self.is_stale:
            self.close()
        elif self.is_open:
            self.is_open = payload is not None
            self._arrived += filter(None, [payload])
            self.host.run_when_resumed(self._read)

    def _read(self) -> None:
        arrived, self._arrived = self._arrived, []
        self.part.receive(self, arrived)
        if not self.is_open:
            self.part.disconnect(self)
        self.host.turn()
