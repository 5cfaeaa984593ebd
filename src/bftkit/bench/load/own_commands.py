"""The load on a user's own application: a list of commands that is submitted over and over."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import cycle, islice
from pathlib import Path

import anyio
import msgspec

from bftkit.errors import ClientError, CommandFailed, NotReady, OutcomeUnknown, Overloaded, Rejected

TIMEOUT_S = 60.0
"""How long a command may take before the measurement fails."""
OUTAGE_PAUSE_S = 0.1
"""Pause before a command is submitted again that no member could take, in a run with faults."""
MOST_REASONS = 100
"""Reasons that are counted; each may contain the command's arguments."""

SubmitMany = Callable[[Sequence[bytes]], Awaitable[object]]


def write_commands(file: Path, commands: Sequence[Sequence[bytes]]) -> None:
    """Write the commands of each group for `OwnCommands` in the load generator's process."""
    file.write_bytes(msgspec.msgpack.encode(commands))


class OwnCommands:
    """Submits the commands of a file in turn, and counts why they are refused."""

    def __init__(self, file: Path, *, expects_outages: bool = False) -> None:
        self._expects_outages = expects_outages
        self._commands = [*map(cycle, msgspec.msgpack.decode(file.read_bytes(), type=list[list[bytes]]))]
        self.reasons: Counter[str] = Counter()
        """How often commands were refused, by reason."""

    async def execute(self, submit_many: SubmitMany, count: int, share: int) -> int:
        """Submit a group's next commands until each has a result; return how many were refused or have raised.

        `share` is the place of the group in the file. Raises NotReady if one gets no result.
        """
        commands, refused = list(islice(self._commands[share], count)), 0
        while commands:
            try:
                await submit_many(commands)
                break
            except ClientError as error:
                failures = error.failures or dict.fromkeys(range(len(commands)), error)
            again = {place: each.retry_after for place, each in failures.items() if isinstance(each, Overloaded)}
            if self._expects_outages:
                again |= {place: OUTAGE_PAUSE_S for place, each in failures.items() if isinstance(each, NotReady)}
            for place in failures.keys() - again.keys():
                self._count(failures[place])
                refused += 1
            commands = [commands[place] for place in again]
            if again:
                await anyio.sleep(max(again.values()))
        return refused

    def _count(self, failure: ClientError) -> None:
        if isinstance(failure, OutcomeUnknown):
            raise NotReady(
                f"a command got no result ({failure.reason}): see `bftkit cluster explain`, and use fewer "
                "--outstanding if the application is slow"
            ) from failure
        if not isinstance(failure, Rejected | CommandFailed):
            raise failure
        reason = str(failure)
        if reason in self.reasons or len(self.reasons) < MOST_REASONS:
            self.reasons[reason] += 1
