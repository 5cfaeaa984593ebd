"""Epochs: the configuration of a group, and the genesis from which each epoch starts."""

from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import MAX_PAYLOAD_BYTES, MAX_RESULT_BYTES, Digest, Name, Number, Payload, PublicKey
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, Checkpoint
from bftkit.core.ids import MAX_GROUPS, MAX_MEMBERS, STATEMENT_VERSION, ZERO_DIGEST, canonical, digest_of
from bftkit.core.leader_schedule import LeaderSchedule, schedule_of, weighted_order
from bftkit.core.membership import Members, Membership, sorted_by_name
from bftkit.core.quorum import FaultModel, Quorum

MAX_SESSION_WINDOW = 1 << 24
"""Highest value of `Limits.session_window`."""

MAX_REVOCATIONS = 4_096
"""Maximum number of revoked certificates in a configuration."""

GroupDigests = Annotated[tuple[Digest, ...], Meta(max_length=MAX_GROUPS)]
"""One digest for each group of a sharded cluster."""


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Limits that must be equal on all replicas, because they decide what is valid and what a command returns.

    `bftkit.core.limits` has the rules between them, and says which of them a reconfiguration can raise.
    """

    max_command_bytes: Annotated[int, Meta(ge=1, le=MAX_PAYLOAD_BYTES)] = 65_536
    """Maximum length of a command, and of a query."""
    max_batch_bytes: Annotated[int, Meta(ge=1, le=MAX_PAYLOAD_BYTES)] = 524_288
    """Maximum length of a batch's blob."""
    checkpoint_interval: Annotated[int, Meta(ge=1, le=1 << 20)] = 128
    """Positions between two checkpoints (K in PBFT §4.3)."""
    max_sessions: Annotated[int, Meta(ge=1, le=10_000_000)] = 10_000
    """Maximum number of open client sessions. Beyond it one is evicted, see `EvictionOrder`."""
    session_window: Annotated[int, Meta(ge=1, le=MAX_SESSION_WINDOW)] = 65_536
    """How far the sequence numbers of a session may run ahead of the last result that the client acknowledged."""
    session_reply_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 4_194_304
    """Bytes of unacknowledged results of one session from which on its further commands are deferred."""
    open_batches: Annotated[int, Meta(ge=1, le=1_024)] = 6
    """Batches of one member that may wait for their decision or their execution."""
    max_key_bytes: Annotated[int, Meta(ge=1, le=1 << 14)] = 4_096
    """Maximum length of the encoded key of a row, with the name of its table."""
    max_row_bytes: Annotated[int, Meta(ge=1, le=1 << 27)] = 8_388_608
    """Maximum length of an encoded row, or plain field, of a typed class."""
    max_result_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    """Maximum length of the result of a command."""
    max_answer_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    """Maximum length of the answer to a query."""
    clock_ms: Annotated[int, Meta(ge=0, le=60_000)] = 250
    """Milliseconds after which an origin of batches requests new clock readings; 0: applications have no time."""


class Operators(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The keys that may order a reconfiguration, and how many of them must sign it."""

    keys: Annotated[tuple[PublicKey, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """Raw Ed25519 public keys. Without any, only an application that governs can change the group."""
    threshold: Number = 1


class Fallback(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The engine that takes over if an epoch decides nothing."""

    engine: Name
    engine_version: Name
    fault_model: FaultModel
    options: Payload
    """The engine's options Struct in canonical msgpack."""
    after_ms: Number = 15_000
    """How long enough members must have waited together without a decision before they abandon the epoch, in
    milliseconds."""


class Revocation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The certificate of a client that members refuse."""

    name: Name
    """The name in it. The sessions in this name are evicted when `epoch` begins."""
    certificate: Digest
    """SHA-256 of its signed part."""
    epoch: Number
    """The first epoch that refuses it."""


class Governed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The permission for the application to change the members and the engine."""

    min_faults: Number = 0
    """Faulty members that the group must tolerate after each of its changes."""


class EpochConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration that all replicas of an epoch share."""

    cluster: Name
    group: Number
    epoch: Number
    engine: Name
    engine_version: Name
    fault_model: FaultModel
    options: Payload
    """The engine's options Struct in canonical msgpack."""
    members: Members
    limits: Limits = Limits()
    operators: Operators = Operators()
    fallback: Fallback | None = None
    """The engine that takes over if this epoch decides nothing; None: the members keep trying."""
    # Raft thesis §4.2.1: a member that still lacks the log would count in every quorum without being of use (decision
    # 0025).
    learners: Members = ()
    """Replicas that follow the log and have no vote. A future member catches up as a learner first."""
    application: Name = ""
    """Name of the application that every replica runs; empty: any."""
    application_version: Number = 1
    """Version of the application in force. Replicas that cannot run it have no part in the epoch."""
    revoked: Annotated[tuple[Revocation, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    """The revoked certificates of clients, also those of earlier epochs."""
    governed: Governed | msgspec.UnsetType = msgspec.UNSET
    """Set if the application may change the group. It is the same in all epochs, and not encoded if it is unset."""
    first_turn: Number | msgspec.UnsetType = msgspec.UNSET
    """The turn of the leader schedule at which the epoch begins. Only groups of a sharded cluster set it."""

    @property
    def is_governed(self) -> bool:
        """Return whether the application may change the group."""
        return isinstance(self.governed, Governed)

    @property
    def can_change(self) -> bool:
        """Return whether another epoch can follow this one."""
        return bool(self.operators.keys) or self.is_governed or self.fallback is not None

    @property
    def quorum(self) -> Quorum:
        """Return the thresholds of the epoch."""
        return Quorum.of(self.fault_model, len(self.members))

    def newly_revoked(self) -> list[bytes]:
        """Return the holders whose sessions end when this epoch begins."""
        return self.revoked_after(self.epoch - 1)

    def revoked_after(self, epoch: int) -> list[bytes]:
        """Return the holders that have lost a certificate in a later epoch than the given one."""
        return [each.name.encode() for each in self.revoked if each.epoch > epoch]

    def membership(self) -> Membership:
        """Return the members and learners with their indices. Raise ValueError if they cannot form a group."""
        return Membership(self.members, self.fault_model, self.learners)

    def leaders(self) -> LeaderSchedule:
        """Return the leader schedule. Raise ValueError if a weight is out of range."""
        return schedule_of([member.weight for member in sorted_by_name(self.members)], self.first_turn or 0)

    def first_leader(self) -> str:
        """Return the name of the member that leads first."""
        return sorted_by_name(self.members)[self.leaders().leader(0)].name

    def led_by(self, name: str) -> "EpochConfig":
        """Return the configuration with a member as its first leader; it differs from this one even if that stays."""
        members = sorted_by_name(self.members)
        order = [members[index].name for index in weighted_order([member.weight for member in members])]
        turn = order.index(name)
        return msgspec.structs.replace(self, first_turn=turn + len(order) if turn == self.first_turn else turn)

    def names(self) -> tuple[str, ...]:
        """Return the names of members and learners by index."""
        return tuple(replica.name for replica in self.membership().replicas)

    def in_order(self) -> "EpochConfig":
        """Return the same configuration with members and learners in the order of their names."""
        members, learners = sorted_by_name(self.members), sorted_by_name(self.learners)
        return msgspec.structs.replace(self, members=members, learners=learners)

    def digest(self) -> bytes:
        """Return the digest of the configuration, which is part of every signed statement of the epoch."""
        # Operators may list the replicas in any order. Indices follow the names, so the same group must have the same
        # digest.
        return digest_of("config", self.in_order())


def fallback_config(config: EpochConfig) -> EpochConfig:
    """Return the next configuration if an epoch decides nothing; raise ValueError if there is no fallback engine."""
    fallback = config.fallback
    if fallback is None:
        raise ValueError(f"epoch {config.epoch} has no engine to fall back to")
    # The group returns to an engine that it knows to work. With `fallback` left in place, it could abandon this engine
    # for the same engine again.
    return msgspec.structs.replace(
        config,
        epoch=config.epoch + 1,
        engine=fallback.engine,
        engine_version=fallback.engine_version,
        fault_model=fallback.fault_model,
        options=fallback.options,
        fallback=None,
    )


class Genesis(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The start of an epoch: its configuration, the state that it starts from, and the genesis before it.

    Its digest binds signatures to this epoch, see `domain`. Since each genesis contains the digest of the previous one,
    it also links the epochs of a group to a chain.
    """

    config: EpochConfig
    # It is part of the digest, so members that reached another state have another domain, and their votes are not valid
    # here.
    start: Checkpoint
    """The last checkpoint of the previous epoch, or the state of the backup that a cluster was restored from. Positions
    and heights continue from there."""
    parent: Digest = ZERO_DIGEST
    """Digest of the previous epoch's genesis; zeros for the first epoch. The first epoch of a restored cluster names
    the epoch of the backup instead."""
    arguments: Payload | msgspec.UnsetType = msgspec.UNSET
    """The arguments of the application's `genesis`, as a map in canonical msgpack. Only a first epoch may have some;
    without any, the field is not encoded."""
    groups: GroupDigests | msgspec.UnsetType = msgspec.UNSET
    """The `cluster_digest` of every group of a sharded cluster, by its number. Only a first epoch has them."""

    @property
    def is_restored(self) -> bool:
        """Return whether this is the first epoch of a cluster that starts from a backup."""
        return not self.config.epoch and self.start != EMPTY_CHECKPOINT

    def digest(self) -> bytes:
        """Return the genesis digest."""
        # The configuration counts by its own digest, which does not depend on the order in which the replicas are
        # listed.
        optional = [each for each in (self.arguments, self.groups) if each is not msgspec.UNSET]
        return digest_of("genesis", (self.config.digest(), self.start, self.parent, *optional))

    def first_epoch_problem(self) -> str | None:
        """Return why this is not a valid first epoch of a cluster, or None.

        Verifiers of an exported chain of epochs call this on its first genesis. That genesis has no signatures, so it
        must not claim any log: a restored cluster starts with a state, and with an empty log root.
        """
        if self.config.epoch or self.start.log_root != ZERO_DIGEST or self.is_restored == (self.parent == ZERO_DIGEST):
            return "the chain does not begin with the first epoch of a new cluster"
        try:
            self.config.membership()
        except ValueError as error:
            return f"the first epoch of the chain: {error}"
        return None

    def cluster_digest(self) -> bytes:
        """Return the digest of what both ends of a connection must share: cluster, group, members and their keys.

        The handshake compares the other settings one by one, so that its error can name the one that differs.
        """
        members = tuple((member.name, member.public_key) for member in self.config.membership().members)
        # A restored cluster is another one than its origin, even with the same name and the same keys.
        origin = (self.start, self.parent) if self.is_restored else ()
        return digest_of("cluster", (self.config.cluster, self.config.group, members, *origin))

    def domain(self) -> bytes:
        """Return the 32 bytes that bind a signature to this form of statements, cluster, group, epoch and engine."""
        config = self.config
        fields = (
            STATEMENT_VERSION,
            config.cluster,
            config.group,
            config.epoch,
            self.digest(),
            config.engine,
            config.engine_version,
            config.digest(),
        )
        return sha256(b"bftkit/domain\x00" + canonical(fields)).digest()
