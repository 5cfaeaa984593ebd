"""What a client stores until its callers have it, bounded in bytes."""

from bftkit.app.execution.requests import CommandFailure
from bftkit.client.receipt import CommandId
from bftkit.client.session import CommandRun, RunExecuted, Split
from bftkit.errors import Overloaded, Rejected

ITEM_BYTES = 512
"""Estimate of what the client stores for each command or query besides its own bytes."""


class ClientMemory:
    """Counts the bytes of all commands and queries under way, and keeps the commands that timed out for `resubmit`.

    A command that timed out stays as long as it has no outcome. Outcomes stay until their memory is needed; then the
    oldest are deleted.
    """

    def __init__(self, limit: int) -> None:
        """Prepare to store at most `limit` bytes."""
        self.used: int = 0
        """Bytes that are taken now."""
        self._limit = limit
        self._timed_out: dict[CommandId, tuple[CommandRun, int]] = {}
        """The run of each command, and its offset there."""
        self._outcomes: dict[CommandId, int] = {}
        """The bytes of each outcome of such a command, the oldest first."""

    def take(self, size: int) -> None:
        """Count so many bytes more.

        Raises:
            Overloaded: there is no room now.
            Rejected: there would be no room even if nothing else were stored.
        """
        if self.used + size > self._limit:
            if size > self._limit:
                raise Rejected(
                    f"this needs {size:,} bytes, and the client stores at most {self._limit:,}: submit fewer commands "
                    "at once, or raise `max_pending_bytes`"
                )
            self._delete_outcomes(size)
            if self.used + size > self._limit:
                raise Overloaded(
                    f"{self.used:,} bytes of commands and queries wait for their outcome already, and {size:,} more "
                    f"would exceed the setting `max_pending_bytes`, {self._limit:,}"
                )
        self.used += size

    def release(self, size: int) -> None:
        """Count so many bytes less."""
        self.used -= size

    def _delete_outcomes(self, size: int) -> None:
        """Delete outcomes until so many bytes are free, or none is left."""
        while self._outcomes and self.used + size > self._limit:
            self.forget(next(iter(self._outcomes)))

    # -- commands that timed out ------------------------------------------------------------------

    def keep(self, run: CommandRun, offset: int) -> CommandId:
        """Keep a command without an outcome; return its id, which stays the same if it times out again."""
        # The id that the run computes changes when its session opens, or when another session sends the run.
        command_id = run.timed_out.get(offset) or run.command_id(offset)
        run.timed_out[offset] = command_id
        self._timed_out[command_id] = run, offset
        return command_id

    def find(self, command_id: CommandId) -> tuple[CommandRun, int] | None:
        """Return the run of a command that timed out, and its offset there; None if it is unknown or deleted."""
        return self._timed_out.get(command_id)

    def forget(self, command_id: CommandId) -> None:
        """Delete a command that timed out, and its outcome."""
        self._timed_out.pop(command_id, None)
        self.used -= self._outcomes.pop(command_id, 0)

    def keep_outcomes(self, run: CommandRun) -> None:
        """Keep the outcomes of those commands in a finished run that timed out, and nothing else of it."""
        for offset, command_id in run.timed_out.items():
            outcome, size = run.outcome, ITEM_BYTES
            if isinstance(outcome, Split):
                part, place = self._timed_out[command_id] = outcome.locate(offset)
                part.timed_out[place] = command_id
                continue
            if isinstance(outcome, RunExecuted):
                result = outcome.results[offset]
                outcome = RunExecuted(outcome.height, (result,))
                size += len(result.reason if isinstance(result, CommandFailure) else result)
            single = CommandRun(run.session, run.first + offset, [], outcome=outcome)
            self._timed_out[command_id], self._outcomes[command_id] = (single, 0), size
            self.used += size
        self._delete_outcomes(0)
