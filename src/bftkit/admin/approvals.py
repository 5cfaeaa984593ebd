"""Lodge and withdraw the approval of an operator that cannot reach the threshold alone."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import anyio

from bftkit.client.admin_messages import EpochHistory, OperatorsCommand
from bftkit.client.reconfigure import LODGE_RETRY_S, ChangePending, NextConfig, approve, operator_index
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.statement import PrivateKey
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.approvals import Approvals, approval_of
from bftkit.protocol.reconfig.change import Change


def adds_keys(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether a change gives a key a new role. Operators review such a change in a request file."""

    def roles(config: EpochConfig) -> set[tuple[object, ...]]:
        return {
            *(("member", each.public_key) for each in config.members),
            *(("replica", each.public_key) for each in config.members + config.learners),
            *(("operator", key) for key in config.operators.keys),
            *(("authority", each.name, key) for each in config.authorities for key in each.keys),
            *(("operator", each.name, key) for each in config.authorities for key in each.operators),
        }

    return not roles(new) <= roles(old)


def leads_to(next_config: NextConfig, old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether a request, had it been made in the epoch `old`, would have given the epoch `new`."""
    try:
        return next_config(old) == new
    except Rejected:
        return False


def confirmed_approvals(config: EpochConfig, histories: Mapping[str, EpochHistory]) -> Approvals:
    """Return each operator's latest approval among those that f + 1 members report."""
    reports = [histories[each.name] for each in config.members if each.name in histories]
    counts = Counter(each for report in reports if report.epoch == config.epoch for each in set(report.approvals))
    confirmed = sorted((each for each in counts if counts[each] >= config.quorum.weak), key=lambda each: each.number)
    return tuple({each.operator: each for each in confirmed}.values())


@dataclass(frozen=True)
class Lodging:
    """Sends approvals to the members of one epoch."""

    genesis: Genesis
    keys: Sequence[PrivateKey]
    read: Callable[[], Awaitable[Approvals | None]]
    """Returns the confirmed approvals, or None once the epoch has ended."""
    order: Callable[[OperatorsCommand], Awaitable[None]]

    async def lodge(self, change: Change | None, timeout: float) -> Approvals | None:
        """Approve `change` with each key, or withdraw the approvals if it is None, and return the result of `read`.

        Raises:
            Rejected: The members refuse the approval.
            ChangePending: The approval was not ordered within `timeout` seconds.
        """
        with anyio.move_on_after(timeout):
            approvals = await self.read()
            for key in self.keys:
                if approvals is not None:
                    approvals = await self._lodge_with(key, change, approvals)
            return approvals
        raise ChangePending("timed out waiting for the members to record this operator's decision: repeat the command")

    async def _lodge_with(self, key: PrivateKey, change: Change | None, before: Approvals) -> Approvals | None:
        command = approve(self.genesis, change, key, before)
        while True:
            try:
                await self.order(command)
            except Rejected:
                if await self.read() is not None:
                    raise
            await anyio.sleep(LODGE_RETRY_S)
            if (approvals := await self.read()) is None:
                return None
            if (own := approval_of(approvals, command.operator)).number >= command.number:
                if own.change == command.approval().change:
                    return approvals
                command = approve(self.genesis, change, key, approvals)  # an earlier command has used the number

    async def withdraw(self, timeout: float) -> bool:
        """Withdraw the keys' approvals, including any that is not ordered yet, and return whether one was recorded.

        Raises:
            Rejected: The epoch ended first, or the withdrawal was not confirmed.
        """
        before = await self.read() or ()
        if await self.lodge(None, timeout) is None:
            raise Rejected("the epoch ended before the approval was withdrawn: check `bftkit engine history`")
        return any(approval_of(before, operator_index(self.genesis, key)).change for key in self.keys)
