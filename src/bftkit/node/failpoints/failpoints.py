"""Arm failpoints, and perform their actions when the node reaches them.

A process is configured by an environment variable::

    BFTKIT_FAILPOINT="wal.before_fsync=kill@3; driver.before_send=sleep=20%0.1; seed=7"

Each entry has a name, an action, and optionally a condition: `@3` triggers on the third hit only,
`@3+` on the third and all later hits, and `%0.1` with probability 0.1, using the seed (0 by default).

The code at a failpoint calls a `Hit` with its name. If no failpoint is armed, the `Hit` is `ignore_hit`, a no-op.
The simulator passes a function of its own.
"""

import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterable
from enum import Enum
from random import Random

import msgspec

from bftkit.errors import ConfigurationError, StorageError, StorageFull
from bftkit.node.failpoints.registry import failpoint

VARIABLE = "BFTKIT_FAILPOINT"
"""The environment variable that `bftkit.node.process` reads."""

MAX_SLEEP_MS = 600_000

Hit = Callable[[str], None]
"""A callback that receives the name of each failpoint that the node reaches.

The callback may raise an exception or never return.
"""


def ignore_hit(name: str) -> None:
    """Ignore a failpoint hit.

    This is the default callback when no failpoint is armed.
    """


# -- actions ----------------------------------------------------------------------------------------


class Action(Enum):
    """The action that an armed failpoint performs when triggered."""

    KILL = "kill"
    """Kill the process, as `kill -9` does."""
    EXIT = "exit"
    """Exit immediately with the given code, without any cleanup (`exit=CODE`)."""
    ERROR = "error"
    """Raise StorageError to simulate a disk failure."""
    FULL = "full"
    """Raise StorageFull to simulate a full disk.

    This action is valid only before a step that needs disk space.
    """
    SLEEP = "sleep"
    """Block the thread for the given number of milliseconds (`sleep=MS`)."""
    STOP = "stop"
    """Suspend the process until it receives SIGCONT."""


_NUMBERS = {Action.EXIT: ("a code", 255), Action.SLEEP: ("milliseconds", MAX_SLEEP_MS)}
"""The description and maximum value of each action's numeric argument."""


class Armed(msgspec.Struct, frozen=True):
    """An armed failpoint with its action and trigger condition."""

    name: str
    action: Action
    number: int = 0
    """The action's argument: an exit code, or a duration in milliseconds."""
    first: int = 1
    """The number of the first hit that triggers the action, counting from 1."""
    again: bool = True
    """Whether hits after the one numbered `first` also trigger the action."""
    chance: float = 1.0
    """Probability that an eligible hit triggers the action."""


Act = Callable[[Armed], None]
"""A callback that performs all failpoint actions other than injected disk errors."""


def act_on_process(armed: Armed) -> None:
    """Kill, exit, delay or suspend the current process."""
    match armed.action:
        case Action.KILL:
            os.kill(os.getpid(), signal.SIGKILL)
        case Action.STOP:
            os.kill(os.getpid(), signal.SIGSTOP)
        case Action.EXIT:
            os._exit(armed.number)
        case _:
            time.sleep(armed.number / 1_000)


class Failpoints:
    """The armed failpoints and their hit counts.

    The `hit` method is thread-safe.
    """

    def __init__(self, armed: Iterable[Armed], *, seed: int = 0, act: Act = act_on_process) -> None:
        """Arm the given failpoints.

        Raises:
            ConfigurationError: A failpoint is unknown, is armed twice, or does not support its action.
        """
        self._act = act
        self._lock = threading.Lock()
        self._armed: dict[str, Armed] = {}
        for each in armed:
            known = failpoint(each.name)
            if each.name in self._armed:
                raise ConfigurationError(f"duplicate failpoint: {each.name}; remove one of the entries")
            if each.action is Action.FULL and not known.may_be_full:
                raise ConfigurationError(
                    f"unsupported action 'full' for failpoint {each.name}: the operation allocates no disk space"
                )
            self._armed[each.name] = each
        self._hits = dict.fromkeys(self._armed, 0)
        # With a generator for each failpoint, the draws of one do not depend on how often others are reached.
        self._random = {name: Random(f"{seed}/{name}") for name in self._armed}

    def __bool__(self) -> bool:
        return bool(self._armed)

    @property
    def armed(self) -> tuple[Armed, ...]:
        """The armed failpoints."""
        return tuple(self._armed.values())

    def hit(self, name: str) -> None:
        """Perform the action for the failpoint `name` if the failpoint is armed and its trigger condition is met."""
        armed = self._armed.get(name)
        if armed is None or not self._is_due(armed):
            return
        if armed.action is Action.ERROR:
            raise StorageError(f"injected I/O error at the failpoint {name}")
        if armed.action is Action.FULL:
            raise StorageFull(f"injected disk-full error at the failpoint {name}")
        self._act(armed)

    def _is_due(self, armed: Armed) -> bool:
        with self._lock:
            self._hits[armed.name] += 1
            hits = self._hits[armed.name]
            if hits != armed.first and not (armed.again and hits > armed.first):
                return False
            return armed.chance >= 1.0 or self._random[armed.name].random() < armed.chance


# -- the variable -----------------------------------------------------------------------------------

_ENTRY = re.compile(
    r"(?P<name>[^=@%]+)=(?P<action>[^=@%]*)(?:=(?P<number>[^=@%]*))?(?:@(?P<hit>[^=@%]*))?(?:%(?P<chance>[^=@%]*))?"
)


def parse_failpoints(text: str, *, act: Act = act_on_process) -> Failpoints:
    """Parse a string in the format of `BFTKIT_FAILPOINT`.

    Raises:
        ConfigurationError: The string is invalid.
    """
    armed, seed = [], 0
    for entry in filter(None, map(str.strip, text.split(";"))):
        key, _, value = entry.partition("=")
        if key.strip() == "seed":
            seed = _parse_int(entry, "a seed", value, 0, 2**64)
        else:
            armed.append(_parse(entry))
    return Failpoints(armed, seed=seed, act=act)


def _parse(entry: str) -> Armed:
    match = _ENTRY.fullmatch(entry)
    if match is None:
        raise _invalid_entry(entry, "expected name=action, optionally followed by @HIT, @HIT+ or %PROBABILITY")
    known = failpoint(match["name"].strip())
    word = match["action"].strip()
    if word not in [action.value for action in Action]:
        raise _invalid_entry(
            entry, f"unknown action {word!r}; expected one of {', '.join(action.value for action in Action)}"
        )
    action, number = Action(word), 0
    if action in _NUMBERS:
        what, most = _NUMBERS[action]
        number = _parse_int(entry, f"{word}={what}", match["number"] or "", 0, most)
    elif match["number"] is not None:
        raise _invalid_entry(entry, f"action {word} takes no argument, got {match['number']!r}")
    hit = match["hit"].strip() if match["hit"] is not None else "1+"
    return Armed(
        known.name,
        action,
        number,
        first=_parse_int(entry, "@HIT", hit.removesuffix("+"), 1, 2**64),
        again=hit.endswith("+"),
        chance=_probability(entry, match["chance"]),
    )


def _parse_int(entry: str, what: str, text: str, least: int, most: int) -> int:
    text = text.strip()
    if not (text.isascii() and text.isdecimal()) or not least <= int(text) <= most:
        raise _invalid_entry(entry, f"{what} must be an integer from {least} to {most}, not {text!r}")
    return int(text)


def _probability(entry: str, text: str | None) -> float:
    if text is None:
        return 1.0
    if not re.fullmatch(r"\s*(0?\.\d+|1(\.0*)?)\s*", text) or not float(text):
        raise _invalid_entry(entry, f"%PROBABILITY must be above 0 and at most 1, like %0.25, not {text!r}")
    return float(text)


def _invalid_entry(entry: str, problem: str) -> ConfigurationError:
    return ConfigurationError(f"cannot arm the failpoint {entry!r}: {problem}")
