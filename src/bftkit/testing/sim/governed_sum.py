"""A simulated application that reconfigures its own group in response to commands and to evidence."""

from collections.abc import Sequence
from functools import partial
from random import Random

import msgspec

from bftkit.app.execution.governing import Evidence, change_engine, change_members, members
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.governance import ChangeOutcome, EngineChoice
from bftkit.testing.engine_specs import default_options, library_specs, spec_of
from bftkit.testing.faults.reconfigurations import with_distinct_timeouts
from bftkit.testing.sim.workload import Sum, Workload, small_numbers

REQUESTS = 0.1
"""Fraction of commands that request a reconfiguration."""

_LASTS = (4, 40, 1_000)
"""Possible lifetimes of a reconfiguration request, in heights."""


class GovernedSum(Sum):
    """A `Sum` state machine whose commands can also swap the engine, and remove or re-add the last member.

    The member count, reconfiguration outcomes and evidence all affect the sum, so replicas that disagree about them
    diverge.
    """

    total: int

    def __init__(self, engines: Sequence[EngineSpec]) -> None:
        super().__init__()
        self._engines = engines
        self._last: Member | None = None

    def genesis(self, arguments: dict[str, object]) -> None:
        """Remember the group's last member, which commands may later remove and re-add."""
        self._last = members()[-1]

    def apply(self, command: bytes) -> bytes:
        """Add a number and return the sum.

        The command `?N` requests a random reconfiguration, seeded with N.
        """
        if not command.startswith(b"?"):
            return super().apply(command)
        number = int(command[1:])
        random = Random(number)
        lasts = random.choice(_LASTS)
        if self._last is None or random.random() < 0.5:
            spec = random.choice(self._engines)
            options = canonical(with_distinct_timeouts(default_options(spec), number))
            choice = EngineChoice(spec.name, spec.version, spec.fault_model, options)
            change_engine(choice, allow_downgrade=True, lasts=lasts)
        elif self._last in members():
            change_members(remove=[self._last.name], lasts=lasts)
        else:
            change_members(add=[self._last], lasts=lasts)
        if random.random() < 0.2:
            raise Rejected("injected failure after a reconfiguration request")
        return super().apply(b"%d" % len(members()))

    def on_change(self, outcome: ChangeOutcome) -> None:
        """Add the request's height to the sum if the reconfiguration succeeded, or subtract the height if it failed."""
        self.total += outcome.request.height * (1 if outcome.problem is None else -1)

    def on_evidence(self, evidence: Evidence) -> None:
        """Fold the evidence's position into the sum, and remove the accused member if it is the group's last member."""
        self.total += 1 + evidence.position
        if self._last is not None and evidence.member == self._last.name:
            change_members(remove=[evidence.member])

    def snapshot(self) -> bytes:
        """Serialise the sum and the removable member."""
        return canonical((self.total, self._last))

    def restore(self, data: bytes) -> None:
        """Restore the sum and the removable member from a snapshot."""
        self.total, self._last = msgspec.msgpack.decode(data, type=tuple[int, Member | None])


def _command(random: Random) -> bytes:
    return b"?%d" % random.randrange(10**6) if random.random() < REQUESTS else small_numbers(random)


def governed_workload(engine: str | EngineSpec) -> Workload:
    """Return a self-reconfiguring workload that starts with `engine`.

    If `engine` tolerates Byzantine faults, the workload swaps only to engines that also do.
    """
    first = spec_of(engine)
    for_groups = (spec for spec in library_specs() if spec.name != "solo")
    engines = [spec for spec in for_groups if first.fault_model in (FaultModel.CRASH, spec.fault_model)]
    return Workload(partial(GovernedSum, engines if first in engines else [first]), _command, application_governs=True)
