"""Links between simulated clients and members, which delay and may drop requests and replies."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import AnyReply
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.member.reads import Read
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.checks.watched_member import WatchedMember
from bftkit.testing.sim.network import RESOLUTION
from bftkit.testing.sim.run_context import RunContext


class LinkedClient(Protocol):
    """The interface that `ClientLinks` requires from a simulated client."""

    public_key: bytes
    holder: bytes
    tag: bytes

    @property
    def one_suffices(self) -> bool:
        """Whether a single member's reply is enough for the client to accept a result."""

    def channel(self, member: ReplicaIndex, up: bool) -> None:
        """Record that the connection to a member has opened or closed."""

    def on_availability(self) -> None:
        """Handle a change in `ClientLinks.unavailable`."""

    def enter_epoch(self, settings: ReplicaSettings) -> None:
        """Switch to the quorum rules of a newly announced epoch."""

    def receive(self, member: ReplicaIndex, reply: AnyReply) -> None:
        """Handle a member's reply to a request."""

    def receive_read(self, member: ReplicaIndex, answer: AdminResponse) -> None:
        """Handle a member's response to an unordered read."""


class Line:
    """A client connection, represented by the same object at every member."""

    def __init__(self, client: LinkedClient, *, is_for_copies: bool) -> None:
        self.client = client
        self.public_key: bytes = client.public_key
        self.holder: bytes = client.holder
        self.is_for_copies = is_for_copies
        """Whether this connection carries duplicate requests that bypass the session.

        If true, replies on this connection are dropped.
        """


class LinkedNode(WatchedMember, Protocol):
    """The interface that `ClientLinks` requires from a simulated member."""

    alive: bool

    def listen(self, line: Line) -> None:
        """Subscribe a connection to its client's replies."""

    def submit(self, line: Line, data: bytes) -> None:
        """Handle an encoded client request."""

    def read(self, read: Read) -> None:
        """Handle an unordered read."""


class ClientLinks:
    """Carries requests from clients to members, and replies back."""

    def __init__(self, context: RunContext, nodes: Sequence[LinkedNode], instances: list[tuple[int, ...]]) -> None:
        self._context = context
        self._nodes = nodes
        self._instances = instances
        self._epoch = 0
        self.clients: list[LinkedClient] = []
        self.lines: list[Line] = []
        """All client connections.

        Each client has a main connection and a second connection for duplicate requests.
        """
        self.unavailable: set[ReplicaIndex] = set()
        """Members that reported themselves unavailable, or went down and have not reported since."""

    def add(self, client: LinkedClient) -> None:
        """Connect a client to all members."""
        self.clients.append(client)
        self.lines += (Line(client, is_for_copies=False), Line(client, is_for_copies=True))
        self._listen()

    def _listen(self) -> None:
        for node in self._nodes:
            for line in self.lines if node.alive else ():
                node.listen(line)

    def is_up(self, member: ReplicaIndex) -> bool:
        """Return whether clients can connect to a member."""
        return any(self._nodes[instance].alive for instance in self._instances[member])

    def connection_changed(self, member: ReplicaIndex) -> None:
        """Notify all clients whether a member can be reached."""
        if not self.is_up(member):
            self.announce(member, is_available=False)
        for client in self.clients:
            client.channel(member, self.is_up(member))

    def announce(self, member: ReplicaIndex, *, is_available: bool) -> None:
        """Notify all clients of a member's availability, if the run has health checks."""
        if self._context.drawn.checks_health:
            (self.unavailable.discard if is_available else self.unavailable.add)(member)
            for client in self.clients:
                client.on_availability()

    def enter_epoch(self, settings: ReplicaSettings) -> None:
        """Notify all clients of a new epoch's quorum rules."""
        self._epoch = max(self._epoch, settings.epoch)
        for client in self.clients:
            client.enter_epoch(settings)
        self._listen()

    def poll_epoch(self) -> None:
        """Pass the newest epoch to the clients, simulating a poll.

        Polling is necessary because a member that restarts into a new epoch does not announce the epoch.
        """
        running = [node.member.context.settings for node in self._nodes if node.alive]
        if running and (newest := max(running, key=lambda each: each.epoch)).epoch > self._epoch:
            self.enter_epoch(newest)

    def request(self, member: ReplicaIndex, client: int, data: bytes, *, is_copy: bool = False) -> None:
        """Send a client's request to a member over the lossy network."""
        for instance in self._instances[member]:
            self._carry(member, self._nodes[instance].submit, self.lines[2 * client + is_copy], data)

    def answer(self, member: ReplicaIndex, client: LinkedClient, reply: AnyReply) -> None:
        """Send a member's reply to a client over the lossy network."""
        for watcher in self._context.watchers.replies:
            watcher(member, client.public_key, reply)
        self._carry(member, client.receive, member, reply)

    def read(self, member: ReplicaIndex, client: int, number: int, query: bytes, epoch: int | None) -> None:
        """Send a client's query to a member over the lossy network.

        If `epoch` is None, the query is a local read by the program that embeds the member.
        """
        self._context.checkers.voted_positions(node for node in self._nodes if node.alive)
        sender = self.clients[client]
        read = Read((sender, number, query), b"" if epoch is None else sender.holder, epoch)
        for instance in self._instances[member]:
            self._carry(member, self._nodes[instance].read, read)

    def oldest_state(self) -> Executor:
        """Return the executor with the lowest height among the running members."""
        return min((node.executor for node in self._nodes if node.alive), key=lambda each: each.height)

    def answer_read(self, member: ReplicaIndex, client: LinkedClient, answer: AdminResponse) -> None:
        """Send a member's query response to a client over the lossy network."""
        self._carry(member, client.receive_read, member, answer)

    def _carry(self, member: ReplicaIndex, function: Callable[..., None], *arguments: Any) -> None:
        stream, profile = self._context.choices.links, self._context.profile
        if stream.chance("loss", member, profile.loss):
            return
        least, spread = profile.link_us
        delay_us = least + spread * stream.below("delay", member, RESOLUTION) // RESOLUTION
        self._context.events.after(delay_us, function, *arguments)
