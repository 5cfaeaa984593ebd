"""A class for simulated runs, with a timer, an open command, and a second version that migrates its rows."""

from datetime import timedelta

from bftkit import Rejected, Replicated, Table, command, query
from bftkit.apps.replicated import emit, encode_call, migration, now, sample_command, sample_query, schedule

APPLICATION = f"{__name__}:Counters"
NAMES = "x", "y"


class FirstCounters(Replicated, name="Counters"):
    values: Table[str, int]
    rings: int = 0

    @command
    def add(self, name: str, amount: int) -> int:
        self.values[name] = self.values.get(name, 0) + amount
        if amount < 0:
            raise Rejected("counters only grow")
        emit(name.encode())
        return self.values[name]

    @command(open_to_all=True)
    def donate(self, name: str, amount: int) -> int:
        return self.add(name, amount)

    @donate.check
    def require_generosity(self, name: str, amount: int) -> None:
        if amount < 2:
            raise Rejected("that is too little")

    @command
    def set_alarm(self, delay_ms: int) -> None:
        schedule(now() + timedelta(milliseconds=delay_ms), FirstCounters.ring)

    @command(internal=True)
    def ring(self) -> None:
        self.rings += 1

    @query
    def get(self, name: str) -> int:
        return self.values.get(name, 0)

    @sample_command
    def any_command(random):  # noqa: N805  # a sampler has no instance
        if random.random() < 0.1:
            return encode_call(FirstCounters.set_alarm, random.choice((0, 500, 1_800_000)))
        method = random.choice((FirstCounters.add, FirstCounters.donate))
        return encode_call(method, random.choice(NAMES), random.randint(-1, 9))

    @sample_query
    def any_query(random):  # noqa: N805
        return encode_call(FirstCounters.get, random.choice(NAMES))


class Counters(FirstCounters, name="Counters", version=2, previous=FirstCounters):
    """Keeps each value in tenths."""

    tenths: Table[str, int]

    @migration
    def convert(self) -> None:
        for name, value in self.values.items():
            self.tenths[name] = 10 * value
        self.values.clear()

    @command
    def add(self, name: str, amount: int) -> int:
        self.tenths[name] = self.tenths.get(name, 0) + 10 * amount
        if amount < 0:
            raise Rejected("counters only grow")
        return self.tenths[name] // 10

    @query
    def get(self, name: str) -> int:
        return self.tenths.get(name, 0) // 10
