"""Repeat a command in a restored cluster, whose sessions are those of its backup.

The signatures of the old cluster are not valid in the new one. So the client signs the command anew, under the session
and the sequence that it had. If the backup holds its effect, the session prevents a second execution.
"""

from collections.abc import Awaitable, Callable

from bftkit.app.execution.requests import Reason, SessionId
from bftkit.app.typed.calls import TypedCalls
from bftkit.app.typed.procedures import Procedure
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.session import ClientSession, CommandRun, NoAnswer, Transmit
from bftkit.core.checkpoint import block_count
from bftkit.core.epoch import Genesis
from bftkit.errors import OutcomeUnknown, Rejected


def require_session_in_backup(first: Genesis | None, command_id: CommandId) -> None:
    """Raise Rejected or OutcomeUnknown unless the session of a command is older than the backup of a cluster."""
    (opened_at, _), sequence = command_id
    if first is None or not first.is_restored or sequence < 1:
        raise Rejected("only a cluster that was restored from a backup repeats commands, by the ids that they had")
    if not opened_at:
        raise OutcomeUnknown(command_id, "its session was not open yet, so its id is not known", is_final=True)
    if block_count(opened_at) > block_count(first.start.height):
        raise Rejected("the command is younger than the backup, so it has no effect in this cluster: submit it anew")


class EarlierSession(ClientSession):
    """A session that another client with the same key has opened; it only repeats commands."""

    id: SessionId

    def repeat(self, command_id: CommandId, command: bytes) -> CommandRun:
        """Queue a command under its old id, and return its run; Rejected if it is under way already."""
        self.id, sequence = command_id
        self.is_open = True
        if any(run.first == sequence for run in self.unfinished()):
            raise Rejected("this command is being repeated already: `resubmit` waits for it")
        self.acknowledged: int = max(self.acknowledged, sequence - self._policy.window)
        # As a part: its first envelope may have held more commands, so a refusal does not show that it has no effect.
        run = CommandRun(self, sequence, [command], len(command), is_part=True)
        self._queue.append(run)
        return run

    def _resume(self, now: int) -> list[Transmit]:
        # Sequences that are not repeated never get an outcome here, and their results would fill the budget for good.
        self.acknowledged = max(self.acknowledged, min(self._runs) - 1)
        return super()._resume(now)

    def _open_again(self, now: int) -> list[Transmit]:
        """Go on under the same id: only the earlier client could open this session."""
        return self._on_opened(self.id, now)

    def _on_evicted(self, run: CommandRun, reason: Reason, now: int) -> list[Transmit]:
        """End the run: the earlier client may have moved the command to another session."""
        return self._finish(run, NoAnswer("its session was evicted before the backup"), now)


class RepeatedCommand(TypedCalls):
    """Submits or calls one command under the id that it had in the cluster of a backup: `Client.repeating`."""

    def __init__(self, repeat: Callable[[bytes, float], Awaitable[Receipt]], client: TypedCalls) -> None:
        self._repeat = repeat
        self._client = client

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        await self._client._require_schema(procedure, call, timeout)

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Return the result that the backup holds for the command; if it holds none, execute the command now.

        Raises as `Client.submit`, and:
            Rejected: the command is younger than the backup, and was not sent.
            OutcomeUnknown: with `is_final`, if the backup holds its effect but not its result, or not its session.
        """
        return await self._repeat(command, timeout)

    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Raise Rejected: a query has no id."""
        raise Rejected("only commands are repeated under their id")
