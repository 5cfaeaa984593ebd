"""Random commands of any kind, with faults, on all engines: equal states, and no member stops."""

import msgspec
import pytest

from bftkit.app.typed.machine import interface_of
from bftkit.testing import simulate
from tests.app.typed.bank import Odd


def any_command(random):
    """Return a valid call, one with wrong arguments, or garbage."""
    data = interface_of(Odd).make_command(random)
    if random.random() < 0.8:
        return data
    name, *arguments = msgspec.msgpack.decode(data)
    odd = (2**64 - 1, -1, float("nan"), "\x00", b"", None, [[[]]], {"a": {}}, 1e400)
    changed = (
        lambda: [name, *arguments, random.choice(odd)],
        lambda: [name, *arguments[1:]],
        lambda: [name, *(random.choice(odd) for _ in arguments)],
        lambda: [random.choice(odd), *arguments],
        lambda: random.choice(odd),
    )
    if random.random() < 0.2:
        return random.choice((b"\x91" * random.randrange(1, 2_000), random.randbytes(random.randrange(20))))
    return msgspec.msgpack.encode(random.choice(changed)())


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
@pytest.mark.quick("pbft")
def test_random_commands_never_stop_a_member_or_split_the_state(engine):
    executed = 0
    for seed in range(12):
        outcome = simulate(Odd, seed=seed, faults="all", engine=engine, commands=any_command)
        assert outcome.ok, (seed, outcome.violations)
        executed += outcome.acknowledged
    assert executed > 400
