"""Simulated operators, who change the engine, its options or the membership at random times."""

from collections.abc import Sequence
from typing import Any

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Limits
from bftkit.core.limits import raise_problem
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement, statement_bytes
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    cancel_statement,
    config_after,
    state_problem,
)
from bftkit.protocol.reconfig.commands import AnyControl, CancelChange, ProposeChange
from bftkit.replication.replica.inputs import OrderControlCommand
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.engine_specs import default_options, engine_finder, library_specs
from bftkit.testing.sim.cluster_settings import OPERATOR
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.signing import Signatures, SimulatedKey
from bftkit.testing.sim.wall_clock import BEGINNING_MS

EXPIRES_AFTER = 40
"""Number of heights after which an unfinished reconfiguration expires."""

RETRY_US = 600_000
"""Interval between retries of a reconfiguration request.

Retries are necessary because a request is lost if the receiving member crashes.
"""

CANCELLED = 0.1
"""Fraction of reconfigurations that are cancelled shortly after being requested."""

OTHER_MEMBERS = 0.25
"""Fraction of reconfigurations that remove the last member or add it again."""

LEARNERS = 0.5
"""Fraction of added members that ask to join as learners. The others first try to skip that step."""


LATER = 0.3
"""Fraction of reconfigurations that are scheduled for a future block height."""


RIVALS = 0.1
"""Fraction of reconfigurations that are followed shortly by a competing request."""

LATEST_MS = 150
"""Maximum lead time of a reconfiguration scheduled for a time of day."""

RAISED_LIMITS = 0.3
"""Fraction of hot swaps that also raise limits."""

AT_A_TIME = 0.1
"""Fraction of reconfigurations scheduled for a time of day."""

NEW_KEYS = 0.3
"""Fraction of reconfigurations that give a member a new key, in runs with signers."""


class SimulatedOperators:
    """Requests the number of random reconfigurations given by `Profile.swaps`."""

    def __init__(
        self,
        context: RunContext,
        nodes: Sequence[SimulatedNode],
        signatures: Signatures,
        settings: ReplicaSettings,
        engine: str | EngineSpec,
        versions: dict[int, bytes],
        tolerated: int,
    ) -> None:
        self._context = context
        self._nodes = nodes
        self._initial = settings.genesis.config.members
        self._find_engine = engine_finder(engine)
        self._has_own_engine = isinstance(engine, EngineSpec)
        self._key = SimulatedKey(signatures, signatures.public_key(OPERATOR))
        self._versions = versions
        """The versions that the application supports, each with its `Change.schema`."""
        self._tolerated = tolerated
        """Maximum number of Byzantine members in the run."""
        self._random = context.choices.random("swap")
        self._times = context.choices.random("times of day")
        self._raises = context.choices.random("raised limits")
        self._rotations = context.choices.random("new keys")
        self._signatures = signatures

    def plan(self) -> None:
        """Schedule the reconfigurations of a run."""
        context = self._context
        for _ in range(context.profile.swaps):
            at_us = self._random.randrange(1, context.profile.duration_ms * 1_000)
            context.events.after(at_us, context.unless_healed, self._request_random)

    # -- submitting requests -----------------------------------------------------------------------

    def _request_random(self) -> None:
        """Request a random reconfiguration of the newest epoch that any member has entered."""
        newest = self._newest()
        if newest is None:
            return
        genesis, height = newest.replica.settings.genesis, newest.replica.commits.height
        change = Change(
            self._next_config(genesis.config),
            expires=height + EXPIRES_AFTER,
            at=height + self._random.randrange(1, 10) if self._random.random() < LATER else 0,
            allow_missing=self._random.random() < 0.5,
            allow_downgrade=True,
            not_before_ms=self._time_ms(),
        )
        self.request(genesis, change := self._with_schema(genesis, change))
        if self._random.random() < RIVALS:
            other = msgspec.structs.replace(change, config=self._next_config(genesis.config), at=0, not_before_ms=0)
            self._context.events.after(
                self._random.randrange(1, RETRY_US), self._submit_once, genesis, self._with_schema(genesis, other)
            )
        if self._random.random() < CANCELLED:
            authorization = self.signed(genesis, cancel_statement(change.digest()))
            command = CancelChange(genesis.config.epoch, change.digest(), authorization)
            self._context.events.after(self._random.randrange(1, RETRY_US), self._submit_repeatedly, command)

    def _with_schema(self, genesis: Genesis, change: Change) -> Change:
        version = change.config.application_version
        is_upgrade = version > genesis.config.application_version
        return msgspec.structs.replace(change, schema=self._versions[version] if is_upgrade else b"")

    def _time_ms(self) -> int:
        """Return a wall-clock time in the near future, or 0 to leave the reconfiguration unscheduled."""
        if self._times.random() >= AT_A_TIME:
            return 0
        return BEGINNING_MS + self._context.events.now_us // 1_000 + self._times.randrange(LATEST_MS)

    def request(self, genesis: Genesis, change: Change) -> None:
        """Request a reconfiguration of the epoch with this genesis, retrying until the epoch or the faults end."""
        self._submit_repeatedly(self._prepare(genesis, change))

    def _prepare(self, genesis: Genesis, change: Change) -> ProposeChange:
        return ProposeChange(genesis.config.epoch, ChangeRequest(change, self.signed(genesis, change.statement())))

    def _submit_once(self, genesis: Genesis, change: Change) -> None:
        """Submit a reconfiguration without retries, even if another reconfiguration is in progress or committed."""
        running = [node for node in self._nodes if node.alive and node.replica.settings.has_vote]
        if running:
            node = self._random.choice(running)
            node.later(0, self._submit, node, self._prepare(genesis, change))

    def _newest(self) -> SimulatedNode | None:
        running = [node for node in self._nodes if node.alive and node.honest]
        return max(running, key=lambda node: (node.replica.settings.epoch, node.replica.commits.height), default=None)

    def _submit_repeatedly(self, command: AnyControl) -> None:
        """Submit a command to a random member, and retry periodically while it can still take effect."""
        newest = self._newest()
        # The epoch that the command was for has ended.
        if newest is not None and newest.replica.settings.epoch > command.epoch:
            return
        running = [node for node in self._nodes if node.alive and node.replica.settings.has_vote]
        if running:
            node = self._random.choice(running)
            is_open = node.replica.changes.open is not None
            if node.replica.settings.epoch == command.epoch and is_open == isinstance(command, CancelChange):
                node.later(0, self._submit, node, command)
        if not self._context.healed:
            self._context.events.after(RETRY_US, self._submit_repeatedly, command)

    def _submit(self, node: SimulatedNode, command: AnyControl) -> None:
        if node.replica.settings.epoch == command.epoch:
            node.turn(OrderControlCommand(node.clock.now_ms(), command))

    def signed(self, genesis: Genesis, statement: Statement) -> QuorumCertificate:
        """Return a certificate with the operator's signature on a statement."""
        signature = self._key.sign(statement_bytes(genesis.domain(), statement))
        return QuorumCertificate.of(statement, {0: signature}, 1)

    # -- choosing the next configuration -----------------------------------------------------------

    def _next_config(self, config: EpochConfig) -> EpochConfig:
        if self._context.profile.signers and self._rotations.random() < NEW_KEYS:
            return self.with_new_key(config, self._rotations.choice(config.members).name)
        if self._random.random() < OTHER_MEMBERS:
            members, learners = self._members(config)
            changed = msgspec.structs.replace(config, epoch=config.epoch + 1, members=members, learners=learners)
            if len(members) > len(config.members) and state_problem(config, changed):
                changed = msgspec.structs.replace(changed, members=config.members, learners=members[-1:])
            if self._survives(changed):
                return changed
        spec = self._random.choice(self._possible(config))
        options = with_distinct_timeouts(default_options(spec), config.epoch + 1)
        version = min(config.application_version + 1, max(self._versions))
        after = msgspec.structs.replace(config_after(config, spec, options), application_version=version)
        if self._raises.random() < RAISED_LIMITS:
            after = msgspec.structs.replace(after, limits=_raised(config.limits))
        if msgspec.structs.replace(after, epoch=config.epoch) == config:
            # The engine has no timeout to vary, and replicas refuse a change that changes nothing.
            limits = msgspec.structs.replace(config.limits, replay_bytes=config.limits.replay_bytes + 1)
            return msgspec.structs.replace(after, limits=limits)
        return after

    def with_new_key(self, config: EpochConfig, name: str) -> EpochConfig:
        """Return the next configuration with a new key for member `name`.

        If the member has an external signer, the key is also added to that signer.
        """
        key = self._signatures.public_key(f"{name} after epoch {config.epoch}")
        for node in self._nodes:
            if node.signer is not None and node.first.name == name:
                node.signer.keys.add(key)
        members = (msgspec.structs.replace(one, public_key=key) if one.name == name else one for one in config.members)
        return msgspec.structs.replace(config, epoch=config.epoch + 1, members=tuple(members))

    def _members(self, config: EpochConfig) -> tuple[tuple[Member, ...], tuple[Member, ...]]:
        """Return the next members and learners.

        The last member leaves, rejoins as a voter or as a learner, or is promoted from learner.
        """
        initial, count = self._initial, len(config.members)
        if count == len(initial):
            return config.members[:-1], ()
        if not config.learners and self._random.random() < LEARNERS:
            return config.members, initial[count : count + 1]
        return (*config.members, initial[count]), ()

    def _survives(self, config: EpochConfig) -> bool:
        """Return whether a group of this configuration tolerates as many faults as this run may inject."""
        return bool(config.members) and Quorum.of(config.fault_model, len(config.members)).faults >= max(
            1, self._tolerated
        )

    def _possible(self, config: EpochConfig) -> list[EngineSpec]:
        """Return the engines that the group may switch to.

        If the simulation may include Byzantine members, only Byzantine fault-tolerant engines qualify.
        """
        if self._has_own_engine:
            return [self._find_engine(config.engine)]
        byzantine = self._tolerated > 0
        return [
            spec
            for spec in library_specs()
            if spec.smallest_cluster <= len(config.members)
            and (not byzantine or spec.fault_model is FaultModel.BYZANTINE)
        ]


def _raised(limits: Limits) -> Limits:
    """Return slightly higher limits, or the original limits if they cannot be raised."""
    higher = msgspec.structs.replace(
        limits, session_reply_bytes=limits.session_reply_bytes + 10, max_batch_bytes=limits.max_batch_bytes + 256
    )
    return limits if raise_problem(limits, higher) else higher


def with_distinct_timeouts(options: Any, epoch: int) -> Any:
    """Return options that differ from the previous epoch's, even if the engine is the same."""
    for name in ("view_timeout_ms", "election_timeout_ms"):
        if hasattr(options, name):
            return msgspec.structs.replace(options, **{name: getattr(options, name) + epoch % 100})
    return options
