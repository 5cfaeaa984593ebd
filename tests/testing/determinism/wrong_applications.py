"""State machines that are not deterministic, each for one common reason."""

from __future__ import annotations

import operator
import os
import random
import time
import uuid
from datetime import datetime, timedelta
from functools import reduce
from typing import Any, ClassVar

import msgspec

from bftkit import (
    Evidence,
    Rejected,
    Replicated,
    Table,
    caller,
    change_members,
    command,
    emit,
    end_of_block,
    genesis,
    members,
    now,
    schedule,
)


class Words:
    """Counts words; each subclass adds one mistake."""

    def __init__(self) -> None:
        self.counts: dict[str, Any] = {}

    def apply(self, command: bytes) -> bytes:
        return self.execute(command.decode("utf-8", "replace"))

    def execute(self, word: str) -> bytes:
        self.counts[word] = self.counts.get(word, 0) + 1
        return b"%d" % self.counts[word]

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(dict(sorted(self.counts.items())))

    def restore(self, data: bytes) -> None:
        self.counts = msgspec.msgpack.decode(data, type=dict[str, int])

    def digests(self):
        for word, count in self.counts.items():
            yield word.encode(), b"%d" % count

    @staticmethod
    def make_command(source: random.Random) -> bytes:
        return source.choice([b"red", b"green", b"blue", b"black", b"white"])


class SetOrder(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        return next(iter(set(self.counts))).encode()


class BuiltinHash(Words):
    def execute(self, word: str) -> bytes:
        self.counts[word] = hash(word) % 1000
        return b""


class DictOrder(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        return next(iter(self.counts)).encode()


class Floats(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        # Not `sum`, which compensates for rounding since Python 3.12.
        parts = (0.1 * count + 1e-7 * len(other) for other, count in self.counts.items())
        return repr(reduce(operator.add, parts)).encode()


class Clock(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        return b"%d" % (time.time() // 3600)


class ClockInEvents(Words):
    def execute(self, word: str) -> bytes:
        emit(b"%d" % (time.time() // 3600))
        return super().execute(word)


class LocalTime(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        return datetime.fromtimestamp(1e9).isoformat().encode()


class RandomNumbers(Words):
    def execute(self, word: str) -> bytes:
        self.counts[word] = random.randrange(1000)
        return b""


class Chance(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        return uuid.uuid4().bytes


class Encoding(Words):
    def execute(self, word: str) -> bytes:
        super().execute(word)
        with open("/dev/null", "w") as file:  # noqa: PTH123
            return file.encoding.encode()


class Forgetful(Words):
    """Its snapshot lacks the last word."""

    last = ""

    def execute(self, word: str) -> bytes:
        before, self.last = self.last, word
        super().execute(word)
        return before.encode()


class Consuming(Words):
    """Cannot take a snapshot without a change to its state."""

    def snapshot(self) -> bytes:
        self.counts.pop("blue", None)
        return super().snapshot()

    def state_root(self) -> bytes:
        return b"%032d" % sum(self.counts.values())


class Global(Words):
    """Keeps state in a class attribute."""

    seen: ClassVar[dict[str, None]] = {}

    def execute(self, word: str) -> bytes:
        super().execute(word)
        Global.seen[word] = None
        return b"%d" % len(Global.seen)


class OneSided(Words):
    """Lacks an attribute where its state comes from a snapshot."""

    def __init__(self) -> None:
        super().__init__()
        self.recent: list[str] = []

    def execute(self, word: str) -> bytes:
        self.recent.append(word)
        return super().execute(word)

    def restore(self, data: bytes) -> None:
        super().restore(data)
        del self.recent


class Raising(Words):
    """Raises exceptions, one of which stops its node."""

    def execute(self, word: str) -> bytes:
        if word == "huge":
            raise MemoryError("too much")
        return super().execute(str(int(word)))


class Deaf(Words):
    """Has no `make_command`, and takes only commands that no check makes up."""

    make_command = None  # type: ignore[assignment]

    def execute(self, word: str) -> bytes:
        return super().execute(word) if word == "the magic word" else b""


class Leaving(Words):
    def execute(self, word: str) -> bytes:
        os._exit(3)


class CountingQueries(Words):
    """Counts its queries, on the replica that answers them. A typed class could not: its queries change nothing."""

    def query(self, request: bytes) -> bytes:
        return super().execute("queries")

    @staticmethod
    def make_query(source: random.Random) -> bytes:
        return b"how many"


class Purging(Words):
    """On evidence, it removes whichever member a set has first."""

    def on_evidence(self, evidence: Evidence) -> None:
        change_members(remove=list({member.name for member in members()})[:1])


class ClockInTimer(Replicated):
    """Only its scheduled command reads the clock. That runs if the caller has a key, and the agreed time moves."""

    hour: int = 0

    @command
    def plan(self) -> None:
        if len(caller()) == 32:
            schedule(now() + timedelta(seconds=1), ClockInTimer.ring)

    @command(internal=True)
    def ring(self) -> None:
        self.hour = int(time.time() // 3600)


class ClockInHook(Replicated):
    hour: int = 0

    @command
    def plan(self) -> None: ...

    @end_of_block
    def ring(self) -> None:
        self.hour = int(time.time() // 3600)


class Founders(Replicated):
    """Reads the clock, but only once all founders have voted."""

    votes: Table[bytes, bool]

    @genesis
    def start(self, founders: list[bytes]) -> None:
        self.votes = dict.fromkeys(founders, False)

    @command
    def vote(self) -> float:
        if caller() not in self.votes:
            raise Rejected("only founders vote")
        self.votes[caller()] = True
        return time.time() if all(self.votes.values()) else 0.0


class Recursive(Replicated):
    """On Python 3.11, the depth that overflows depends on how often the command has run."""

    @command
    def count(self, levels: int) -> int:
        return _count(levels)


def _count(levels: int) -> int:
    return 1 + sum(_count(each) for each in [levels - 1]) if levels else 0
