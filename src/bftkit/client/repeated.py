"""Repeat a command in a cluster that was restored from a backup.

Signatures for the original cluster are invalid in the restored one, so the client signs the command again with its
original session id and sequence number. If the backup includes the command, the session prevents a second execution.
"""

from collections.abc import Awaitable, Callable

from bftkit.app.execution.requests import Refusal, RefusalCode, SessionId
from bftkit.app.typed.calls import TypedCalls
from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.relay import Relay
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.sender import Transmit
from bftkit.client.session import ClientSession, CommandRun, NoAnswer
from bftkit.core.checkpoint import block_count, generation_of
from bftkit.core.epoch import Genesis
from bftkit.errors import OutcomeUnknown, Rejected


def cannot_repeat(command_id: CommandId, reason: str) -> OutcomeUnknown:
    """Return the error for a command that is not sent again, and whose original may have been executed."""
    return OutcomeUnknown(command_id, f"cannot repeat the command: {reason}", is_final=True)


def require_session_in_backup(first: Genesis | None, command_id: CommandId) -> None:
    """Require that the command's session was opened before the backup was taken.

    Raises:
        Rejected: The command certainly never ran in this cluster, so the caller may submit it as a new command.
        OutcomeUnknown: The command cannot be repeated, but may have run.
    """
    (opened_at, _), sequence = command_id
    if first is None or not first.is_restored:
        raise cannot_repeat(command_id, "this cluster was not restored from a backup")
    if sequence < 1:
        raise cannot_repeat(command_id, f"the sequence number must be at least 1, got {sequence}")
    if not opened_at:
        raise cannot_repeat(command_id, "its id is a placeholder, because the session was not open yet")
    if generation_of(opened_at) == generation_of(first.start.height):
        raise cannot_repeat(command_id, "it was submitted after the restore")
    if block_count(opened_at) > block_count(first.start.height):
        raise Rejected(
            "cannot repeat a command that is newer than the backup; it never ran in this cluster, so submit it as a "
            "new command"
        )


class EarlierSession(ClientSession):
    """A session opened by an earlier client with the same key, used only to repeat commands."""

    id: SessionId

    def repeat(self, command_id: CommandId, command: bytes) -> CommandRun:
        """Queue a command under its original id and return its command run."""
        self.id, sequence = command_id
        self.is_open = True
        self.acknowledged: int = max(self.acknowledged, sequence - self._policy.window)
        run = CommandRun(self, sequence, [command], len(command))
        self._queue.append(run)
        return run

    def _resume(self, now: int) -> list[Transmit]:
        # Skip sequence numbers that are not repeated. Their results would otherwise occupy the budget permanently.
        self.acknowledged = max(self.acknowledged, min(self._runs) - 1)
        return super()._resume(now)

    def _on_refused(self, run: CommandRun, refusal: Refusal, now: int) -> list[Transmit]:
        """Finish a refused command run with an unknown outcome, because the original command may have run.

        Its envelope may have held more commands, and after an eviction the earlier client may have moved it to another
        session.
        """
        is_evicted = refusal.reason.code in (RefusalCode.EVICTED, RefusalCode.UNKNOWN_SESSION)
        reason = "its session was evicted before the backup" if is_evicted else refusal.reason.text
        return self._finish(run, NoAnswer(reason), now)

    def _is_unaccepted(self, run: CommandRun) -> bool:
        """Return False, because refusals of the repetition prove nothing about the original command."""
        return False

    def _open_again(self, now: int) -> list[Transmit]:
        """Continue under the same session id, since only the earlier client could reopen this session."""
        return self._on_opened(self.id, now)


class RepeatedCommand(TypedCalls):
    """A handle that submits a command under the id that it had before a restore (see `Client.repeating`).

    Args:
        command_id: The command's id in the original cluster.
        repeat: Submits a command under the original id, given a timeout in seconds.
        client: The client that checks calls against the schema.
    """

    def __init__(
        self, command_id: CommandId, repeat: Callable[[bytes, float], Awaitable[Receipt]], client: TypedCalls
    ) -> None:
        self._command_id = command_id
        self._repeat = repeat
        self._client = client

    @property
    def _relay(self) -> Relay:
        return self._client._relay

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        try:
            await self._client._require_schema(procedure, call, timeout)
        except Rejected as error:  # the original may have run before an upgrade
            raise cannot_repeat(self._command_id, error.reason) from None

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Execute the command unless the backup already includes it.

        Args:
            command: The encoded command.
            timeout: Maximum time to wait, in seconds.

        Returns:
            A receipt with the result from the backup, or else the result of executing the command now.

        Raises:
            Rejected: The command was rejected, or was not sent because it is newer than the backup.
            OutcomeUnknown: No result arrived in time. If `is_final` is set, the command cannot be repeated and may
                have run, for example because the backup lacks its session or its result.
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
