"""Stand between a simulated member and its replica: check what passes, and let a faulty member change it."""

from collections import deque
from typing import Any

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.statement import SignedMessage, Statement
from bftkit.host.storage.wal.log import Log
from bftkit.replication.replica.outputs import EnterEpoch
from bftkit.testing.checks.durability import DurabilityAudit
from bftkit.testing.sim.member_context import SimulatedMemberContext


class ReplicaAudit:
    """Checks the outputs of a replica and lets a faulty member rewrite them. Implements `StepObserver`."""

    def __init__(self, node: SimulatedMemberContext, log: Log, epoch: int) -> None:
        self._node = node
        self._log = log
        self._epoch = epoch
        self._durability = DurabilityAudit(node.index, log.durable_index)
        self.signed: deque[tuple[Statement, int]] = deque()
        """Signed statements not yet reported to the checkers, with their epochs."""

    def stepped(self, event: Any, produced: list[Any]) -> list[Any]:
        """Record and return the outputs of a step, rewritten if the member is faulty."""
        node = self._node
        if type(event) is TimerFired:
            node.context.trace("t", node.instance, 0, event.timer)
        if produced:
            produced = produced if node.rewrite is None else node.rewrite(produced)
            self._durability.offered(produced, self._log.durable_index)
        return produced

    def performing(self, released: list[Any]) -> None:
        """Check outputs that the durability gate has released."""
        node, durability = self._node, self._durability
        for output in released:
            if durability.owed:
                durability.performing(output, self._log.durable_index)
            if type(output) is EnterEpoch:
                self._epoch = output.settings.epoch
            elif type(output) is Send or type(output) is Broadcast:
                message = output.message
                # A correct member must never equivocate, unless it has lost its log.
                is_new = isinstance(message, SignedMessage) and not getattr(message, "signature", None)
                if is_new and node.honest and not node.log_unreliable:
                    self.signed.append((message.statement(), self._epoch))

    def check_signed(self, epoch: int) -> None:
        """Report the statements signed in epochs up to `epoch` to the checkers.

        Later statements wait, because the checkers must see a member enter an epoch before it signs in that epoch.
        """
        while self.signed and self.signed[0][1] <= epoch:
            self._node.context.checkers.signs(self._node.index, *self.signed.popleft())
