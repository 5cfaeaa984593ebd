"""The two orders in which senders are selected: by priority, and in the rotation (`selector.py`).

A sender that `propose` has not taken may be *held* back for a while, which puts it behind all priorities. If it is
also *set aside*, it leaves the rotation for that time. One whose transaction has made a block fail is selected only
from the rotation. The heaps keep outdated items, which are skipped, and are rebuilt when those are the majority.
"""

from collections import OrderedDict
from collections.abc import Container, Iterator, Sized
from heapq import heappop, heappush
from typing import NamedTuple

from bftkit.chain.protocol.mempool.entry import FRAMING_BYTES, Entry, SenderQueue, Ticket

MAX_SKIPPED = 64
"""Number of further transactions that are tried after one has not fitted into a selection."""


class _Hold(NamedTuple):
    until: int
    arrival: int
    """That of the sender's first entry, which decides between holds that end together."""
    queue: SenderQueue


class Ranking:
    """The places of the senders.

    Args:
        queues: The pool's queues, whose number bounds that of the outdated holds.
    """

    def __init__(self, queues: Sized) -> None:
        self._queues = queues
        self._tickets: list[Ticket] = []
        """A heap of the places of the senders' first entries."""
        self._ranked: dict[SenderQueue, None] = {}
        """The senders with a ticket."""
        self.rotation: OrderedDict[SenderQueue, None] = OrderedDict()
        """The ready senders that are not set aside, by how long they have waited for the first place in a selection."""
        self._holds: list[_Hold] = []
        """A heap of the times at which holds end."""
        self.openings: int = 0
        """How often a sender has become available for selections."""

    def place(self, queue: SenderQueue) -> None:
        """Bring a sender's ticket and its place in the rotation up to date."""
        first = queue.ready(0)
        is_held = queue.held_until is not None
        if first is None or queue.is_set_aside:
            self.rotation.pop(queue, None)
        elif queue not in self.rotation:
            self.rotation[queue] = None
            self.openings += 1
        if first is None or queue.is_excluded or queue.problem:
            queue.ticket = None
            self._ranked.pop(queue, None)
            return
        old = queue.ticket
        ticket = Ticket(is_held, -first.priority, first.arrival, queue, 0)
        if ticket == old:
            return
        if not is_held and (old is None or old.is_held):
            self.openings += 1
        queue.ticket = ticket
        self._ranked[queue] = None
        heappush(self._tickets, ticket)
        if len(self._tickets) > 4 * len(self._ranked):
            self._tickets = sorted([each.ticket for each in self._ranked if each.ticket])

    def best(self, room: int, count: int, pending: Container[bytes] = (), spare: int = 0) -> list[Entry]:
        """Look at `count` ready transactions, by priority, arrival and each sender's order, and return those that fit.

        Those whose hashes are `pending` are left out, but their successors are not. The first one may exceed the room
        by `spare` bytes.
        """
        tickets = self._tickets
        drawn: list[Ticket] = []
        successors: list[Ticket] = []
        entries: list[Entry] = []
        while count and (tickets or successors):
            if successors and (not tickets or successors[0] < tickets[0]):
                ticket = heappop(successors)
            else:
                ticket = heappop(tickets)
                if ticket is not ticket.queue.ticket:
                    continue  # it is outdated
                drawn.append(ticket)
            queue = ticket.queue
            entry = queue.entries[queue.order[ticket.place]]
            if entry.hash not in pending:
                count -= 1
                length = len(entry.data) + FRAMING_BYTES
                if length > (room if entries else room + spare):
                    count = min(count, MAX_SKIPPED)
                    continue
                room -= length
                entries.append(entry)
            if successor := queue.ready(ticket.place + 1):
                place = ticket.place + 1
                heappush(successors, Ticket(ticket.is_held, -successor.priority, successor.arrival, queue, place))
        for ticket in drawn:
            heappush(tickets, ticket)
        return entries

    def waiting(self, pending: Container[bytes]) -> Iterator[Entry]:
        """Yield the ready transactions of the senders in the rotation, except those whose hashes are `pending`."""
        return (entry for queue in self.rotation for entry in queue if entry.hash not in pending)

    # --- Holds -------------------------------------------------------------------------------------------------------

    def on_new_first(self, queue: SenderQueue) -> None:
        """End a hold after an omission, because `propose` may take the transaction that now comes first."""
        if not queue.problem:
            queue.end_hold()
        self.place(queue)

    def on_first_removed(self, queue: SenderQueue) -> None:
        """Forget what `propose` has done with the transaction that has left. Its sender goes to the back."""
        queue.end_hold()
        queue.hold_ms = 0
        queue.problem = ""
        self.rotation.pop(queue, None)
        self.place(queue)

    def hold(self, queue: SenderQueue, until: int) -> None:
        """Put a sender behind all priorities for a while, or until its first transaction has left."""
        queue.held_until = until
        self.place(queue)
        heappush(self._holds, _Hold(until, queue.entries[queue.order[0]].arrival, queue))
        if len(self._holds) > 4 * len(self._queues):
            self._holds = sorted({each for each in self._holds if each.until == each.queue.held_until})

    def set_aside(self, queue: SenderQueue, now: int, hold_ms: int, problem: str) -> None:
        """Hold a sender back, and take it out of the rotation for that time."""
        queue.is_set_aside = True
        queue.hold_ms = hold_ms
        queue.problem = problem
        self.hold(queue, now + hold_ms)

    def exclude(self, queue: SenderQueue) -> None:
        """Keep a sender that is set aside even from the room that others leave, until its hold ends."""
        queue.is_excluded = True
        self.place(queue)

    def end_holds(self, now: int) -> None:
        """End the holds whose time is up."""
        while self._holds and self._holds[0].until <= now:
            until, _, queue = heappop(self._holds)
            if queue.held_until == until:
                queue.end_hold()
                self.place(queue)

    def release(self, queue: SenderQueue) -> None:
        """Give a sender its priority back, even after a failure."""
        queue.end_hold()
        queue.problem = ""
        self.place(queue)

    def forgive(self, queue: SenderQueue) -> None:
        """End a sender's hold after an omission."""
        if queue.held_until is not None and not queue.problem:
            self.release(queue)

    def forgive_all(self) -> None:
        """End all holds after omissions."""
        for hold in sorted(self._holds):
            self.forgive(hold.queue)
