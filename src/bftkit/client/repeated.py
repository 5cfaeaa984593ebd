"""Repeat a command in a cluster that was restored from a backup.

Signatures for the original cluster are invalid in the restored one, so the client signs the command again with its
original session id and sequence number. If the backup includes the command, the session prevents a second execution.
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
    """Raise Rejected or OutcomeUnknown unless the command's session was opened before the backup was taken."""
    (opened_at, _), sequence = command_id
    if first is None or not first.is_restored:
        raise Rejected("`repeating` requires a cluster that was restored from a backup")
    if sequence < 1:
        raise Rejected(f"invalid command id: the sequence number must be at least 1, got {sequence}")
    if not opened_at:
        raise OutcomeUnknown(
            command_id,
            "cannot repeat the command: its id is a placeholder, because the session was not open yet",
            is_final=True,
        )
    if block_count(opened_at) > block_count(first.start.height):
        raise Rejected(
            "cannot repeat a command that is newer than the backup; it never ran in this cluster, so submit it as a "
            "new command"
        )


class EarlierSession(ClientSession):
    """A session opened by an earlier client with the same key, used only to repeat commands."""

    id: SessionId

    def repeat(self, command_id: CommandId, command: bytes) -> CommandRun:
        """Queue a command under its original id and return its command run.

        Raises:
            Rejected: The command is already in flight.
        """
        self.id, sequence = command_id
        self.is_open = True
        if any(run.first == sequence for run in self.unfinished()):
            raise Rejected("this command is already being repeated; use `resubmit` to wait for it")
        self.acknowledged: int = max(self.acknowledged, sequence - self._policy.window)
        # Mark the run as a part: the original envelope may have held more commands, so a refusal does not prove that
        # the command never ran.
        run = CommandRun(self, sequence, [command], len(command), is_part=True)
        self._queue.append(run)
        return run

    def _resume(self, now: int) -> list[Transmit]:
        # Skip sequence numbers that are not repeated. Their results would otherwise occupy the budget permanently.
        self.acknowledged = max(self.acknowledged, min(self._runs) - 1)
        return super()._resume(now)

    def _open_again(self, now: int) -> list[Transmit]:
        """Continue under the same session id, since only the earlier client could reopen this session."""
        return self._on_opened(self.id, now)

    def _on_evicted(self, run: CommandRun, reason: Reason, now: int) -> list[Transmit]:
        """Finish a command run with an unknown outcome after its session was evicted.

        The outcome is unknown because the earlier client may have moved the commands to another session.
        """
        return self._finish(run, NoAnswer("its session was evicted before the backup"), now)


class RepeatedCommand(TypedCalls):
    """A handle that submits a command under the id that it had before a restore (see `Client.repeating`).

    Args:
        repeat: Submits a command under the original id, given a timeout in seconds.
        client: The client that checks calls against the schema.
    """

    def __init__(self, repeat: Callable[[bytes, float], Awaitable[Receipt]], client: TypedCalls) -> None:
        self._repeat = repeat
        self._client = client

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        await self._client._require_schema(procedure, call, timeout)

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Execute the command unless the backup already includes it.

        Args:
            command: The encoded command.
            timeout: Maximum time to wait, in seconds.

        Returns:
            A receipt with the result from the backup, or else the result of executing the command now.

        Raises:
            Rejected: The command was rejected, or was not sent because it is newer than the backup.
            OutcomeUnknown: No result arrived in time. If `is_final` is set, the backup lacks the session, or includes
                the command's effect but not its result.
            ClientError: Any other error that `Client.submit` raises.
        """
        return await self._repeat(command, timeout)

    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Reject a query, because only commands have ids and can be repeated.

        Args:
            request: Ignored.
            timeout: Ignored.

        Returns:
            This method never returns.

        Raises:
            Rejected: Always.
        """
        raise Rejected("only commands can be repeated; send queries through the client itself")
