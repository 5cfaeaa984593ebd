"""Broken rules of the replicated class that random schedules must find, which shows that their checks can fail."""

import time

import msgspec

from bftkit.testing.simulator.run import run_schedule
from tests.mutants.runner import Mutant, rewriting
from tests.testing.simulator.classes.counters import APPLICATION


class ClassSchedules(msgspec.Struct, frozen=True):
    """Consecutive seeds of `bftkit sim run --application`."""

    profile: str
    count: int = 100

    def describe(self) -> str:
        """Say where it looks."""
        return f"a class on a simulated chain, profile {self.profile}"

    def run(self, until: float) -> str | None:
        """Return the first violation with its seed, or None when seeds or time run out."""
        for seed in range(self.count):
            if violations := run_schedule(seed, profile=self.profile, application=APPLICATION).violations:
                return f"seed {seed}: {violations[0]}"
            if time.process_time() > until:
                break
        return None


_CLASS = "bftkit.apps.replicated."
_LANES, _GOVERNANCE = _CLASS + "execution.lanes:", _CLASS + "model.governance:"
_CALLS = _CLASS + "node.block_calls:BlockCalls."
_STATE, _TRANSACTION = _CLASS + "node.state:State.", _CLASS + "node.transaction:"

# Each row has the rule, the function, its texts with their replacements, and the profile.
# fmt: off
_RULES = [
    ("a lane does not belong to the signing key", _CALLS + "run",
     "lanes.fate(share, caller, call,", "lanes.fate(share, own := Caller(transaction.key.hex(), call.name), call,",
     "results[-1] = b", "lanes.record(share, own, call, results[-1]); results[-1] = b", "calm"),
    ("a lane belongs to an account", _LANES + "lane_id", "caller.account, ", "", "byzantine"),
    ("a number runs once", _LANES + "Lanes.fate", ">= call.number", "> call.number", "calm"),
    ("the previous period counts", _LANES + "Lanes._read", "self._period - 1", "self._period", "calm"),
    ("an expired call does not run", _LANES + "Lanes.fate", "call.expires_ms <= time_ms", "False", "byzantine"),
    ("results come from the committed state", _STATE + "execute", "self._show(parent)", "pass", "calm"),
    ("a read waits at the barrier", "bftkit.testing.simulator.classes.node:ClassNode.is_fresh",
     "self.fresh.number >= barrier and ", "", "network"),
    ("a transaction is signed", _TRANSACTION + "check", "if not verify(", "if False and not verify(", "byzantine"),
    ("the state confirms an account", _CALLS + "run", "share == transaction.account", "True",
     "(transaction.account or not is_skipped) and", "not transaction.account and", "byzantine"),
    ("another key needs an open command", _CALLS + "_refusal", "if failure is None", "if True", "byzantine"),
    ("a change needs the threshold", _GOVERNANCE + "Governance._approve", "(digest) - 1", "(digest) - 3",
     "byzantine"),
    ("an upgrade waits for the validators", _GOVERNANCE + "Charter.confirmed_schema", " or self.missing()", "",
     "all(quorums)", "True", "calm"),
    ("a change takes effect despite a false confirmation", _GOVERNANCE + "Charter.confirmed_schema",
     " if key not in change.without]", "]", "byzantine"),
]
# fmt: on

MUTANTS = [
    Mutant(f"simulated class: {rule}", f"{rule.capitalize()}.", target, rewriting(*edits), (ClassSchedules(profile),))
    for rule, target, *edits, profile in _RULES
]
