"""Propose the hot swaps that a genesis file schedules.

Proposals are signed with the node's operator key. A node without an operator key logs the command that operators must
run instead.
"""

import logging
from collections.abc import Mapping
from typing import Any

import msgspec

from bftkit.client.reconfigure import SwapRequest, date_of, with_engine
from bftkit.errors import ClientError, EngineError
from bftkit.host.log_lines import log_event
from bftkit.node.reconfig.reconfigure import Changes
from bftkit.protocol.reconfig.proposal import EngineProposal
from bftkit.replication.replica.replica import Replica

_LOGGER = logging.getLogger("bftkit.node.reconfig")

READY_S = 60.0
"""How long to wait for members to become ready before cancelling a proposed change."""
RETRY_S = 60.0
"""Delay before retrying a refused proposal.

A refusal may be temporary, because another change may be pending or a member may not be ready.
"""


class Proposer:
    """Proposes changes to a node's group, and logs the outcomes."""

    def __init__(self, changes: Changes, *, has_key: bool) -> None:
        """Create a proposer.

        `has_key` indicates whether the node holds an operator key.
        """
        self.changes = changes
        self.replica: Replica = changes.replica
        self.name: str = self.replica.settings.name
        self.has_key = has_key

    async def propose(self, proposal: EngineProposal) -> bool:
        """Propose a reconfiguration and wait for the outcome.

        Returns:
            Whether the reconfiguration took effect.
        """
        if not self.has_key:
            at = f" --at {date_of(proposal.not_before_ms).isoformat()}" if proposal.not_before_ms else ""
            detail = f"{proposal.why}: an operator must request this reconfiguration: {proposal}{at}"
            self._log("cluster_change", proposal.engine, detail, logging.WARNING)
            return False
        detail = f"{proposal.why}: proposing a reconfiguration"
        self._log("cluster_change", proposal.engine, detail)
        try:
            request = SwapRequest(
                engine=proposal.engine,
                options=proposal.options,
                at=date_of(proposal.not_before_ms) if proposal.not_before_ms else proposal.at,
                allow_downgrade=proposal.allow_downgrade,
                allow_missing=proposal.allow_missing,
            )
            record = await self.changes.swap(request, timeout=READY_S)
        except ClientError as refusal:
            self._log("cluster_not_changed", proposal.engine, str(refusal), logging.WARNING)
            return False
        self._log("cluster_changed", proposal.engine, f"live after height {record.sealed_at}")
        return True

    def _log(self, event: str, engine: str, detail: str, level: int = logging.INFO) -> None:
        log_event(_LOGGER, level, self.name, event, detail, engine=engine)

    async def has(self, engine: str, options: Mapping[str, Any]) -> bool:
        """Return whether the group is running `engine` with the given options.

        The result is False if the engine is not installed on this node.
        """
        present = self.replica.settings.genesis.config
        try:
            config = with_engine(present, await self.changes.find(engine), options)
        except (EngineError, ClientError):
            return False
        # `config` describes the next epoch, so ignore its epoch number.
        return msgspec.structs.replace(config, epoch=present.epoch) == present
