"""Faults and engine changes at given times, written as KIND:TARGET[:DETAIL]@SECOND[-SECOND]."""

import re
from collections.abc import Collection, Sequence
from typing import Literal, get_args

import msgspec

from bftkit.admin.testnet import size_problem
from bftkit.bench.experiment.network import LONGEST_DELAY_MS, Topology
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine

Kind = Literal["kill", "stop", "restart", "partition", "slow", "byzantine", "engine"]
"""`kill` ends a member at once. `stop` freezes it with its connections open, as SIGSTOP does. `restart` brings back a
killed or stopped member, and kills and starts a running one. `partition` cuts the targets off from the other members,
not from clients. `slow` delays all that a member sends. `byzantine` is for simulated runs. `engine` is a swap."""
OUTAGES = ("kill", "stop")
"""A member is down until the last such fault of it ends, or until a restart."""
ROLES = ("leader", "follower")
SLOW_MS = 200.0
"""The delay of a slow member, unless the fault names one."""

_NUMBER = r"\d+(?:\.\d+)?"
_FORM = re.compile(rf"(\w+):([^:@]+)(?::([^:@]+))?@({_NUMBER})(?:-({_NUMBER}))?")


class TimedFault(msgspec.Struct, frozen=True, kw_only=True):
    """One fault or change. Times are seconds from the start of the measurement."""

    kind: Kind
    target: str
    """`leader`, `follower`, a member or a region, or several joined by `+`; for a swap, the next engine."""
    at_s: float
    until_s: float | None = None
    """When the fault is undone; None: after the measurement, before the verdict."""
    delay_ms: float = 0.0
    """Of a slow member."""
    behaviour: str = ""
    """Of a Byzantine member: a key of `BEHAVIOURS`."""

    def __str__(self) -> str:
        detail = f"{self.delay_ms:g}" if self.kind == "slow" else self.behaviour.replace(" ", "-")
        end = "" if self.until_s is None else f"-{self.until_s:g}"
        return f"{self.kind}:{self.target}{detail and ':'}{detail}@{self.at_s:g}{end}"

    def members(self, replicas: int, network: Topology | None, leader: int, down: Collection[int] = ()) -> list[int]:
        """Return the indexes of the targets; ConfigurationError if there is no such member.

        A follower is the last member that neither leads nor is `down`. For a restart, a role means the members that
        are down, if there are any: the killed leader no longer leads.
        """
        found: list[int] = []
        for name in self.target.split("+"):
            if name in ROLES and self.kind == "restart" and down:
                named = sorted(down)
            elif name == "leader":
                named = [leader]
            elif name == "follower":
                named = [each for each in range(replicas) if each not in (leader, *down, *found)][-1:]
            elif re.fullmatch(r"n\d{1,3}", name):  # in larger clusters, n3 is called n03
                named = [each for each in range(replicas) if each == int(name[1:])]
            else:
                named = [each for each in range(replicas) if network and network.region_of(each) == name]
            if not named:
                raise ConfigurationError(
                    f"{self}: {name!r} names no member; use leader, follower, n0 to n{replicas - 1}, or their regions"
                )
            found += named
        return sorted(set(found))


def parse_fault(text: str) -> TimedFault:
    """Return the fault that `str` writes like this; ConfigurationError if there is none."""
    if (match := _FORM.fullmatch(text)) is None:
        raise ConfigurationError(f"{text!r} is no fault; write kill:leader@20, slow:n1:300@5-10 or engine:raft@8")
    kind, target, detail, at, until = match.groups()
    if kind not in get_args(Kind):
        raise ConfigurationError(f"{text}: the kinds of faults are {', '.join(get_args(Kind))}")
    if until and kind in ("restart", "engine"):
        raise ConfigurationError(f"{text}: `{kind}` has one time, and no end")
    if until and float(until) <= float(at):
        raise ConfigurationError(f"{text}: a fault must end after it starts")
    fields = {"kind": kind, "target": target, "at_s": float(at), "until_s": float(until) if until else None}
    if kind == "slow":
        if detail and not (re.fullmatch(_NUMBER, detail) and 0 < float(detail) <= LONGEST_DELAY_MS):
            raise ConfigurationError(f"{text}: the delay is a number of milliseconds, up to {LONGEST_DELAY_MS:g}")
        fields["delay_ms"] = float(detail or SLOW_MS)
    elif kind == "byzantine":
        fields["behaviour"] = _behaviour(text, detail or "")
    elif detail:
        raise ConfigurationError(f"{text}: only `slow` and `byzantine` take a value after the target")
    return msgspec.convert(fields, TimedFault)


def _behaviour(text: str, detail: str) -> str:
    from bftkit.testing.byzantine.behaviours import BEHAVIOURS

    known = {name.replace(" ", "-"): name for name in BEHAVIOURS}
    if (found := known.get(detail.replace(" ", "-"))) is None:
        raise ConfigurationError(f"{text}: write byzantine:TARGET:BEHAVIOUR@SECOND, with one of {', '.join(known)}")
    return found


def check_faults(faults: Sequence[TimedFault], replicas: int, network: Topology | None, seconds: float) -> None:
    """Raise ConfigurationError unless each fault fits a run of this size and length; EngineError for no engine."""
    for fault in faults:
        if fault.at_s >= seconds or (fault.until_s or 0) > seconds:
            raise ConfigurationError(f"{fault} does not fit a run of {seconds:g} s: use more --seconds")
        if fault.kind == "engine":
            if problem := size_problem(load_engine(fault.target), replicas):
                raise ConfigurationError(f"{fault}: {problem}")
        elif len(fault.members(replicas, network, leader=0)) == replicas and fault.kind == "partition":
            raise ConfigurationError(f"{fault} leaves no member on the other side")
