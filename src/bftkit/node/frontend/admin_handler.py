"""Administrative requests to one node: status, explanation, reads, proofs, changes, profiles."""

from collections.abc import Callable

import anyio
import msgspec

from bftkit.client.admin_messages import (
    COMMANDS,
    EPOCH_HISTORIES,
    PROOFS,
    READS_ARE_ORDERED,
    ROW_ANSWERS,
    ROW_REQUESTS,
    AdminRequest,
    AdminResponse,
)
from bftkit.errors import BftkitError, MalformedMessage, NotReady, Rejected
from bftkit.execution.state_machine import application_name
from bftkit.node.frontend.client_listener import ClientConnection
from bftkit.node.frontend.local_reads import REPLAYING, ReadOutcome, query_state
from bftkit.node.health.monitor import CHECK_S
from bftkit.node.monitoring.metrics import NodeMetrics
from bftkit.node.monitoring.profiler import Profiler
from bftkit.node.monitoring.stages import stages_of
from bftkit.node.monitoring.versions import own_versions
from bftkit.node.reconfig.dry_run import CHANGES, dry_run
from bftkit.node.reconfig.epoch_history import epoch_history
from bftkit.node.replica_loop import DISK_IS_FULL
from bftkit.node.safety.freeze import FROZEN_VERBS
from bftkit.node.view import NodeView
from bftkit.observability.node_status import MissingLink, NodeStatus

Reply = Callable[[AdminResponse], None]
"""Called with the response to one request, now or later."""


class AdminHandler:
    """Answers the administrative requests to one node."""

    def __init__(self, node: NodeView, metrics: NodeMetrics) -> None:
        self._node = node
        self._metrics = metrics
        self.profiling: Profiler = Profiler(node.replica, node.audit)

    async def take(self, ask: AdminRequest, reply: Reply, asker: ClientConnection | None = None) -> None:
        """Handle a request; `asker` is None if it comes from the program that the node runs in.

        Reads and profiles take long: `reply` is called after this has returned, so that later requests need not wait.
        """
        node = self._node
        limits, spec = node.replica.settings.limits, node.replica.settings.spec
        if ask.verb == "profile" and not node.request_handler.closed:
            self.profiling.take(ask, reply, asker)
            return
        if ask.verb != "read":
            reply(await self._answer_now(ask, asker))
        elif len(ask.body) > limits.max_command_bytes:
            reply(AdminResponse(ask.id, False, f"a query is longer than {limits.max_command_bytes} bytes".encode()))
        elif not spec.answers_reads:
            reply(AdminResponse(ask.id, False, READS_ARE_ORDERED.encode()))
        elif node.replica.checkpoints.divergence:
            reply(AdminResponse(ask.id, False, node.replica.checkpoints.divergence.encode(), retry=True))
        else:
            client = b"" if asker is None else asker.public_key
            node.reads.read(ask.body, lambda outcome: reply(outcome.answer(ask)), client)

    async def _answer_now(self, ask: AdminRequest, asker: ClientConnection | None) -> AdminResponse:
        node = self._node
        height = node.apply_loop.executor.height
        if node.request_handler.closed and ask.verb not in FROZEN_VERBS:
            return AdminResponse(ask.id, False, node.request_handler.closed.encode(), height, retry=True)
        if ask.verb == "status":
            return AdminResponse(ask.id, True, msgspec.json.encode(await status_of(node)), height)
        if ask.verb == "machine":
            return AdminResponse(ask.id, True, msgspec.json.encode(node.machine()), height)
        if ask.verb == "explain":
            full = [f"It waits for {DISK_IS_FULL}."] if node.replica_loop.disk_is_full else []
            sentences = [*node.health.explain(), *node.replica.explain(), *full, *node.freezer.explain()]
            return AdminResponse(ask.id, True, msgspec.json.encode(sentences), height)
        if ask.verb == "query" and node.apply_loop.is_replaying:
            return AdminResponse(ask.id, False, REPLAYING.encode(), height, retry=True)
        if ask.verb == "query":
            try:
                outcome: ReadOutcome = await node.apply_loop.call(query_state, node.apply_loop.executor, ask.body)
            except BftkitError as error:  # of the database: the apply loop stops the node
                return AdminResponse(ask.id, False, str(error).encode(), height, retry=True)
            return outcome.answer(ask)
        return await self._answer_about_log(ask, asker, height)

    async def _answer_about_log(self, ask: AdminRequest, asker: ClientConnection | None, height: int) -> AdminResponse:
        node = self._node
        try:
            if ask.verb == "lineage":
                history = epoch_history(node.changes, height, _number_in("an epoch", ask))
                return AdminResponse(ask.id, True, EPOCH_HISTORIES.encode(history), height)
            if ask.verb == "prove":
                return AdminResponse(
                    ask.id, True, PROOFS.encode(node.prover.prove(_number_in("a height", ask))), height
                )
            if ask.verb == "prove-row":
                answer = await node.prover.prove_row(ROW_REQUESTS.decode(ask.body))
                return AdminResponse(ask.id, True, ROW_ANSWERS.encode(answer), height)
            if ask.verb == "backup":
                return AdminResponse(ask.id, True, await node.backups.answer(ask.body, asker), height)
            if ask.verb == "over":
                return AdminResponse(
                    ask.id, True, msgspec.json.encode(node.replica.changes.is_closed(ask.body)), height
                )
            if ask.verb == "change":
                node.changes.order(COMMANDS.decode(ask.body), asker)
                return AdminResponse(ask.id, True, b"", height)
            if ask.verb == "rehearse":
                delays = self._metrics.consensus.finality_delay_ms
                forecast = await dry_run(node.changes, node.apply_loop, delays, CHANGES.decode(ask.body))
                return AdminResponse(ask.id, True, msgspec.json.encode(forecast), height)
        except (MalformedMessage, Rejected, NotReady) as error:
            return AdminResponse(ask.id, False, str(error).encode(), height, retry=isinstance(error, NotReady))
        return AdminResponse(ask.id, False, f"unknown request {ask.verb[:40]!r}".encode(), height)


def _number_in(what: str, ask: AdminRequest) -> int:
    if not ask.body.isdigit() or len(ask.body) > _MOST_DIGITS:
        raise MalformedMessage(f"{what} is written in decimal digits")
    return int(ask.body)


_MOST_DIGITS = 18
"""Keeps epochs and heights within 64 bits."""


async def _roots_unless_stalled(node: NodeView) -> tuple[int, bytes, bytes]:
    """Return height and roots of the state; empty roots if they wait for work that is stalled."""

    async def give_up_when_stalled() -> None:
        await anyio.sleep(CHECK_S)
        while not node.health.stalls.reason:
            await anyio.sleep(CHECK_S)
        tasks.cancel_scope.cancel()

    roots, failure = None, None
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(give_up_when_stalled)
        try:
            roots = await node.apply_loop.roots()
        except Exception as error:  # raised below: the task group would wrap it in an exception group
            failure = error
        tasks.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return roots or (node.apply_loop.executor.height, b"", b"")


async def status_of(node: NodeView) -> NodeStatus:
    """Return the state of a node."""
    height, state_root, sessions_root = await _roots_unless_stalled(node)
    # Read everything else after this await: another epoch may have begun meanwhile.
    replica, settings = node.replica, node.replica.settings
    names = settings.membership
    status, divergence = replica.status(), replica.checkpoints.divergence
    waiting_for = f"an operator: {divergence}" if divergence else status.waiting_for or None
    counters = msgspec.structs.asdict(node.replica_loop.counters)
    counters |= {"commands": node.apply_loop.commands, "verified": node.pipeline.counters.verified}
    counters |= {"surplus": node.pipeline.counters.surplus}
    counters |= {"rejected": node.pipeline.counters.rejected, "requests": node.request_handler.counters.requests}
    counters |= {"reads": node.reads.count, "unheard": node.limits.dropped}
    counters |= {"delayed_batches": node.limits.batches.delayed}
    working = NodeStatus(
        id=settings.name,
        versions=own_versions(),
        cluster=settings.genesis.config.cluster,
        engine=settings.spec.name,
        epoch=settings.epoch,
        application=application_name(node.apply_loop.executor.application),
        application_version=node.apply_loop.executor.application_version,
        change=node.changes.phase() or None,
        view=status.view,
        mode=status.mode,
        leader=names.name(status.leader) if status.leader is not None else None,
        position=replica.commits.position,
        height=replica.commits.height,
        applied=height,
        stable=replica.checkpoints.stable.position,
        state_root=state_root.hex(),
        sessions_root=sessions_root.hex(),
        quorum=names.quorum.quorum,
        fault_model=names.fault_model,
        view_for_each_position=settings.spec.view_for_each_position,
        waiting_for=DISK_IS_FULL if node.replica_loop.disk_is_full else waiting_for,
        waiting_on=tuple(names.name(member) for member in status.waiting_on),
        peers=tuple(names.name(peer) for peer in settings.others if replica.peers.connected[peer]),
        unconnected={
            name: MissingLink(link.last_reason, link.refused)
            for name, link in node.transport.statistics().items()
            if link.last_reason and not link.connected
        },
        awaits_confirmation=replica.incarnations.awaits_marks,
        disk_full=node.replica_loop.disk_is_full,
        different_states=divergence or None,
        address=(node.addresses and node.addresses.address) or None,
        client_address=(node.addresses and node.addresses.client_address) or None,
        peer_addresses=node.addresses.known() if node.addresses else {},
        clients=node.request_handler.clients,
        counters=counters,
        stages=tuple(stages_of(node)),
        last_rejection=node.pipeline.counters.last_rejection or None,
        last_refusal=node.request_handler.counters.last_refusal or None,
        audit=node.audit.head(),
        damage=node.damage or None,
        refusals=tuple(f"{each.address}: {each.reason}" for port in node.refusals for each in port.latest()),
        insecure=None if node.uses_tls is None else not node.uses_tls,
        tls=node.uses_tls,
        frozen=None,
        stall=node.health.stalls.reason or None,
        silent_peers=node.health.silent_peers,
    )
    return node.freezer.status(working)
