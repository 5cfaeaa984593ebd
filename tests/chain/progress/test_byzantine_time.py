"""Byzantine validators cannot lengthen a turn, and hold at most half of the time."""

from collections import Counter
from math import ceil

import pytest

from bftkit.chain.formats.messages import Blocks, Certified, EngineMessage, Status, Vote
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.bandwidth import Bandwidth
from bftkit.testing.simulator.strategies import Censor, Late, Mute, Slow
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.inside import term_ends_at

LINK_MS, TERM_MS, TIMEOUT_MS = 20, 2_000, 1_000
LINKS = Profile(link_us=(1_000 * LINK_MS, 0), connect_us=(0, 1), sync_us=(0, 0), apply_us=(0, 0))


class LastMoment(Censor):
    """Has each empty block ordered as late as it may, and so never loses its turn."""

    held_ms = 0

    def before_turn(self, machine):
        super().before_turn(machine)
        self.is_leading = machine.ordering is not None and machine.ordering.is_leading
        observer = self.node.observer.machine.watchdog  # whose values anyone can compute
        self.held_ms = max(0, observer.allowance_ms() - 8 * LINK_MS)
        machine.watchdog.is_term_over = observer.is_term_over

    def delay_ms(self, machine, peer, message):
        is_first = isinstance(message, EngineMessage) and self.is_leading and not machine.ordering.requests()
        return self.held_ms * is_first


class JustTooLate(Censor):
    """Stretches its term with empty blocks, and has the last one ordered just after the timeout, to raise that."""

    serial = height = -1
    began_at = release_at = 0
    is_last = False

    def before_turn(self, machine):
        super().before_turn(machine)
        now, observer = machine.context.clock.now, self.node.observer.machine.watchdog
        if self.serial != machine.state.handoff.serial:
            self.serial = machine.state.handoff.serial
            self.began_at = now
        if self.height != machine.state.height:
            self.height = machine.state.height
            left_ms = self.began_at + TERM_MS + self.overtime_ms(observer) - 6 * LINK_MS - now
            self.is_last = left_ms < 6 * LINK_MS
            blocks = max(1, ceil(left_ms / (0.85 * observer.timeout_ms)))
            self.release_at = now + (observer.allowance_ms() - 30 if self.is_last else left_ms // blocks - 3 * LINK_MS)
        self.is_leading = machine.ordering is not None and machine.ordering.is_leading
        machine.watchdog.is_term_over = lambda: self.is_last and self.is_leading

    def overtime_ms(self, observer) -> int:
        return 0

    def delay_ms(self, machine, peer, message):
        is_held = isinstance(message, EngineMessage) and self.is_leading
        return max(0, self.release_at - machine.context.clock.now) * is_held


class JustTooLateAfterTheGrace(JustTooLate):
    """Also uses the time after its term in which the others accept a block that does not end the term."""

    def overtime_ms(self, observer) -> int:
        return observer.timeout_ms


class Trickles(Censor):
    """Pads its blocks, and sends them slowly."""

    def before_turn(self, machine):
        super().before_turn(machine)
        self.node.ledger.propose = lambda context: (b"%d" % context.time_ms).ljust(context.max_payload_bytes)


class KeepsLastCertificate(LastMoment):
    """Also lets no validator learn a certificate from it."""

    def delay_ms(self, machine, peer, message):
        return (
            None
            if isinstance(message, Certified | Blocks | Vote | Status)
            else super().delay_ms(machine, peer, message)
        )


class BeforeEachTick(Censor):
    """Proposes just before the others would notice their work, until the last moment at which it may end its term."""

    def before_turn(self, machine):
        super().before_turn(machine)
        observer = self.node.observer.machine
        if observer is None or machine.calls.current is not None:
            return
        left_ms = term_ends_at(observer) + TIMEOUT_MS - observer.context.clock.now - 4 * LINK_MS
        is_last = left_ms < 30
        machine.watchdog.is_term_over = lambda: is_last
        pause_ms = observer.watchdog.allowance_ms() - 5 * LINK_MS if is_last else min(150, left_ms - 20)
        is_leading = machine.ordering is not None and machine.ordering.is_leading
        self.node.call_us["propose"] = 1_000 * max(0, pause_ms) * is_leading


class DelaysEachCertificate(BeforeEachTick):
    """Lets the others learn each certificate only from its next proposal."""

    def delay_ms(self, machine, peer, message):
        return None if isinstance(message, Certified | Blocks | Vote | Status) else 0


def attacked(engine: str, strategy, validators: int, byzantine: int, **rules) -> ChainWorld:
    """Return a busy chain whose first terms belong to the Byzantine validators."""
    world = ChainWorld((1,) * validators, engine, LINKS, **rules)
    for node in world.nodes:
        node.has_small_limits = False
        node.observer = world.nodes[-1]
    for instance in range(byzantine):
        world.attack(instance, strategy)
        if strategy is Trickles:
            world.network.limit(instance, Bandwidth(uplink_mbit=2))
    world.set_busy(is_busy=True)
    world.start()
    return world


def turns(world: ChainWorld, terms: int) -> list[tuple[bool, int]]:
    """Run some terms, and list for each turn whether it was Byzantine, and how long it took."""
    observer, last = world.nodes[-1], world.checks.state.handoff.serial + terms
    times = Counter()
    leader = None
    while observer.machine.state.handoff.serial < last:
        ordering = observer.machine.ordering
        if ordering is not None and ordering.leader is not None:
            leader = observer.machine.state.handoff.serial, ordering.view, ordering.leader
        world.run(10)
        times[leader] += 10
        assert max(node.machine.watchdog.timeout_ms for node in world.correct) == TIMEOUT_MS
    return [(turn[-1] in world.checks.byzantine, took_ms) for turn, took_ms in times.items() if turn]


@pytest.mark.quick("pbft-LastMoment-16")
@pytest.mark.parametrize(
    ("engine", "strategy", "collect_above"),
    [
        ("pbft", LastMoment, 16),
        ("pbft", Trickles, 16),
        ("pbft", KeepsLastCertificate, 2),
        ("hotstuff", BeforeEachTick, 16),
        ("pbft", DelaysEachCertificate, 2),
        *[pytest.param("pbft", each, 16, marks=pytest.mark.slow) for each in (Mute, Slow, Late)],
    ],
)
def test_neighbours_cost_less_than_a_term_and_two_timeouts_each_and_half_of_the_time(engine, strategy, collect_above):
    times = turns(attacked(engine, strategy, 7, 2, collect_above=collect_above), 7)
    byzantine = [took_ms for is_byzantine, took_ms in times if is_byzantine]
    assert max(byzantine) <= TERM_MS + 1.7 * TIMEOUT_MS
    assert sum(byzantine) <= sum(took_ms for _, took_ms in times) / 2


@pytest.mark.parametrize(
    "strategy",
    [LastMoment, *(pytest.param(each, marks=pytest.mark.slow) for each in (JustTooLate, JustTooLateAfterTheGrace))],
)
def test_four_neighbours_among_thirteen_inherit_nothing(strategy):
    world = attacked("pbft", strategy, 13, 4)
    world.submit(b"payment", *range(13))
    blocks = world.checks.blocks.values()
    world.expect("the payment", lambda: any(block.payload == b"payment" for block in blocks), within_ms=4 * 3_300)
