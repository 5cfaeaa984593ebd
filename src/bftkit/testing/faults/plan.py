"""The planned faults of a run, which are drawn before it starts.

A fault specifies its kind, time, duration and affected nodes. Faults that affect a fraction of all messages
are not planned: `Network` draws them individually.
"""

from random import Random

import msgspec

from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import PLANNED, Profile
from bftkit.testing.faults.random_choices import Stream


class Fault(msgspec.Struct, frozen=True):
    """One planned fault."""

    at_us: int
    kind: str
    """The name of the fault kind from `PLANNED`, such as "crashes" or "partitions"."""
    members: tuple[int, ...]
    """All instances in random order.

    The fault affects the first few instances, depending on its kind.
    """
    share: int
    """Number of instances on the first side of a partition."""
    lasts_us: int
    mode: CrashMode
    """Determines which unsynced writes survive a crash."""
    number: int
    """A random number from which the fault's remaining parameters are derived."""


def draw_faults(profile: Profile, members: int, random: Random) -> tuple[Fault, ...]:
    """Draw random faults according to a profile, and return them in chronological order."""
    faults: list[Fault] = []
    least, spread = profile.down_ms
    for kind in PLANNED:
        for _ in range(getattr(profile, kind)):
            order = random.sample(range(members), members)
            faults.append(
                Fault(
                    random.randrange(1, profile.duration_ms * 1_000),
                    kind,
                    tuple(order),
                    random.randint(1, max(1, members - 1)),
                    1_000 * (least + random.randrange(spread + 1)),
                    random.choice(profile.crash_modes),
                    random.randrange(1 << 20),
                )
            )
    return tuple(sorted(faults, key=lambda fault: fault.at_us))


def chosen_faults(faults: tuple[Fault, ...], stream: Stream) -> tuple[Fault, ...]:
    """Return the faults to inject, omitting any that shrinking has removed."""
    return tuple(fault for number, fault in enumerate(faults) if stream.chance("fault", number, 1.0))
