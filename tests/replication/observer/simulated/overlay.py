"""All observers of a simulated run, around its members. An address is the name of a member or an observer."""

from collections import Counter, defaultdict

import msgspec

from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.host.network.addresses.record import AddressRecord
from bftkit.replication.observer.sources import ObserverEnvironment
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.processor import SimulatedProcessor
from bftkit.testing.sim.world import World
from tests.replication.observer.simulated.links import LinkEnd
from tests.replication.observer.simulated.node import BlockHashes, SimulatedObserver


class Overlay:
    """Adds observers to a world, connects them, and compares their blocks with those of the members."""

    def __init__(self, world: World) -> None:
        """Call this before the world starts."""
        self.world = world
        self._random = world.choices.random("overlay")
        members = world.settings.membership.members
        self._members = {member.name: node for member, node in zip(members, world.nodes, strict=False)}
        self._keys = {member.name: member.public_key for member in members}
        self.observers: dict[str, SimulatedObserver] = {}
        self.sent: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """Bytes that each member and observer has sent on these connections, by type of message."""
        self.blocks: BlockHashes = BlockHashes()
        """Those that correct members have executed."""
        for node in world.nodes:
            if node.honest:
                node.history = self.blocks

    def add(self, seed: str, *, discovers: bool = True) -> SimulatedObserver:
        """Start an observer that knows one address."""
        name = f"o{len(self.observers):02}"
        self._keys[name] = self.world.signatures.public_key(name)
        environment = ObserverEnvironment(
            verifier=SimulatedProcessor(self.world.signatures.verify),
            draw=self._random.randrange,
            secret=name.encode(),
            read_clock=lambda: self.world.events.now_us // 1_000,
            public_key=self._keys[name],
            record=self._record(name),
            open_record=self._open_record,
            seeds=(seed,),
            discovers=discovers,
        )
        self.observers[name] = SimulatedObserver(name, self.world.nodes[0], environment, self.dial)
        self.observers[name].start()
        return self.observers[name]

    def _record(self, name: str) -> bytes:
        key = self._keys[name]
        return canonical(AddressRecord(name, key, 1, "", name, self.world.signatures.sign(key, name.encode())))

    def _open_record(self, encoded: bytes) -> AddressRecord | None:
        try:
            record = msgspec.msgpack.decode(encoded, type=AddressRecord)
        except DECODE_ERRORS:
            return None
        is_valid = self.world.signatures.verify(record.public_key, record.client_address.encode(), record.signature)
        return record if is_valid else None

    def dial(self, observer: SimulatedObserver, address: str) -> None:
        """Connect an observer to an address, if a machine runs there."""
        source = self._members.get(address) or self.observers.get(address)
        if source is None or not source.alive:
            return
        context, name, sources = self.world.context, observer.name, observer.machine.sources
        server = source.member.observers if isinstance(source, SimulatedNode) else source.machine.observers
        delay_us = context.profile.link_us[0] + self._random.randrange(context.profile.link_us[1] + 1)
        near = LinkEnd(context, observer, sources, self._keys[address], address.encode(), delay_us, self.sent[name])
        far = LinkEnd(context, source, server, self._keys[name], name.encode(), delay_us, self.sent[address])
        near.other, far.other = far, near
        server.connect(far, list(map(self._record, self._members)) if address in self._members else ())
        sources.connect(near, address)
        observer.turn()

    def settle(self, observers: list[SimulatedObserver], within_ms: int) -> None:
        """Run until these observers have the members' present height; raise Violation if late, or for a false block."""
        events, height = self.world.events, max(self.blocks, default=0)

        def lagging() -> list[SimulatedObserver]:
            return [each for each in observers if each.executor.height < height or each.machine.why_unavailable()]

        events.run(events.now_us + 1_000 * within_ms, lambda: not lagging(), every=20)
        for each in lagging():
            raise Violation(f"{each.name} stays at height {each.executor.height} of {height}: {each.machine.problem}")
        for each in observers:
            for at, found in each.blocks.items():
                if self.blocks.get(at, found) != found:
                    raise Violation(f"{each.name} has another block at height {at} than the members")
