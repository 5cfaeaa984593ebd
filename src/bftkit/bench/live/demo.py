"""The browser demo, a guided tour that starts when the page is opened and then gives control to the viewer."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import anyio
import msgspec

from bftkit.admin.processes.cluster import LocalCluster, temporary_testnet
from bftkit.bench.demo import DemoPlan, attacked_engine, chosen_successor, newest_view, no_kill_reason
from bftkit.bench.equivocator import Equivocator, cluster_with_equivocator, evidence_lines
from bftkit.bench.live.owner import ProcessOwner, serving_page
from bftkit.bench.live.payments import APPLICATION, PAYERS, PAYMENTS_PER_CALL, RATE, PaymentLoad
from bftkit.bench.report.layout import evidence_verdict
from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.client.status.causes import diagnose
from bftkit.errors import BftkitError, NotReady
from bftkit.host.platform import process_age_s
from bftkit.web import Tour

READ_S = 2.5
"""Pause after each step, in seconds. The page's timeline keeps the outcomes, so the whole tour can fit into 25 s."""
POLL_S = 0.25
OPEN_S = 90.0
"""Timeout for the members to start, in seconds."""
EVIDENCE_S = 90.0
"""Timeout for the members to report evidence against the Byzantine member, in seconds."""
EVIDENCE_POLL_S = 1.0

LOAD, KILL, RETURN, SWAP, PLAY = "Under load", "The leader dies", "It returns", "New engine", "Your turn"
EQUIVOCATE = "A member lies"
INVITATION = "Stop members until the quorum is lost, start them again, or change the engine."


@contextmanager
def demo_cluster(plan: DemoPlan) -> Iterator[LocalCluster]:
    """Run a temporary cluster for the demo.

    Enter this context outside an event loop, because the nodes are forked.
    """
    testnet = temporary_testnet("demo", replicas=plan.replicas, engine=plan.engine, application=APPLICATION)
    with testnet as net, cluster_with_equivocator(net) as cluster:
        yield cluster


class WebDemo(ProcessOwner):
    """Controls the demo cluster and runs the tour.

    The viewer's first action ends the tour.
    """

    def __init__(self, plan: DemoPlan, cluster: LocalCluster, log: Callable[[float, str], None]) -> None:
        """Prepare the guided tour.

        The `log` callback receives the elapsed seconds and each caption.
        """
        super().__init__(cluster.directory, list(cluster.nodes.values()))
        self.load: PaymentLoad = PaymentLoad()
        self._plan = plan
        self._log = log
        self._began = time.monotonic() - process_age_s()
        self._successor = chosen_successor(plan)[0]
        kills = (KILL, RETURN) if no_kill_reason(plan) is None else ()
        later = [SWAP] if self._successor else []
        if attacked := attacked_engine(plan)[0]:
            later.insert(0 if attacked == plan.engine else 1, EQUIVOCATE)
        self._steps = (LOAD, *kills, *later, PLAY)
        self.equivocator: Equivocator = Equivocator(cluster)
        self._is_attack_interrupted = False
        self._step = LOAD
        self._caption = (
            f"Each member is a real process. A client sends {RATE} payments a second, and checks each result."
        )
        self._is_viewed = False
        self._tour: anyio.CancelScope | None = None

    async def run(self, port: int, announce: Callable[[str], None]) -> None:
        """Serve the live page and generate load until cancelled.

        The `announce` callback receives the page's URL.
        """
        async with Client.open(self._cluster, sessions=min(self._plan.replicas, 4), open_timeout_s=OPEN_S) as client:
            with anyio.move_on_after(OPEN_S):  # after a timeout, the page shows the problem
                await _wait_until_healthy(client)
            async with serving_page(self._cluster, self, port) as address, anyio.create_task_group() as tasks:
                tasks.start_soon(self.load.run, client)
                tasks.start_soon(self._collect_evidence, client)
                with anyio.CancelScope() as self._tour:
                    announce(address)
                    await self._lead_tour(client)
                self._tour = None

    def verdict(self) -> tuple[str, list[str]]:
        """Return "ok", "incomplete" or "violated", and the demo's closing lines.

        Evidence is required once the member has started to equivocate, unless the viewer took over during that step.
        """
        load, equivocator = self.load, self.equivocator
        missing = equivocator.missing() if equivocator.has_started and not self._is_attack_interrupted else []
        is_violated = load.lost or load.duplicated or load.overdrawn or equivocator.wrongly_accused
        word = "violated" if is_violated else "incomplete" if missing else "ok"
        evidence = evidence_verdict(equivocator.evidence, equivocator.wrongly_accused)
        return word, [*(f"! {each}" for each in missing), f"verdict {word}: {load}", *evidence]

    def on_view(self) -> Tour:
        """Start the tour if necessary, and return its progress."""
        self._is_viewed = True
        return Tour(self._steps, self._steps.index(self._step), self._caption, str(self.load))

    async def stop(self, member: str) -> None:
        """End the guided tour and kill `member`."""
        self._hand_over()
        await super().stop(member)

    async def start(self, member: str) -> None:
        """End the guided tour and restart `member`."""
        self._hand_over()
        await super().start(member)

    async def change_engine(self, engine: str, *, allow_downgrade: bool) -> None:
        """End the guided tour and hot-swap the engine."""
        self._hand_over()
        await super().change_engine(engine, allow_downgrade=allow_downgrade)

    def _hand_over(self) -> None:
        if self._tour is not None and not self._tour.cancel_called:
            self._tour.cancel()
            self._is_attack_interrupted = self.equivocator.is_active
            self.equivocator.stop()
            self._steps = (*self._steps[: self._steps.index(self._step) + 1], PLAY)
            self._say(PLAY, f"You have taken over. {INVITATION}")

    def _say(self, step: str, caption: str) -> None:
        self._step, self._caption = step, caption
        self._log(time.monotonic() - self._began, caption)

    async def _lead_tour(self, client: Client) -> None:
        while not self._is_viewed:
            await anyio.sleep(POLL_S)
        await self._new_commits()
        await anyio.sleep(READ_S)
        try:
            for step in self._steps:
                if step == KILL:
                    await self._kill_and_restart(client)
                elif step == EQUIVOCATE:
                    await self._equivocate(client)
                elif step == SWAP:
                    await self._swap(self._plan.engine, self._successor)
        except BftkitError as error:
            self._say(PLAY, f"The tour failed: {error}")
        else:
            self._say(PLAY, INVITATION)

    async def _kill_and_restart(self, client: Client) -> None:
        leader = None
        while leader is None or leader not in self.members:
            await anyio.sleep(POLL_S)
            _, leader = newest_view(msgspec.to_builtins(await client.admin.status()))
        self._say(KILL, f"The leader {leader} is killed. Commands wait until another member leads.")
        await super().stop(leader)
        await self._new_commits()
        self._say(KILL, f"The leader {leader} was killed. The others have taken over, and commit without it.")
        await anyio.sleep(READ_S)
        self._say(RETURN, f"{leader} restarts from its disk and fetches the blocks it missed.")
        await super().start(leader)
        await _wait_until_healthy(client)
        self._say(RETURN, f"{leader} is back: it has caught up and is voting again.")
        await anyio.sleep(READ_S)

    async def _equivocate(self, client: Client) -> None:
        equivocator, name = self.equivocator, self.equivocator.name
        await _wait_until_healthy(client)  # the Byzantine member must be the only fault
        self._say(EQUIVOCATE, f"{name} turns Byzantine: it equivocates, which means that it signs conflicting votes.")
        equivocator.start()
        try:
            await anyio.sleep(READ_S)
            with anyio.move_on_after(EVIDENCE_S):
                while not equivocator.is_exposed:
                    await anyio.sleep(POLL_S)
            if equivocator.evidence is None:
                raise NotReady(equivocator.missing()[0])
            self._log(time.monotonic() - self._began, "\n".join(evidence_lines(equivocator.evidence)))
            await self._new_commits()
        finally:
            equivocator.stop()
        self._say(EQUIVOCATE, f"The others kept committing, and can prove that {name} lied. It now stops lying.")
        await anyio.sleep(READ_S)

    async def _collect_evidence(self, client: Client) -> None:
        while True:
            self.equivocator.note(ClientInternals(client).equivocations(await client.admin.status()))
            await anyio.sleep(EVIDENCE_POLL_S)

    async def _swap(self, old: str, new: str) -> None:
        self._say(SWAP, f"The engine changes from {old} to {new}, under load.")
        await super().change_engine(new, allow_downgrade=True)
        await self._new_commits()
        self._say(SWAP, f"The engine {new} has replaced {old}, under load and without a restart.")
        await anyio.sleep(READ_S)

    async def _new_commits(self) -> None:
        """Wait for more replies than can be in flight, which proves that new commands are being committed."""
        enough = self.load.committed + PAYMENTS_PER_CALL * len(PAYERS)
        while self.load.committed <= enough:
            await anyio.sleep(POLL_S)


async def _wait_until_healthy(client: Client) -> None:
    while True:
        statuses = await client.admin.status()
        if not diagnose(statuses).causes and all(getattr(each, "activity", True) is None for each in statuses):
            return
        await anyio.sleep(POLL_S)
