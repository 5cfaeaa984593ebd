"""Reconfiguration commands in the log, and the state that follows from them.

Each command is alone in a batch whose reference says `control`. `ChangeStateMachine` applies the log twice: in the
replica, which must cut the log at the end of the epoch before it executes anything behind, and in the executor, whose
copy is part of snapshots and of the sessions root. Both apply the same commands at the same heights.
"""

from collections.abc import Collection, Iterator
from typing import Annotated, NamedTuple, Self

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, Number, PublicKey
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.checkpoint import CHECKPOINT_KIND
from bftkit.core.epoch import EpochConfig, Genesis, Limits
from bftkit.core.ids import LARGEST_NUMBER, ReplicaIndex, canonical
from bftkit.core.membership import Names
from bftkit.core.quorum import Quorum
from bftkit.core.statement import Statement, statement_bytes
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.change import (
    REQUEST_KIND,
    Change,
    ChangeRequest,
    authority_keys,
    authority_problem,
    cancel_statement,
    change_problem,
    promoted_learners,
    retained_members,
)
from bftkit.protocol.reconfig.epoch_chain import KeySignature, certificate_claims
from bftkit.protocol.reconfig.governance import Governance

READY_KIND = "ready"
"""Kind of the statement that a member of the next epoch signs once it could go on there."""

# The signing guard allows any content for these kinds, and a replica signs them without a record in its log.
UNGUARDED_KINDS = (READY_KIND, REQUEST_KIND)
"""Kinds that need no protection against equivocation: a correct member may sign several contents."""

MAX_OVER = 64
"""Most changes of one epoch that are kept as over. Those that have not expired involve operators, not members alone."""


class ControlCommand(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of the commands in control batches; each has an effect in its own epoch only."""

    epoch: Number


# The tags are part of the log's format. They must stay as they are even if the classes get other names.
class ProposeChange(ControlCommand, frozen=True, tag="prepare"):
    """Begin a change: the members of the next epoch get ready for it."""

    request: ChangeRequest


class CommitChange(ControlCommand, frozen=True, tag="seal"):
    """End the epoch: all members that must be ready have signed so.

    If the change names a time, members take the command only in a batch of that time or a later one.
    """

    change: Change
    # The members exchange their ready votes as messages. So the log has one certificate instead of a command of each
    # member (decision 0020).
    ready: QuorumCertificate
    """Signatures of the next members, in the domain of the epoch that is to end."""


class CancelChange(ControlCommand, frozen=True, tag="cancel"):
    """Cancel a change before the epoch has ended, whether it has begun or was only signed."""

    change: Digest
    """Its digest."""
    authority: QuorumCertificate


class ReportEvidence(ControlCommand, frozen=True, tag="evidence"):
    """Give the application the proof that a member has equivocated in this epoch."""

    public_key: PublicKey
    """That of the member."""
    evidence: Evidence


AnyControl = ProposeChange | CommitChange | CancelChange | ReportEvidence
"""Union for the codec."""

_decoder: msgspec.msgpack.Decoder[tuple[AnyControl]] = msgspec.msgpack.Decoder(tuple[AnyControl])


def encode_control(command: AnyControl) -> bytes:
    """Return the content of a control batch."""
    return canonical(command)


def decode_control(blob: bytes | memoryview) -> AnyControl | None:
    """Return the one command of a control batch; None if the content is malformed."""
    try:
        # Each blob is an array of requests, see `make_batch`. For a control batch it must have exactly one entry. The
        # batch is ordered already, so a malformed one has no effect instead of raising.
        (command,) = _decoder.decode(blob)
    except (msgspec.MsgspecError, RecursionError, ValueError):
        return None
    return command


def ready_statement(prepared_at: int, change: bytes) -> Statement:
    """Return what a member signs that is ready for a change, given by its digest and the height of its proposal."""
    return Statement(READY_KIND, prepared_at, 0, change)


def ready_needed(old: EpochConfig, change: Change) -> int:
    """Return how many of the next members must be ready: all that have the state, or n - f with `allow_missing`."""
    config = change.config
    after = Quorum.of(config.fault_model, len(config.members))
    return after.members - after.faults if change.allow_missing else len(retained_members(old, config))


def unready_problem(old: EpochConfig, change: Change, ready: Collection[ReplicaIndex]) -> str | None:
    """Return why the epoch must not end while only these members are ready, by their next indices; None if it may."""
    needed, membership = ready_needed(old, change), change.config.membership()
    if len(ready) < needed:
        return f"{len(ready)} members are ready where {needed} must be"
    # `allow_missing` does not cover learners that become members. One that has not caught up would count in every
    # quorum without being able to vote (Raft thesis §4.2.1).
    learning = promoted_learners(old, change.config) - {membership.name(index) for index in ready}
    return f"{', '.join(sorted(learning))} would get a vote before holding the state" if learning else None


def evidence_problem(evidence: Evidence, engine_kinds: Collection[str]) -> str | None:
    """Return why a correct member might have signed both statements, or None. The caller verifies the signatures."""
    # Only for the engine's votes does the signing guard keep the slots, through restarts too.
    kind = evidence.first.kind
    if kind not in engine_kinds or kind in (CHECKPOINT_KIND, *UNGUARDED_KINDS):
        return "evidence is not about a vote of the engine"
    if not evidence.proves_equivocation:
        return "the statements of evidence do not contradict each other"
    return None


def control_problem(genesis: Genesis, command: AnyControl) -> str | None:
    """Return why a command must not be ordered in this epoch, or None.

    Checks that need the log are elsewhere, and so is `evidence_problem`, which needs the engine.
    """
    config = genesis.config
    match command:
        case ProposeChange(_, request):
            return change_problem(genesis, request.change) or authority_problem(
                config, request.change.statement(), request.authority
            )
        case CancelChange(_, change, authority):
            return authority_problem(config, cancel_statement(change), authority)
        case ReportEvidence(_, public_key, evidence):
            members = config.membership().members
            is_member = evidence.signer < len(members) and members[evidence.signer].public_key == public_key
            return None if is_member else "evidence is not about a member"
        # Any member may order this command, so the command itself must prove that the next members are ready.
        case CommitChange(_, change, ready):
            problem = change_problem(genesis, change)
            # The view of the statement is the height of the proposal. Only the log knows it, so `ChangeStateMachine`
            # compares it.
            if problem is None and (ready.statement.kind, ready.statement.content) != (READY_KIND, change.digest()):
                problem = "the next members are ready for something else"
            problem = problem or certificate_problem(ready, change.config.members, ready_needed(config, change))
            return problem or unready_problem(config, change, ready.signers)


def control_claims(genesis: Genesis, command: AnyControl) -> Iterator[KeySignature]:
    """Yield every signature to verify in a command that has no `control_problem`."""
    domain, operators = genesis.domain(), genesis.config.operators.keys
    match command:
        case ProposeChange(_, request):
            yield from certificate_claims(domain, request.authority, authority_keys(genesis.config, request.authority))
        case ReportEvidence(_, public_key, evidence):
            for _, statement, signature in evidence.claims():
                yield KeySignature(public_key, statement_bytes(domain, statement), signature)
        case CancelChange(_, _, authority):
            yield from certificate_claims(domain, authority, operators)
        case CommitChange(_, change, ready):
            successors = change.config.membership().members
            yield from certificate_claims(domain, ready, [member.public_key for member in successors])


class OpenChange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A pending change."""

    request: ChangeRequest
    prepared_at: Number
    """Height of its `ProposeChange`."""
    ends_at: Number = 0
    """Height with which the epoch ends; 0 until that is ordered."""

    @property
    def change(self) -> Change:
        """Return the requested change."""
        return self.request.change


# The state is immutable. So a replica can look ahead in the log: it applies the next heights to a second
# `ChangeStateMachine` that begins with the same state.
class ChangeState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What the log says about epochs up to a height."""

    epoch: Number = 0
    open: OpenChange | None = None
    over: Annotated[tuple[tuple[Digest, Number], ...], Meta(max_length=MAX_OVER)] = ()
    """Changes of this epoch that can never begin: they lapsed, were cancelled, or came behind another one.

    Each is a digest with the height at which the request expires.
    """
    application_version: Number = 1
    """Version of the application in force, see `EpochConfig`. All replicas execute the next height with it."""
    # None, so that the root of a restored state does not depend on the limits in the genesis file of its new cluster.
    limits: Limits | None = None
    """The limits in force; None in the first epoch, whose genesis has them."""
    group: Names | Governance = ()
    """`names` alone, unless there is more to keep. Only the executor keeps `Governance` up to date."""

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of the replicas by index; empty in the first epoch, like `limits`."""
        return self.group.names if isinstance(self.group, Governance) else self.group

    @property
    def governance(self) -> Governance:
        """Return the application's requests, and the members that are accused."""
        return self.group if isinstance(self.group, Governance) else Governance(self.group)

    @classmethod
    def at_start(cls, config: EpochConfig) -> Self:
        """Return the state at the start of an epoch."""
        limits, names = (config.limits, config.names()) if config.epoch else (None, ())
        group = Governance(names, config) if config.epoch and config.is_governed else names
        return cls(config.epoch, application_version=config.application_version, limits=limits, group=group)


class ChangeStateMachine:
    """Applies the log to `ChangeState`: the present epoch, the pending change, and where the epoch ends.

    The first `ProposeChange` wins. One that comes while another change is open is over at once: its operators are told
    that it was refused, and a member that has the request must not be able to repeat it later.

    The first `CommitChange` of the open change ends the epoch: with the height that the change names, if that is still
    ahead, else with its own height. Until then no replica has acted on it, so the change can still be cancelled.
    """

    __slots__ = ("state",)

    def __init__(self, state: ChangeState | None = None) -> None:
        self.restart(state or ChangeState())

    def restart(self, state: ChangeState) -> None:
        """Continue from the start of an epoch, or from the state of a snapshot."""
        self.state: ChangeState = state

    @property
    def open(self) -> OpenChange | None:
        """Return the pending change, if any."""
        return self.state.open

    def take(self, height: int, command: AnyControl | None) -> bool:
        """Apply the next height, with its command if it is a control batch; return whether the epoch ends with it."""
        # Nearly every height ends here, since reconfigurations are rare.
        if command is None and self.state.open is None:
            return False
        # A command may still be ordered when its epoch has ended. It has no effect then.
        if command is not None and command.epoch == self.state.epoch:
            self._apply(height, command)
        change = self.state.open
        if change is None:
            return False
        if change.ends_at == height:
            # `over` starts empty: each of those requests names the epoch that begins now, so none can be valid in it.
            self.state = ChangeState.at_start(change.change.config)
            return True
        # After the end is ordered the change no longer lapses, even if the epoch ends at a later height.
        if not change.ends_at and height >= change.change.expires:
            self._close(height)
        return False

    def _apply(self, height: int, command: AnyControl) -> None:
        state = self.state
        match command:
            case ProposeChange(_, request):
                change = request.change
                # Two members may order the same request. The second copy changes nothing.
                if state.open is not None and state.open.change != change:
                    self._rule_out(height, change.digest(), change.expires)
                elif state.open is None and not self.is_closed(change.digest()) and height < change.expires:
                    self.state = msgspec.structs.replace(state, open=OpenChange(request, height))
            case CancelChange(_, digest, _):
                if state.open is not None and state.open.change.digest() == digest:
                    self._close(height)
                else:
                    # The command does not say when the request expires, so the entry stays for the whole epoch.
                    self._rule_out(height, digest, LARGEST_NUMBER - 1)
            case CommitChange(_, change, ready):
                open_change = state.open
                if open_change is None or open_change.ends_at or open_change.change != change:
                    return
                # Members sign that they are ready for one proposal, which its height identifies.
                if ready.statement.view == open_change.prepared_at:
                    committed = msgspec.structs.replace(open_change, ends_at=max(height, change.at))
                    self.state = msgspec.structs.replace(state, open=committed)
            case ReportEvidence():
                return  # it concerns the application alone

    def _close(self, height: int) -> None:
        change = self.state.open
        if change is None:
            return
        self.state = msgspec.structs.replace(self.state, open=None)
        self._rule_out(height, change.change.digest(), change.change.expires)

    def is_closed(self, change: bytes) -> bool:
        """Return whether the change with this digest can never begin in this epoch."""
        return any(digest == change for digest, _ in self.state.over)

    def _rule_out(self, height: int, change: bytes, expires: int) -> None:
        """Keep a change from ever beginning, given by its digest."""
        if self.is_closed(change):
            return
        # Requests that have expired cannot begin anyway, and make room.
        over = [(digest, last) for digest, last in self.state.over if last > height]
        over.append((change, expires))  # even if it has just expired: operators read the outcome here
        self.state = msgspec.structs.replace(self.state, over=tuple(over[-MAX_OVER:]))


class Followed(NamedTuple):
    """A height at which `ChangeState` changed."""

    height: int
    command: AnyControl | None
    """The command at that height; None if a change lapsed there."""
    before: ChangeState
    after: ChangeState
