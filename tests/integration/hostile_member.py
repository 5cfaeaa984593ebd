"""A member that works correctly until it is told to attack: the real node with its real key, and another transport.

``python -m tests.integration.hostile_member --parent PID FOLDER ATTACK BYTES`` runs the node of a folder. SIGUSR1
begins the attack, SIGUSR2 ends it. ATTACK is one of `hostile_floods.FLOODS`, sent at BYTES a second to each other
member (at the end it opens new connections, so that no more of the flood arrives), or:

``slow-reader``        reads what the others send so slowly that their queues fill, but they do not disconnect
``deaf``               does not read it at all
``reconnects``         closes its connections and opens new ones, as fast as it can
``handshakes``         keeps its connections, and opens more as fast as it can, whose handshakes it fails at the end
``silent-leader``      does not send its proposals; it votes as it should
``slow-leader``        sends its proposals shortly before the others give up
``fetching-leader``    like ``silent-leader``, and fetches each batch that is offered to it, for which the origin pays
``cut-off-leader``     proposes, but asks for blocks as if its links were cut, and fetches what is offered
``withholding-leader`` proposes its own batches, and sends their bodies to no other member
``invalid-leader``     proposes full batches of its own, in which only the last request has a wrong signature
``greedy-leader``      makes and proposes valid batches of the greatest length, six at a time
``hoarding-leader``    the same, but sends them only on request
``repeating-leader``   adds decided batches, full of valid reads, to each of its proposals

When the attack begins and when it ends, the member logs the number of `messages` that it has sent, withheld, delayed or
left unread for it so far; for ``reconnects`` and ``handshakes``, the number of its handshakes.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations, count, cycle
from typing import Any

import anyio
import anyio.lowlevel
import msgspec
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskStatus

from bftkit.clock import SystemClock
from bftkit.core.batch import BatchRef, decode_header
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.inputs import CaughtUp, Received
from bftkit.errors import HandshakeRefused
from bftkit.execution.requests import MAX_REQUESTS
from bftkit.network.connection import FramedConnection, NetworkTuning
from bftkit.network.dialer import dial
from bftkit.network.transport import LinkStatistics, PeerHandler, Transport
from bftkit.node.components import NodeComponents
from bftkit.node.process import die_with_parent, log_refusal, run_node
from bftkit.observability.log_lines import JsonLines, log_to_stderr
from bftkit.replica.inputs import Submission, Submitted
from bftkit.replica.message_cost import DEAREST_BATCH_US
from bftkit.replica.messages import FetchBodies
from bftkit.replica.replica import Replica
from bftkit.wire.envelope import decode_body
from bftkit.wire.framing import Frame, FrameDecoder, FrameType
from bftkit.wire.priority_channel import CONTROL, PROPOSALS
from tests.integration.hostile_floods import FLOODS, Flood, Knowledge, invalid_request, longest_request, valid_reads

BEGIN, END = signal.SIGUSR1, signal.SIGUSR2
TURN_S = 0.01
"""Interval at which flooding messages and late proposals are sent."""
MOST_QUEUED = 1_048_576
"""Bytes that may wait for one receiver. More would go on after the attack has ended."""
LATE_S = 0.9
"""Delay of the proposals of a slow leader: the others give up after a second."""
PROPOSALS_BY_NAME = frozenset({"Proposal", "PrePrepare"})
"""Types of the engines' proposals."""
CRAWL_S = 1.0
"""A slow reader's pause after each read, of 256 KiB at most."""
CONNECTED_S = 1.5
"""How long a member that floods with addresses keeps its connections: after that the others dial without delay."""

INVALID_BATCH_S = 0.4
"""Interval of the invalid batches of a leader: verifying them takes more than its allowance."""
MOST_UNDECIDED = 2 * MAX_REQUESTS
"""Its undecided requests up to which it makes another batch. More would go on after the attack has ended."""
GIVEN_UP_S = 2.0
"""Time after which it gives up those batches, to make new ones whose signatures the others have not verified yet."""

REPEATED_BATCHES = 4
"""Full batches that a leader repeats."""
REPEATED_BATCH_S = 1.0
"""Interval at which it makes them: so long that it can pay for them."""

SENDER_ATTACKS = ("silent-leader", "slow-leader", "fetching-leader", "withholding-leader")
"""Attacks of a leader that withholds or delays its messages."""
GREEDY_ATTACKS = ("greedy-leader", "hoarding-leader")
"""Attacks of a leader that has many valid batches of its own ordered."""
FETCHING_ATTACKS = ("fetching-leader", "cut-off-leader")
"""Attacks of a leader that pretends to lack batches."""
LEADER_ATTACKS = (*SENDER_ATTACKS, "cut-off-leader", "invalid-leader", "repeating-leader", *GREEDY_ATTACKS)
"""Attacks of a member that leads."""
READER_ATTACKS = ("slow-reader", "deaf")
"""Attacks of a member that does not read."""
RECONNECTS = "reconnects"
"""The attack of a member that keeps no connection."""
HANDSHAKES = "handshakes"
"""The attack of a member whose further connections all fail."""
DIALLERS = NetworkTuning().max_unauthenticated_per_address
"""Their simultaneous handshakes with each member: as many as one machine may have. One by one they are too few."""
PACED = ("paced-batches", "paced-requests", "paired-batches", "split-batches")
"""Floods with few batches that are not proposed yet, so that the others see no more than a busy correct member."""
MOST_UNPROPOSED = 8
"""Those batches, for each member that they are sent to."""
REQUESTS = ("body-requests", "commit-requests", "chunk-requests")
"""Floods of requests. The member drops the answers, to save its own processor time."""


class HostileTransport:
    """Sends and receives for the node, and does the attack."""

    def __init__(self, parts: NodeComponents, attack: str, rate: int) -> None:
        self._inner: Transport = parts.transport
        self._known = Knowledge(parts)
        self._attack = attack
        self._rate = rate
        self._flood: Flood | None = FLOODS[attack](self._known) if attack in FLOODS else None
        self._reads = valid_reads(self._known) if attack in ("invalid-leader", "repeating-leader") else []
        self._is_attacking = False
        self._turns = count()
        self._unproposed = defaultdict[str, list[bytes]](list)
        """The batches of a paced flood that each member was sent, until a proposal names them."""
        self._messages = 0
        """Messages sent, withheld, delayed or left unread for the attack."""
        self._headers: set[bytes] = set()
        """Those of the batches that have arrived during a flood of requests, or that a hoarding leader has kept."""
        self._paused: set[str] = set()
        self._crawling: set[str] = set()
        self._late: deque[tuple[float, str, int, Sequence[bytes | memoryview]]] = deque()

    # --- The interface of a transport ---------------------------------------------------------------------------------

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Send a message of the node, unless the attack withholds or delays it."""
        if self._is_attacking and self._attack in SENDER_ATTACKS and self._is_target(priority, buffers):
            self._messages += self._attack not in FETCHING_ATTACKS  # of these, only the requests count
            if self._attack == "slow-leader":
                self._late.append((anyio.current_time() + LATE_S, peer, priority, buffers))
            return True
        if self._is_attacking and self._attack == "hoarding-leader" and self._is_broadcast_batch(peer, buffers):
            return True
        if self._is_attacking and self._attack in PACED and priority == PROPOSALS and len(buffers) == 1:
            self._known.hear(_frames_in(buffers))  # its own proposals name batches of the flood, too
        return self._inner.send(peer, priority, buffers)

    def _is_broadcast_batch(self, peer: str, buffers: Sequence[bytes | memoryview]) -> bool:
        """Return whether a message is an own batch that goes to a member for the first time, and so no answer."""
        if len(buffers) == 1:
            return False  # only a batch has its header in a buffer of its own
        header = bytes(buffers[1])[2:]  # behind its length
        if decode_header(header).origin != self._known.settings.own:
            return False
        sent = peer.encode() + header
        is_first = sent not in self._headers
        self._headers.add(sent)
        return is_first

    def _is_target(self, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Return whether a message is one that the attack of this leader is about."""
        frames = _frames_in(buffers) if priority in (CONTROL, PROPOSALS) else []
        if self._attack == "withholding-leader":
            return any(frame.type is FrameType.BODY for frame in frames)
        return any(type(message).__name__ in PROPOSALS_BY_NAME for message in self._known.signed_messages(frames))

    def flush(self) -> None:
        """Write the queued messages."""
        self._inner.flush()

    def pause_reading(self, peer: str) -> None:
        """Read nothing from a peer, for the node."""
        self._paused.add(peer)
        self._inner.pause_reading(peer)

    def resume_reading(self, peer: str) -> None:
        """Read from a peer again, unless the attack is to read slowly."""
        self._paused.discard(peer)
        if peer not in self._crawling:
            self._inner.resume_reading(peer)

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Apply a change of the group."""
        self._inner.change_members(members)

    def statistics(self) -> dict[str, LinkStatistics]:
        """Return the counters of each link."""
        return self._inner.statistics()

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, and attack between the two signals."""
        runtime: Any = handler
        runtime.member.limits.batches._may_make_batches = lambda: True  # a correct node would limit itself
        async with anyio.create_task_group() as tasks:
            self._tasks = tasks
            tasks.start_soon(self._obey)
            if self._flood is not None:
                tasks.start_soon(self._pour, self._flood)
            if self._attack == "addresses":
                tasks.start_soon(self._get_dialled)
            if self._attack in (RECONNECTS, HANDSHAKES):
                for name in [*self.statistics()] * DIALLERS:
                    tasks.start_soon(self._reconnect if self._attack == RECONNECTS else self._fail_handshakes, name)
            tasks.start_soon(self._send_late)
            tasks.start_soon(self._supply_batches, handler)
            tasks.start_soon(self._repeat if self._attack == "repeating-leader" else self._submit_invalid, handler)
            if self._attack in GREEDY_ATTACKS:
                tasks.start_soon(self._submit_long, handler)
            await self._inner.run(_Reader(handler, self), task_status=task_status)

    # --- The attack ---------------------------------------------------------------------------------------------------

    def receive(self, peer: str, frames: list[Frame]) -> list[Frame]:
        """Return the frames for the node."""
        if not self._is_attacking:
            return frames
        if self._flood is not None:
            self._known.hear(frames)
        if self._attack in FETCHING_ATTACKS:
            self._pretend_to_lack(peer, frames)
        if self._attack in REQUESTS:
            return [frame for frame in frames if not self._is_answer(frame)]
        if self._attack in READER_ATTACKS:
            self._messages += len(frames)
            self._crawling.add(peer)
            self._inner.pause_reading(peer)
            self._tasks.start_soon(self._crawl, peer)
        return frames

    async def _crawl(self, peer: str) -> None:
        await anyio.sleep(CRAWL_S)
        while self._is_attacking and self._attack == "deaf":
            await anyio.sleep(TURN_S)
        self._crawling.discard(peer)
        if peer not in self._paused:
            self._inner.resume_reading(peer)

    def _pretend_to_lack(self, peer: str, frames: list[Frame]) -> None:
        """Request the batches that a member offers; as if cut off, also the last block after each of its proposals."""
        requests = [self._known.frame(FetchBodies(digests)) for digests in self._known.offered(frames)]
        if self._attack == "cut-off-leader" and any(frame.type is FrameType.PROPOSAL for frame in frames):
            requests.append(self._known.frame(self._known.engine_request()))
        for request in requests:
            self._messages += self._inner.send(peer, CONTROL, (request,))
        self._inner.flush()

    def _is_answer(self, frame: Frame) -> bool:
        """Return whether a frame answers the flood. The first copy of a batch does not: the node needs it."""
        if frame.type is not FrameType.BODY:
            return frame.type is FrameType.BULK and self._attack != "body-requests"
        header, _ = decode_body(frame.payload)
        is_copy = header in self._headers
        self._headers.add(header)
        return is_copy

    async def _obey(self) -> None:
        with anyio.open_signal_receiver(BEGIN, END) as signals:
            async for number in signals:
                self._is_attacking = number == BEGIN
                if number == END and self._flood is not None:
                    # Their buffers hold megabytes of the flood, which would go on for half a minute.
                    self._close_connections()
                about = {"attack": self._attack, "begins": self._is_attacking, "messages": self._messages}
                logging.getLogger("hostile").info("%s", self._attack, extra={"event": "attack", **about})

    def _close_connections(self) -> None:
        """Close the connections to all other members, which dial again."""
        inner: Any = self._inner
        for link in inner._links.values():
            if link.connection is not None:
                link.connection.close("closed for the attack")

    async def _get_dialled(self) -> None:
        """Disconnect again and again: the others dial the addresses of a member only while it is not connected."""
        while True:
            await anyio.sleep(CONNECTED_S)
            if self._is_attacking:
                self._close_connections()

    async def _reconnect(self, name: str) -> None:
        """Connect to a member again and again, and close as soon as it has begun to use the connection."""
        inner: Any = self._inner
        link = inner._links[name]
        while True:
            while not self._is_attacking:
                await anyio.sleep(TURN_S)
            # Beside a connection that the other member has dialled, it would refuse a new one without more work.
            if link.connection is not None:
                link.connection.close("closed for the attack")
            with suppress(HandshakeRefused):
                connection = await dial(inner._endpoint, inner._addresses.known()[name], name)
                self._messages += 1
                with anyio.move_on_after(TURN_S):
                    await connection.run(partial(_close, connection))

    async def _fail_handshakes(self, name: str) -> None:
        """Let a member do TLS and sign its proof again and again, and then refuse it for its name."""
        inner: Any = self._inner
        while True:
            while not self._is_attacking:
                await anyio.sleep(TURN_S)
            try:
                await dial(inner._endpoint, inner._addresses.known()[name], "another")
            except HandshakeRefused as refusal:
                self._messages += "another" in str(refusal)

    async def _send_late(self) -> None:
        """Send the delayed proposals."""
        while True:
            await anyio.sleep(TURN_S)
            while self._late and self._late[0][0] <= anyio.current_time():
                self._inner.send(*self._late.popleft()[1:])
            self._inner.flush()

    async def _supply_batches(self, runtime: Any) -> None:
        """Give the replica the batches of the flood when it needs them.

        Its requests would wait behind the flood. It would lag, and do its work only after the attack.
        """
        settings, batches = self._known.settings, self._known.batches
        while True:
            await anyio.sleep(TURN_S)
            now, missing = SystemClock().now_ms(), runtime.replica.bodies.missing if batches else ()
            bodies = [batches[ref.digest] for ref in missing if ref.digest in batches]
            if bodies:
                runtime.driver.handle(*(Received(now, settings.others[0], body) for body in bodies))

    async def _submit_invalid(self, runtime: Any) -> None:
        """Give the replica invalid batches of requests, as if the node had verified them."""
        replica, has_made = runtime.replica, False
        for reads in cycle(self._reads):
            await anyio.sleep(INVALID_BATCH_S)
            with anyio.move_on_after(GIVEN_UP_S):
                while self._is_attacking and _undecided_requests(replica) > MOST_UNDECIDED:
                    await anyio.sleep(TURN_S)
            if _undecided_requests(replica) > MOST_UNDECIDED or (has_made and not self._is_attacking):
                _give_up_own_batches(replica)
            while not self._is_attacking:
                await anyio.sleep(TURN_S)
            has_made = True
            requests = [*reads[1:], invalid_request(self._known)]
            submissions = tuple(Submission(-1, os.urandom(16), request, 1) for request in requests)
            runtime.driver.handle(Submitted(SystemClock().now_ms(), submissions))
            self._messages += 1

    async def _repeat(self, runtime: Any) -> None:
        """Have some full batches ordered, and then name them in each proposal."""
        bodies, full = runtime.replica.bodies, list[BatchRef]()

        def with_repetitions(choose: Callable[..., list[BatchRef]]) -> Callable[..., list[BatchRef]]:
            def chosen(pending: PendingBatches, most: int, *more: Any) -> list[BatchRef]:
                old = [ref for ref in full if self._is_attacking and bodies.is_committed(ref.digest)][: most // 2]
                self._messages += len(old)
                return [*choose(pending, most - len(old), *more), *old]

            return chosen

        for name in ("take", "choose"):
            setattr(PendingBatches, name, with_repetitions(getattr(PendingBatches, name)))
        for reads in cycle(self._reads):
            while not self._is_attacking or len(full) >= REPEATED_BATCHES:
                await anyio.sleep(TURN_S)
                full[:] = filter(bodies.holds, full)
            submissions = tuple(Submission(-1, os.urandom(16), request, 1) for request in reads)
            runtime.driver.handle(Submitted(SystemClock().now_ms(), submissions))
            await anyio.sleep(REPEATED_BATCH_S)
            full[:] = (ref for ref in bodies._held.values() if bodies.price_us(ref.digest) > DEAREST_BATCH_US // 4)

    async def _submit_long(self, runtime: Any) -> None:
        """Give the replica the longest requests, as fast as it makes batches of them."""
        request = longest_request(self._known)
        while True:
            await anyio.sleep(TURN_S)
            while self._is_attacking and runtime.replica.mempool.waiting_bytes < len(request):
                submission = Submission(-1, os.urandom(16), request, 1)
                runtime.driver.handle(Submitted(SystemClock().now_ms(), (submission,)))
                self._messages += 1
                await anyio.lowlevel.checkpoint()

    async def _pour(self, flood: Flood) -> None:
        """Send the flood at its rate to each member that reads it."""
        due = 0.0
        while True:
            before = anyio.current_time()
            await anyio.sleep(TURN_S)
            if not self._is_attacking:
                continue
            due += min(MOST_QUEUED, (anyio.current_time() - before) * self._rate)
            while due > 0 and (readers := self._readers()):
                frame = next(flood)
                if not frame:
                    break
                due -= len(frame)
                for name in readers:
                    self._messages += self._inner.send(name, PROPOSALS, (frame,))
                    if self._attack in PACED:
                        self._unproposed[name].append(next(reversed(self._known.batches)))
            due = min(due, 0.0)
            self._inner.flush()

    def _readers(self) -> list[str]:
        """Return the receivers of the next frame of the flood."""
        links = self.statistics()
        if self._attack not in PACED:
            return [name for name, link in links.items() if link.outbox_bytes < MOST_QUEUED]
        proposed, names = set(self._known.digests), list(links)
        for digests in self._unproposed.values():
            digests[:] = [digest for digest in digests if digest not in proposed]
        size = {"split-batches": 1, "paired-batches": len(names) - 1}.get(self._attack, len(names))
        free = (name for name in names if len(self._unproposed[name]) < MOST_UNPROPOSED)
        groups = list(combinations(free, size))
        return list(groups[next(self._turns) % len(groups)]) if groups else []


def _close(connection: FramedConnection, frames: list[Frame]) -> None:
    connection.close("closed for the attack")


def _undecided_requests(replica: Replica) -> int:
    return replica.mempool.waiting_requests + replica.mempool.batched_requests


def _give_up_own_batches(replica: Replica) -> None:
    """Make a replica treat its batches as committed: it would offer and propose the invalid ones for ever."""
    position = replica.commits.position
    refs = tuple(ref for ref in replica.mempool.uncommitted if ref.origin == replica.settings.own)
    replica.dissemination.on_executed_before(refs, position)
    replica.host.queue(CaughtUp(replica.context.now, position, refs, None))


def _frames_in(buffers: Sequence[bytes | memoryview]) -> list[Frame]:
    return FrameDecoder(frozenset(FrameType)).feed(b"".join(buffers))


class _Reader:
    """Passes received frames to the node, at the pace of the attack."""

    def __init__(self, handler: PeerHandler, attack: HostileTransport) -> None:
        self._handler = handler
        self._attack = attack
        self.on_peer_up = handler.on_peer_up
        self.on_peer_down = handler.on_peer_down
        self.on_refused = handler.on_refused

    def on_frames(self, peer: str, frames: list[Frame]) -> None:
        """Pass frames on."""
        self._handler.on_frames(peer, self._attack.receive(peer, frames))


def main(arguments: list[str]) -> int:
    """Run the member; return its exit code."""
    _, parent, folder, attack, rate = arguments
    die_with_parent(int(parent))

    def adapt(parts: NodeComponents) -> NodeComponents:
        return msgspec.structs.replace(parts, transport=HostileTransport(parts, attack, int(rate)))

    with log_to_stderr(JsonLines()):
        try:
            return run_node(folder, adapt=adapt)
        except Exception as error:
            return log_refusal(error)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
