"""Random commands of any kind, with restarts: equal states, and no member stops."""

import msgspec
import pytest

from bftkit.apps.replicated.model.machine import interface_of
from tests.apps.replicated.model.bank import Odd
from tests.apps.replicated.model.replicas import run_replicas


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
def test_random_commands_never_stop_a_member_or_split_the_state():
    assert sum(run_replicas(Odd, seed, commands=any_command).total() for seed in range(12)) > 400
