"""Check that a state machine's results and state depend only on the log.

The same commands are executed under different conditions: another order of sets, another clock and time zone, and with
snapshots and restarts in between. If a result differs, each condition is changed alone to find the cause.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from random import Random
from typing import Any

import msgspec

from bftkit.app.execution.requests import CommandFailure, Result
from bftkit.app.typed.machine import Application
from bftkit.app.typed.transaction import large_field_warning
from bftkit.core.epoch import Limits
from bftkit.core.genesis_arguments import decode_arguments, encode_arguments
from bftkit.errors import ConfigurationError
from bftkit.extras import missing_extra
from bftkit.node.load_application import load_application, try_genesis
from bftkit.testing.determinism.conditions import CAUSES, Laboratory
from bftkit.testing.determinism.group import first_config
from bftkit.testing.determinism.runs import Trace

COMMANDS = 300
"""Default number of commands."""
VARIANTS = (1, 2)
"""Ways to change all conditions: a set of two elements has the same order under half of all hash seeds."""
LARGEST_BATCH = 12
"""The largest batch, in the second half of a check; in the first half, each command has its own batch."""
WHOLE = 10
"""Commands that are unchanged results of `make_command`, before damaged ones are mixed in."""
DAMAGED = 0.2
"""Fraction of damaged commands after that."""
LONGEST_RANDOM_COMMAND = 24
UNNAMED_CALLERS = (b"\x01" * 32, b"\x02" * 32)
"""Public keys of made-up clients, who call beside those that the genesis arguments name."""


class ApplicationFinding(msgspec.Struct, frozen=True, kw_only=True):
    """The first command with different effects in two executions, or which always stops its node."""

    effect: str
    """What differs: "result", "event", "state" or "exception", which stops some nodes; "raises" stops all."""
    number: int
    """The number of the command, from 1."""
    command: bytes
    batch: int
    """Size of the batch from this command on; any of these commands may be the cause."""
    detail: str
    """The two different outcomes."""
    cause: str = ""
    """The condition in `CAUSES` that makes a difference alone; empty if several are needed, or if all raise."""
    keys: tuple[bytes, ...] = ()
    """The parts of the state that differ, if the state machine has `digests`."""


class ApplicationVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a check."""

    application: str
    commands: int
    seed: int
    raised: dict[str, int]
    """How many commands were answered with an exception, by the name of its type."""
    changed_state: bool
    """Whether any command has changed the state. If not, the check proves nothing."""
    finding: ApplicationFinding | None = None
    warnings: tuple[str, ...] = ()
    """What is deterministic but costly: plain fields of a typed class that have become large."""

    @property
    def ok(self) -> bool:
        """Return whether the check found no difference with commands that change the state."""
        return self.finding is None and self.changed_state


def check_application(
    application: str | type[Application],
    commands: Iterable[bytes] = (),
    *,
    count: int = COMMANDS,
    seed: int = 0,
    genesis_arguments: Mapping[str, Any] | None = None,
) -> ApplicationVerdict:
    """Execute commands under different conditions, and compare results and states after each batch.

    The state machine is a class, or its name "package.module:Class", which other processes can import. The given
    commands are extended to `count` by random ones, as in `simulate`, and by damaged
    copies, because clients may submit anything. `seed` determines all random choices. `genesis_arguments` are those of
    the class's `@genesis`, which runs under all conditions too. The class governs a made-up group of seven members,
    and gets outcomes of its requests and evidence. The callers are the public keys among the genesis arguments, and two
    made-up ones; the first of them calls all given commands.

    Raises ConfigurationError if the class cannot be imported or created or its genesis fails, and ApplicationError if
    it ends its process.
    """
    name = application if isinstance(application, str) else f"{application.__module__}:{application.__qualname__}"
    if name.startswith("__main__:"):
        raise ConfigurationError(f"{name} cannot be imported by other processes: move it to a module")
    if problem := missing_extra("checking an application", "time_machine"):
        raise ConfigurationError(problem)
    random, arguments = Random(seed), encode_arguments(genesis_arguments)
    try_genesis(name, arguments, Limits(), first_config())
    given, keys = list(commands), [*_keys_in(decode_arguments(arguments)), *UNNAMED_CALLERS]
    chosen = _enough(list(given), getattr(load_application(name), "make_command", None), count, random)
    batches = _in_batches(chosen, random)
    callers = keys[:1] * len(given) + random.choices(keys, k=len(chosen) - len(given))
    with Laboratory(name, arguments, callers) as laboratory:
        usual = laboratory.execute(batches)
        finding = _find(laboratory, batches, usual)
    results = [result for step in usual.steps for result in step.results]
    return ApplicationVerdict(
        application=name,
        commands=len(chosen),
        seed=seed,
        raised=dict(Counter(result.exception for result in results if isinstance(result, CommandFailure))),
        changed_state=usual.start is None or any(step.root != usual.start.root for step in usual.steps),
        finding=finding,
        warnings=tuple(large_field_warning(*field) for field in usual.large_fields.items()),
    )


def _keys_in(value: Any) -> Iterator[bytes]:
    """Yield what looks like a public key in a genesis argument: 32 bytes, or their hexadecimal digits."""
    if isinstance(value, dict | list | tuple):
        for item in value.items() if isinstance(value, dict) else value:
            yield from _keys_in(item)
    elif isinstance(value, str) and re.fullmatch(r"[0-9a-fA-F]{64}", value):
        yield bytes.fromhex(value)
    elif isinstance(value, bytes) and len(value) == len(UNNAMED_CALLERS[0]):
        yield value


def _enough(commands: list[bytes], make: Callable[[Random], bytes] | None, count: int, random: Random) -> list[bytes]:
    """Add commands until there are `count`."""
    while len(commands) < count:
        whole = make is not None and (len(commands) < WHOLE or random.random() >= DAMAGED)
        commands.append(make(random) if make is not None and whole else _damaged(commands, random))
    return commands


def _damaged(commands: Sequence[bytes], random: Random) -> bytes:
    """Return a damaged copy of a command, or random bytes."""
    if not commands or random.random() < 0.1:
        return random.randbytes(random.randrange(LONGEST_RANDOM_COMMAND))
    command, other = random.choice(commands), random.choice(commands)
    begin, end = sorted((random.randrange(len(command) + 1), random.randrange(len(command) + 1)))
    middle = random.choice((b"", random.randbytes(1), other[begin:end], command[begin:end] * 2))
    return (command[:begin] + middle + command[end:])[: max(len(command), LONGEST_RANDOM_COMMAND)]


def _in_batches(commands: Sequence[bytes], random: Random) -> list[list[bytes]]:
    """Split commands into batches: single ones in the first half, to identify a faulty command, then random sizes."""
    place = len(commands) // 2
    batches = [[command] for command in commands[:place]]
    while place < len(commands):
        end = place + random.randint(1, LARGEST_BATCH)
        batches.append(list(commands[place:end]))
        place = end
    return batches


def _find(laboratory: Laboratory, batches: Sequence[list[bytes]], usual: Trace) -> ApplicationFinding | None:
    """Compare normal conditions with others. Return the first difference, or a command that always stops its node."""
    for variant in VARIANTS:
        other = laboratory.execute(batches, CAUSES, variant)
        place = _parting(usual, other)
        if place is not None:
            cause = _cause(laboratory, batches, usual)
            return _show(laboratory, batches[: place + 1], variant, cause) or _describe(
                batches, usual, other, place, cause
            )
    if not usual.steps[-1].error:
        return None
    apart = _last_apart(batches[: len(usual.steps)])
    alone = laboratory.execute(apart)
    if alone.steps[-1].error:
        return _describe(apart, alone, alone, len(alone.steps) - 1)
    return _describe(batches, usual, usual, len(usual.steps) - 1)


def _last_apart(batches: Sequence[list[bytes]]) -> list[list[bytes]]:
    """Return the same batches, with each command of the last one in its own batch."""
    return [*batches[:-1], *([command] for command in batches[-1])]


def _cause(laboratory: Laboratory, batches: Sequence[list[bytes]], usual: Trace) -> str:
    """Change one condition at a time, and return the first one that makes a difference alone, or ""."""
    for cause in CAUSES:
        for variant in VARIANTS:
            if _parting(usual, laboratory.execute(batches, (cause,), variant)) is not None:
                return cause
    return ""


def _show(
    laboratory: Laboratory, batches: Sequence[list[bytes]], variant: int, cause: str
) -> ApplicationFinding | None:
    """Repeat a difference, if possible with single commands at the end. Return None if it does not occur again."""
    for tried in (_last_apart(batches), batches):
        usual, other = laboratory.execute(tried), laboratory.execute(tried, CAUSES, variant)
        place = _parting(usual, other)
        if place is not None:
            return _describe(tried, usual, other, place, cause)
    return None


def _parting(one: Trace, other: Trace) -> int | None:
    """Return the index of the first batch with another effect, or None."""
    for place, (here, there) in enumerate(zip(one.steps, other.steps, strict=False)):
        if msgspec.structs.replace(here, detail=there.detail) != there:
            return place
    return None


def _shown(result: Result) -> str:
    return f"raised {result.exception}" if isinstance(result, CommandFailure) else repr(result)


def _describe(
    batches: Sequence[list[bytes]], usual: Trace, other: Trace, place: int, cause: str = ""
) -> ApplicationFinding:
    """Return the difference between two executions of a batch."""
    here, there, batch = usual.steps[place], other.steps[place], batches[place]
    before = sum(map(len, batches[:place]))
    first, together = 0, len(batch)
    if here.error or there.error:
        effect = "raises" if here.error == there.error else "exception"
        detail = " / ".join(dict.fromkeys(step.detail or "nothing was raised" for step in (here, there)))
    elif here.results != there.results:
        first = next(number for number, result in enumerate(here.results) if result != there.results[number])
        effect, together, detail = "result", 1, f"{_shown(here.results[first])} / {_shown(there.results[first])}"
    elif here.events != there.events:
        pair = next(pair for pair in zip_longest(here.events, there.events) if pair[0] != pair[1])
        effect, detail = (
            "event",
            " / ".join("no event" if each is None else f"{each.kind} {each.data!r}" for each in pair),
        )
        if (index := min(each.command for each in pair if each is not None)) >= 0:  # else a hook has emitted it
            first, together = index, 1
    elif here.requests != there.requests:
        effect, detail = "state", f"it requests {list(here.requests)} / {list(there.requests)}"
    else:
        effect, detail = "state", f"state digest {here.root.hex()[:12]} / {there.root.hex()[:12]}"
    if usual.start is not None and other.start is not None and usual.start.root != other.start.root:
        detail += "; the states differ before the first command already: look at the genesis and the constructor"
    at_end = len(usual.steps) == len(other.steps) == place + 1
    mine, theirs = (usual.digests or {}, other.digests or {}) if at_end else ({}, {})
    return ApplicationFinding(
        effect=effect,
        number=before + first + 1,
        command=batch[first],
        batch=together,
        detail=detail,
        cause=cause,
        keys=tuple(sorted(key for key in {**mine, **theirs} if mine.get(key) != theirs.get(key))),
    )
