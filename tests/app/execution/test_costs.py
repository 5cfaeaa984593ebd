"""The cost of executing typed commands from independent callers, in Python calls and tree nodes."""

import sys
from random import Random
from uuid import UUID

import pytest
from msgspec import Raw
from msgspec.structs import replace

from benchmarks.command_counts import Profile
from bftkit import encode_call
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import SignedCommands
from bftkit.app.typed.machine import TypedMachine
from bftkit.app.typed.replay import KeyedCall, period_ms
from bftkit.batteries.dictionary import Dict
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.protocol.wire.auth import verify
from tests.replication.replica.parts import batch_of, genesis_of, open_session

PERIOD_MS = period_ms(Limits())


class Callers:
    """An executor whose blocks have one `Dict.put` from each session."""

    def __init__(self, count: int, *, has_keys: bool = False) -> None:
        self.count, self.has_keys, self.random = count, has_keys, Random(0)
        self.machine, genesis = TypedMachine(Dict()), genesis_of()
        self.executor = Executor(
            self.machine, replace(genesis, config=replace(genesis.config, limits=Limits())), verify
        )
        body = batch_of(*(open_session(nonce=number.to_bytes(16)) for number in range(count)))
        self.executor.execute(body.ref, body.blob, 1, is_verified=True)
        self.run(1)

    def envelope(self, caller: int, sequence: int, time_ms: int) -> SignedCommands:
        call = encode_call(Dict.put, f"key{caller}", f"{sequence:128}")
        if self.has_keys:
            call = canonical(KeyedCall(str(UUID(bytes=self.random.randbytes(16))).encode(), time_ms, call))
        return SignedCommands((1, caller), sequence, 1, sequence - 1, Raw(canonical([call])), bytes(64))

    def run(self, blocks: int, time_ms: int = 0) -> float:
        """Execute and hash some blocks, and return the Python calls per command, without the stack padding."""
        heights = range(self.executor.height + 1, self.executor.height + 1 + blocks)
        bodies = [batch_of(*(self.envelope(each, at - 1, time_ms) for each in range(self.count))) for at in heights]
        profile, previous, answers = Profile(), sys.getprofile(), []
        profile.is_on = True
        self.machine.rows.nodes.database.commit(self.machine.rows.nodes.new, ())
        self.machine.rows.committed()
        sys.setprofile(profile.hook)
        try:
            for height, body in zip(heights, bodies, strict=True):
                answers += self.executor.execute(
                    replace(body.ref, time_ms=time_ms), body.blob, height, is_verified=True
                )
            self.executor.flush()
        finally:
            sys.setprofile(previous)
        assert [getattr(each.reply, "results", ()) for each in answers] == [(canonical(None),)] * blocks * self.count
        return sum(calls for (_, name), calls in profile.calls.items() if name != "_descend") / len(answers)


@pytest.mark.parametrize(("callers", "blocks", "budget"), [(1, 50, 100), (40, 6, 62)])
def test_a_command_stays_within_its_budget(callers, blocks, budget):
    assert Callers(callers).run(blocks) <= budget


@pytest.mark.parametrize("callers", [1, 40])
def test_a_random_key_at_most_doubles_the_cost_including_its_expiry(callers):
    plain, keyed = Callers(callers), Callers(callers, has_keys=True)
    for time_ms in range(0, 3 * PERIOD_MS, PERIOD_MS):
        assert keyed.run(6, time_ms) <= 2 * plain.run(6, time_ms)


@pytest.mark.full
def test_random_keys_share_the_nodes_that_a_commit_writes():
    callers = Callers(40, has_keys=True)
    callers.run(50)
    callers.run(6)
    assert len(callers.machine.rows.nodes.new) < 240 / 5
