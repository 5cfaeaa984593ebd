"""Try a reconfiguration without applying it. Only the members of the operator's own organization do that."""

from collections import Counter
from typing import Any

import msgspec

from bftkit.client.admin import ClientAdmin, read_answer
from bftkit.client.admin_messages import GetEpochs, TryChange
from bftkit.core.epoch import EpochConfig
from bftkit.errors import Rejected
from bftkit.node.reconfig.dry_run import DryRun
from bftkit.protocol.reconfig.change import Change

DRY_RUN_S = 5.0
"""Timeout for a member's dry run, which may have to import an engine."""


class DryRuns:
    """The dry runs of one organization in one epoch. Without TLS, `organization` is empty and runs all members."""

    def __init__(self, replicas: ClientAdmin, config: EpochConfig, organization: str) -> None:
        self._replicas, self._config, self._organization = replicas, config, organization
        self._others = [each.name for each in config.members if organization not in ("", each.authority)]

    async def _try(self, change: Change) -> dict[str, tuple[DryRun | None, str]]:
        """Return each own member's result, or the reason why there is none."""
        own = set(self._config.names()).difference(self._others) if self._others else None
        answers = await self._replicas.ask(TryChange(change), timeout=DRY_RUN_S, only=own)
        return {name: read_answer(answer, DryRun) for name, answer in answers.items()}

    async def next_schema(self, upgrade: Change) -> bytes:
        """Return the digest of the new program that the members report, or empty bytes if too few agree.

        Each member checks the result against its own schema before declaring itself ready.

        Raises:
            Rejected: The organization has no member.
        """
        if not (results := await self._try(upgrade)):
            raise Rejected(f"cannot plan an upgrade: {self._organization} has no member that reports the new schema")
        needed = 1 if self._others else self._config.quorum.weak
        offers = Counter(each.schema for each, _ in results.values() if each is not None and each.schema)
        return next((schema for schema, count in offers.most_common(1) if count >= needed), b"")

    async def results(self, change: Change) -> dict[str, dict[str, Any]]:
        """Return the result of `Operator.dry_run`."""
        results: dict[str, dict[str, Any]] = {
            name: {"problem": problem}
            if result is None
            else msgspec.to_builtins(msgspec.structs.replace(result, schema=msgspec.UNSET))
            for name, (result, problem) in (await self._try(change)).items()
        }
        if self._others:
            answers = await self._replicas.ask(GetEpochs(change.config.epoch), timeout=DRY_RUN_S, only=self._others)
            results |= {name: {"problem": each.refusal and each.refusal.text} for name, each in answers.items()}
        return results
