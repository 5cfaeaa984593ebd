"""Place bare engines in the simulator: its virtual time, random choices, network and journal.

A chain's nodes and a group's instances use the same `Environment`, `Network` and `SimulatedDisk`. A group differs in
how faults are chosen: a script sets them, where a chain's run draws a profile from its seed.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.core.log import BlockRef
from bftkit.testing.engines.instance import GroupSettings, Instance
from bftkit.testing.engines.message_kinds import describe_message
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.environment import Environment
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.network import Network
from bftkit.testing.violation import Violation

Deliverable = Callable[[int, int, Any], bool]
"""A predicate that decides whether to deliver a payload, given the sender, the receiver and the payload.

The payload is an engine message, a `Work` or `ValidateBlock` for blocks, a `Commit` for decided positions, or a
`Checkpoint` for stable checkpoints.
"""

Handler = Callable[[Instance, Any], None]

# Every message takes exactly 1 ms, so that traces are easy to read. Torn writes test the validator's write-ahead log,
# and an engine never sees one.
_PROFILE = Profile(
    name="group",
    link_us=(1_000, 0),
    connect_us=(0, 0),
    in_order=False,
    crash_modes=(CrashMode.NOTHING, CrashMode.PREFIX, CrashMode.KILL),
)


class GroupSimulation:
    """The time, the network and the records of one group's run. `EngineGroup` adds the hosts.

    Args:
        size: Number of instances.
        seed: Determines all random choices.
        settings: The group's settings.
        deliver: Called with the sender, the receiver and each payload that arrives at a running instance.
    """

    def __init__(
        self, size: int, seed: int, settings: GroupSettings, deliver: Callable[[Instance, Instance, Any], None]
    ) -> None:
        self.settings: GroupSettings = settings
        self.instances: list[Instance] = []
        self.names: dict[BlockRef | bytes, str] = {}
        self.traced: bool = settings.traced
        self.trace: list[str] = []
        self.journal: Journal | None = None
        if self.traced:
            self.journal = Journal(lambda message: describe_message(message, self.names))
        self.environment: Environment = Environment(Choices(seed), _PROFILE, self.journal)
        self._events = self.environment.events
        self._events.now_us = 1_000 * settings.begin_ms
        self.deliverable: Deliverable | None = None
        instances = self.instances
        self.network: Network = Network(
            self.environment,
            size,
            lambda sender, receiver, what: deliver(instances[sender], instances[receiver], what),
            lets_pass=lambda sender, receiver, what: instances[receiver].alive,
        )
        # Unlike a chain's, these sessions outlast a crash. That is harder on an engine: its last votes arrive although
        # it is down, and it receives messages that were meant for its previous life.
        for number in range(size):
            self.network.start(number)

    # --- Time ---

    @property
    def now(self) -> int:
        """The virtual time in milliseconds."""
        return self._events.now_us // 1_000

    def after(self, delay_ms: int, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call, which no crash cancels.

        Args:
            delay_ms: Delay in virtual milliseconds.
            function: The function to call.
            *arguments: Its arguments.
        """
        self._events.after(1_000 * delay_ms, function, *arguments)

    def _after(self, delay_us: int, handler: Handler, instance: Instance, argument: Any = None) -> None:
        """Schedule an event that is cancelled if its instance crashes."""
        self._events.after(delay_us, call_in_life, handler, instance, instance.life, argument)

    def run(self, duration: int) -> None:
        """Advance the clock, processing events as they become due.

        Args:
            duration: Virtual milliseconds to advance by.
        """
        self._events.run(self._events.now_us + 1_000 * duration)

    def run_until(self, condition: Callable[[], bool], limit: int) -> int:
        """Process events until a condition holds.

        Args:
            condition: Evaluated before each event.
            limit: Timeout in virtual milliseconds.

        Returns:
            The elapsed virtual milliseconds.

        Raises:
            Violation: The timeout expires.
        """
        begun = self.now
        if not condition() and not self._events.run(self._events.now_us + 1_000 * limit, condition):
            raise Violation("\n".join([f"timed out after {limit} ms:", *self.states(), *self.trace[-30:]]))
        return self.now - begun

    # --- The network ---

    @property
    def loss(self) -> float:
        """The fraction of transmissions between instances that are lost."""
        return self.environment.profile.loss

    @loss.setter
    def loss(self, fraction: float) -> None:
        self._set_faults(loss=fraction)

    @property
    def repeat(self) -> float:
        """The fraction of messages between instances that arrive twice."""
        return self.environment.profile.duplication

    @repeat.setter
    def repeat(self, fraction: float) -> None:
        self._set_faults(duplication=fraction)

    @property
    def replay(self) -> float:
        """The fraction of messages that bring back an old message, which may have been lost the first time."""
        return self.environment.profile.replay

    @replay.setter
    def replay(self, fraction: float) -> None:
        self._set_faults(replay=fraction)

    @property
    def delay_ms(self) -> tuple[int, int]:
        """Minimum and maximum network delay."""
        least, spread = self.environment.profile.link_us
        return least // 1_000, (least + spread) // 1_000

    @delay_ms.setter
    def delay_ms(self, delay: tuple[int, int]) -> None:
        self._set_faults(link_us=(1_000 * delay[0], 1_000 * (delay[1] - delay[0])))
        self.network.reset_delays()

    def _set_faults(self, **faults: Any) -> None:
        self.environment.profile = msgspec.structs.replace(self.environment.profile, **faults)

    def _post_to(self, sender: Instance, receiver: Instance, what: Any) -> None:
        """Hand a payload to the network, unless a filter drops it."""
        if self._passes(sender, receiver, what):
            self.network.send(sender.number, receiver.number, what)
        else:
            self.network.lose(sender.number, receiver.number, what)

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        """Return whether `deliverable` allows a transmission, and its link is not cut."""
        is_allowed = self.deliverable is None or self.deliverable(sender.number, receiver.number, what)
        return is_allowed and not self.network.is_cut(sender.number, receiver.number)

    def _delay_us(self, instance: Instance) -> int:
        """Draw the delay of something that an instance gets without a message from a peer."""
        return self.network.delay_us(instance.number, instance.number)

    # --- Tracing ---

    def add_trace(self, text: str) -> None:
        """Append a timestamped line to the trace.

        Args:
            text: The line to append.
        """
        self.trace.append(f"{self.now:5} {text}")

    def states(self) -> list[str]:
        """Describe the status of all instances.

        Returns:
            One line per instance.
        """
        return [one.describe() for one in self.instances]


def call_in_life(handler: Handler, instance: Instance, life: int, argument: Any) -> None:
    """Call an instance's handler, unless the instance has crashed since the event was scheduled."""
    if life == instance.life:
        handler(instance, argument)
