"""A member that gets no checkpoints keeps a bounded log and records, with every engine, and then rejoins."""

from typing import Any

import pytest

from bftkit.core.inputs import SuspectLeader
from bftkit.core.log import Commit
from bftkit.plugins import load_engine
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.engines.scenario import all_decided


class LaggingGroup(EngineGroup):
    """Four engines, of which one may get all messages but neither checkpoints nor the decisions of its peers."""

    def __init__(self, engine: str) -> None:
        super().__init__(load_engine(engine), 4, 1, settings=GroupSettings(invariants=True))
        self.lagging: Instance | None = None
        self.start()

    def _set_stable(self, instance: Instance, certificate: Any) -> None:
        if instance is not self.lagging:
            super()._set_stable(instance, certificate)

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        return receiver is not self.lagging or not isinstance(what, Commit)

    @property
    def others(self) -> list[Instance]:
        return [one for one in self.instances if one.alive and one is not self.lagging]

    def order(self, blocks: int) -> None:
        """Submit blocks one after the other, and wait until the members that do not lag have decided each."""
        for _ in range(blocks):
            self.submit(f"b{len(self.names)}")
            self.run_until(lambda: all_decided(self.others), 60_000)

    def replace_leader(self) -> None:
        if self.others[0].engine.leader is not None:
            for instance in self.others:
                self.step(instance, SuspectLeader(self.now))
        self.run(3_000)


@pytest.mark.quick("steady-*", "changing-pbft", "changing-raft")
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("leaders", ["steady", "changing"])
def test_the_records_are_bounded_and_the_member_rejoins(engine, leaders):
    group = LaggingGroup(engine)
    group.order(4)
    lagging = group.lagging = group.instances[3]
    records, positions, views = [], [], []
    for _ in range(12):
        if leaders == "changing":
            group.replace_leader()
        group.order(8)
        records.append(len(lagging.records))
        positions.append(lagging.position)
        views.append(group.instances[0].engine.view)
    assert leaders == "steady" or views[-1] >= views[-5] + 4
    assert positions[-1] == positions[-5] < group.instances[0].position
    # Raft records a term and a vote in each election, and PBFT leaving and entering a view, until the host compacts.
    assert records[-1] - records[-5] <= (0 if engine == "hotstuff" else 2 * (views[-1] - views[-5]))

    group.lagging = None
    group.order(8)
    group.crash(1)
    group.order(8)  # a quorum needs its votes now
