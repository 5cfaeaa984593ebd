"""Memory accounting for a client's pending requests and uncollected results."""

from bftkit.app.execution.requests import CommandFailure
from bftkit.client.receipt import CommandId
from bftkit.client.session import CommandRun, RunExecuted, Split
from bftkit.errors import Overloaded, Rejected

ITEM_BYTES = 512
"""Estimated memory overhead per command or query, in bytes."""


class ClientMemory:
    """Limits the memory of in-flight requests, and retains timed-out commands for `resubmit`.

    A timed-out command is retained until it has an outcome. Outcomes are evicted, oldest first, when memory is needed.
    """

    def __init__(self, limit: int) -> None:
        """Set the memory limit to `limit` bytes."""
        self.used: int = 0
        """Bytes currently reserved."""
        self._limit = limit
        self._timed_out: dict[CommandId, tuple[CommandRun, int]] = {}
        """The command run and offset of each timed-out command."""
        self._outcomes: dict[CommandId, int] = {}
        """The size in bytes of each retained outcome, oldest first."""

    def take(self, size: int) -> None:
        """Reserve `size` bytes.

        Raises:
            Overloaded: Not enough memory is free at the moment.
            Rejected: `size` exceeds the total limit.
        """
        if self.used + size > self._limit:
            if size > self._limit:
                raise Rejected(
                    f"request too large: {size:,} bytes, limit {self._limit:,}; submit fewer commands at once, or "
                    "raise `max_pending_bytes`"
                )
            self._delete_outcomes(size)
            if self.used + size > self._limit:
                raise Overloaded(
                    f"`max_pending_bytes` ({self._limit:,}) exceeded: {self.used:,} bytes pending, {size:,} "
                    "requested; retry later"
                )
        self.used += size

    def release(self, size: int) -> None:
        """Release `size` reserved bytes."""
        self.used -= size

    def _delete_outcomes(self, size: int) -> None:
        """Evict outcomes until `size` bytes are free or no outcomes remain."""
        while self._outcomes and self.used + size > self._limit:
            self.forget(next(iter(self._outcomes)))

    # -- commands that timed out ------------------------------------------------------------------

    def keep(self, run: CommandRun, offset: int) -> CommandId:
        """Retain a timed-out command and return its id, which stays the same if it times out again."""
        # The id that the run computes changes when its session opens, or when another session sends the run.
        command_id = run.timed_out.get(offset) or run.command_id(offset)
        run.timed_out[offset] = command_id
        self._timed_out[command_id] = run, offset
        return command_id

    def find(self, command_id: CommandId) -> tuple[CommandRun, int] | None:
        """Return the `CommandRun` and offset of a timed-out command, or None if the command is not retained."""
        return self._timed_out.get(command_id)

    def forget(self, command_id: CommandId) -> None:
        """Discard a timed-out command and its outcome."""
        self._timed_out.pop(command_id, None)
        self.used -= self._outcomes.pop(command_id, 0)

    def keep_outcomes(self, run: CommandRun) -> None:
        """Retain the outcomes of a finished command run's timed-out commands, and release the rest of the run."""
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
            single = CommandRun(run.session, run.first + offset, [], outcome=outcome, signed_in=run.signed_in)
            self._timed_out[command_id], self._outcomes[command_id] = (single, 0), size
            self.used += size
        self._delete_outcomes(0)
