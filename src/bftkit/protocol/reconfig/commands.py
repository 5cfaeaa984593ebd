"""Reconfiguration commands in the log, and the state that follows from them.

Each command has its own batch, whose reference is marked `control`. Two instances of `ChangeStateMachine` apply the
same commands at the same heights. The replica's instance finds the end of the epoch before any later batch is executed.
The executor's instance is included in snapshots and in the sessions root.
"""

from collections.abc import Collection, Iterator
from typing import Annotated, NamedTuple, Self

import msgspec
from msgspec import Meta

from bftkit.core.authority import Authorities
from bftkit.core.bounds import Digest, Number, PublicKey, Signature
from bftkit.core.certificate import QuorumCertificate, threshold_problem
from bftkit.core.epoch import EpochConfig, Genesis, Limits
from bftkit.core.ids import LARGEST_NUMBER, MAX_MEMBERS, ReplicaIndex, canonical
from bftkit.core.membership import Names
from bftkit.core.quorum import Quorum
from bftkit.core.statement import READY_KIND, Statement, statement_bytes
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.approvals import (
    LODGE_KIND,
    MAX_APPROVALS,
    SHOWN_OPTIONS_BYTES,
    Approval,
    Approvals,
    approval_of,
    part_digests,
    signatures_for,
)
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    approval_statement,
    authorization_problem,
    authorizing_keys,
    cancel_statement,
    change_problem,
    handoff_signers,
    keys_of,
    promoted_learners,
    retained_members,
)
from bftkit.protocol.reconfig.epoch_chain import KeySignature, certificate_claims
from bftkit.protocol.reconfig.governance import Governance

MAX_CLOSED = 64
"""Maximum number of closed changes that are listed by digest.

Only operators can add entries that have not expired.
"""

FILTER_BYTES = 8_192
"""Size of the Bloom filter for older closed changes.

After 1,000 of them in one epoch, it rejects about one new request in 80,000.
"""


class ControlCommand(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class for commands in control batches.

    A command takes effect only in the epoch that it names.
    """

    epoch: Number


# The tags are part of the log format and must not change, even if the classes are renamed.
class ProposeChange(ControlCommand, frozen=True, tag="prepare"):
    """Command that opens a change, so that the next epoch's members prepare for it."""

    request: ChangeRequest


class ApproveChange(ControlCommand, frozen=True, tag="approve"):
    """Command that replaces one operator's approval, and opens the change if enough operators now approve it."""

    operator: Number
    """Index of the operator's key in the epoch's configuration."""
    number: Number
    """The command takes effect only if this is higher than in the operator's previous command."""
    change: Change | None
    """The approved change, or None to withdraw the approval."""
    # `ChangeStateMachine` does not know the configuration, so the command repeats two of its values.
    threshold: Number
    operators: Number
    """Number of operators in the epoch."""
    change_signature: Signature = b""
    """Signature of the `approval_statement`, which becomes part of the epoch transition."""
    signature: Signature = b""
    """Signature of `statement`."""

    def statement(self) -> Statement:
        """Return the statement that binds the operator's decision to the command's number."""
        return Statement(LODGE_KIND, self.number, 0, b"" if self.change is None else self.change.digest())

    def approval(self) -> Approval:
        """Return the entry that the state keeps for this command."""
        if (change := self.change) is None:
            return Approval(self.operator, self.number)
        config = change.config
        options = config.options if len(config.options) <= SHOWN_OPTIONS_BYTES else b""
        return Approval(
            self.operator,
            self.number,
            change.digest(),
            self.change_signature,
            config.engine,
            options,
            config.application_version,
            change.allow_missing,
            change.allow_downgrade,
            change.at,
            change.not_before_ms,
            part_digests(config),
        )


class CommitChange(ControlCommand, frozen=True, tag="seal"):
    """Command that ends the epoch, with proof that the required members are ready.

    If the change sets `not_before_ms`, members accept this command only in a batch with that time or later.
    """

    change: Change
    # Members exchange ready votes as messages, so the log holds one certificate instead of one command per member
    # (decision 0020).
    ready: QuorumCertificate
    """Signatures of the next epoch's members, with their keys and the signing domain of the outgoing epoch."""


class CancelChange(ControlCommand, frozen=True, tag="cancel"):
    """Command that cancels a change before the epoch ends, even if the change has not been proposed yet."""

    change: Digest
    """Digest of the change to cancel."""
    authorization: QuorumCertificate


class ReportEvidence(ControlCommand, frozen=True, tag="evidence"):
    """Command that gives the application proof that a member equivocated in this epoch."""

    public_key: PublicKey
    """Public key of the accused member."""
    evidence: Evidence


AnyControl = ProposeChange | ApproveChange | CommitChange | CancelChange | ReportEvidence
"""Union of all control command types."""

_decoder: msgspec.msgpack.Decoder[tuple[AnyControl]] = msgspec.msgpack.Decoder(tuple[AnyControl])


def encode_control(command: AnyControl) -> bytes:
    """Encode a command as the content of a control batch."""
    return canonical(command)


def decode_control(blob: bytes | memoryview) -> AnyControl | None:
    """Decode the single command in a control batch, or return None if the batch is malformed."""
    try:
        # Each blob is an array of requests, see `make_batch`. For a control batch it must have exactly one entry. The
        # batch is ordered already, so a malformed one has no effect instead of raising.
        (command,) = _decoder.decode(blob)
    except (msgspec.MsgspecError, RecursionError, ValueError):
        return None
    return command


def ready_statement(prepared_at: int, change: bytes) -> Statement:
    """Return the ready statement for a change, identified by its proposal height and its digest."""
    return Statement(READY_KIND, prepared_at, 0, change)


def ready_needed(old: EpochConfig, change: Change) -> int:
    """Return how many next-epoch members must be ready before the current epoch can end.

    By default, all members that already have the state must be ready. With `allow_missing`, n - f members suffice.
    For an upgrade, they must also be a quorum of the current epoch, because signing the handoff needs the new class.
    """
    config = change.config
    after = Quorum.of(config.fault_model, len(config.members))
    needed = after.members - after.faults if change.allow_missing else len(retained_members(old, config))
    return max(needed, old.quorum.quorum) if config.application_version > old.application_version else needed


def ready_voters(old: EpochConfig, change: Change) -> frozenset[str]:
    """Return the members whose ready votes count towards `ready_needed`.

    With `allow_missing`, this includes members that get a new key. Otherwise they would count among the f missing
    members, and the Byzantine members could veto a key rotation.
    """
    return handoff_signers(old, change.config) if change.allow_missing else retained_members(old, change.config)


def unready_problem(old: EpochConfig, change: Change, ready: Collection[ReplicaIndex]) -> str | None:
    """Return an error message if too few members are ready for the epoch to end, and None otherwise.

    Args:
        old: The current configuration.
        change: The pending change.
        ready: The ready members, by their indices in the next epoch.
    """
    needed, membership = ready_needed(old, change), change.config.membership()
    names = ready_voters(old, change) & {membership.name(index) for index in ready}
    if len(names) < needed:
        return f"{len(names)} members are ready, but {needed} are required"
    # `allow_missing` does not cover learners that become members. One that has not caught up would count in every
    # quorum without being able to vote (Raft thesis §4.2.1).
    learning = promoted_learners(old, change.config) - names
    return f"{', '.join(sorted(learning))} would get a vote before holding the state" if learning else None


def evidence_problem(evidence: Evidence, engine_kinds: Collection[str]) -> str | None:
    """Return why evidence fails to prove equivocation, or None if the evidence is conclusive.

    The caller must still verify the signatures.
    """
    # The signing guard prevents double signing across restarts only for the engine's votes.
    kind = evidence.first.kind
    if kind not in engine_kinds:
        return "the evidence does not concern an engine vote"
    if not evidence.proves_equivocation:
        return "the statements in the evidence do not contradict each other"
    return None


def approval_problem(config: EpochConfig, command: ApproveChange) -> str | None:
    """Return why an approval is invalid, or None. The caller must still check its change and its signatures."""
    operators = config.operators
    if (command.threshold, command.operators) != (operators.threshold, len(operators.keys)):
        return "the approval is for another set of operators"
    if command.operator >= len(operators.keys):
        return "the approval is not from an operator"
    if command.number > MAX_APPROVALS + (command.change is None):
        return f"this operator has changed its approval {MAX_APPROVALS} times in this epoch: use `--out FILE` instead"
    return None


def control_problem(genesis: Genesis, command: AnyControl) -> str | None:
    """Return why a command must not be ordered in this epoch, or None.

    This omits the checks that need the log, and `evidence_problem`, which needs the engine.
    """
    config = genesis.config
    match command:
        case ProposeChange(_, request):
            return change_problem(genesis, request.change) or authorization_problem(
                config, request.change.statement(), request.authorization
            )
        case ApproveChange(change=approved):
            problem = approval_problem(config, command)
            return problem or (None if approved is None else change_problem(genesis, approved))
        case CancelChange(_, change, authorization):
            return authorization_problem(config, cancel_statement(change), authorization)
        case ReportEvidence(_, public_key, evidence):
            members = config.membership().members
            is_member = evidence.signer < len(members) and members[evidence.signer].public_key == public_key
            return None if is_member else "the evidence is not about a member of this epoch"
        # Any member may order this command, so the command itself must prove that the next members are ready.
        case CommitChange(_, change, ready):
            problem = change_problem(genesis, change)
            # The view of the statement is the height of the proposal. Only the log knows it, so `ChangeStateMachine`
            # compares it.
            if problem is None and (ready.statement.kind, ready.statement.content) != (READY_KIND, change.digest()):
                problem = "the ready votes are for a different change"
            problem = problem or threshold_problem(ready, change.config.members, ready_needed(config, change))
            return problem or unready_problem(config, change, ready.signers)


def control_claims(genesis: Genesis, command: AnyControl) -> Iterator[KeySignature]:
    """Yield the signatures to verify in a control command that has passed `control_problem`."""
    domain, operators = genesis.domain(), genesis.config.operators.keys
    match command:
        case ProposeChange(_, request):
            yield from certificate_claims(
                domain, request.authorization, authorizing_keys(genesis.config, request.authorization)
            )
        case ReportEvidence(_, public_key, evidence):
            for _, statement, signature in evidence.claims():
                yield KeySignature(public_key, statement_bytes(domain, statement), signature)
        case ApproveChange(_, operator, _, approved):
            yield KeySignature(operators[operator], statement_bytes(domain, command.statement()), command.signature)
            if approved is not None:
                content = statement_bytes(domain, approval_statement(approved.digest()))
                yield KeySignature(operators[operator], content, command.change_signature)
        case CancelChange(_, _, authorization):
            yield from certificate_claims(domain, authorization, operators)
        case CommitChange(_, change, ready):
            successors, current = change.config.membership().members, keys_of(genesis.config.members)
            yield from certificate_claims(domain, ready, [current.get(one.name, one.public_key) for one in successors])


class OpenChange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A reconfiguration that has been proposed in the log but has not taken effect yet."""

    request: ChangeRequest
    prepared_at: Number
    """Height of the command that opened the change."""
    ends_at: Number = 0
    """Last height of the epoch, or 0 until the `CommitChange` command is ordered."""

    @property
    def change(self) -> Change:
        """Return the requested change."""
        return self.request.change


# The state is immutable. So a replica can look ahead in the log: it applies the next heights to a second
# `ChangeStateMachine` that begins with the same state.
class ChangeState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The reconfiguration state that results from applying the log up to some height."""

    epoch: Number = 0
    open: OpenChange | None = None
    over: Annotated[tuple[tuple[Digest, Number], ...], Meta(max_length=MAX_CLOSED)] = ()
    """Closed changes of this epoch: expired, cancelled, or proposed while another change was pending.

    Each entry holds the change's digest and its expiry height.
    """
    application_version: Number = 1
    """Active application version, with which all replicas execute the next height (see `EpochConfig`)."""
    # None, so that the root of a restored state does not depend on the limits in the genesis file of its new cluster.
    limits: Limits | None = None
    """The active limits, or None in the first epoch, where the genesis defines the limits."""
    group: Names | Governance = ()
    """The replica names, or a `Governance` that includes them.

    Only the executor keeps `Governance` up to date.
    """
    authorities: Authorities = ()
    """The active authorities, or an empty tuple in the first epoch, where the genesis defines them."""
    closed_filter: Annotated[bytes, Meta(max_length=FILTER_BYTES)] = b""
    """A Bloom filter of the changes that were evicted from `over` before they expired, or empty if there are none.

    Forgetting such a change would let any client replay it. A false positive only requires a new request.
    """
    approvals: Approvals = ()
    """The latest approval of each operator that has lodged one in this epoch."""
    approved: Annotated[tuple[ChangeRequest, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The changes that enough operators approve, oldest first. No operator counts towards two of them."""

    def is_closed(self, change: bytes) -> bool:
        """Return whether the change with this digest can no longer be proposed."""
        if any(digest == change for digest, _ in self.over):
            return True
        is_in_filter = not _filter_bits(change) & ~int.from_bytes(self.closed_filter)
        return is_in_filter and (self.open is None or self.open.change.digest() != change)

    @property
    def names(self) -> tuple[str, ...]:
        """Return the replica names by index, or an empty tuple in the first epoch."""
        return self.group.names if isinstance(self.group, Governance) else self.group

    @property
    def governance(self) -> Governance:
        """Return the application's reconfiguration requests and the members accused of equivocation."""
        return self.group if isinstance(self.group, Governance) else Governance(self.group)

    @classmethod
    def at_start(cls, config: EpochConfig) -> Self:
        """Return the state at the start of an epoch."""
        limits, names = (config.limits, config.names()) if config.epoch else (None, ())
        group = Governance(names, config) if config.epoch and config.is_governed else names
        return cls(
            config.epoch,
            application_version=config.application_version,
            limits=limits,
            group=group,
            authorities=config.in_order().authorities if config.epoch else (),
        )


def _filter_bits(change: bytes) -> int:
    """Return the mask of the up to four bits that represent a digest in `ChangeState.closed_filter`."""
    mask = 0
    for offset in range(0, 8, 2):
        mask |= 1 << int.from_bytes(change[offset : offset + 2])
    return mask


class ChangeStateMachine:
    """Applies control commands to a `ChangeState` to track the pending change and the end of the epoch.

    The first `ProposeChange` wins. A change proposed while another is pending is closed immediately. Its operators are
    told that it was rejected, so no member may be able to replay it later. As an exception, the operators' change
    displaces the application's, because clients could otherwise block the operators with changes that never complete.

    A change is also pending while enough operators approve it and no other change of the operators is pending. Their
    `ProposeChange` suspends it, because the last approver could otherwise open it just in time to close their request.

    The first `CommitChange` for the pending change ends the epoch, at the height in `Change.at` or at the command's own
    height, whichever is later. No replica acts on the change before that height, so it can be cancelled until then.
    """

    __slots__ = ("state",)

    def __init__(self, state: ChangeState | None = None) -> None:
        self.restart(state or ChangeState())

    def restart(self, state: ChangeState) -> None:
        """Reset the state, at the start of an epoch or from a snapshot."""
        self.state: ChangeState = state

    @property
    def open(self) -> OpenChange | None:
        """Return the pending change, if any."""
        return self.state.open

    def take(self, height: int, command: AnyControl | None) -> bool:
        """Apply the next height and its control command, if any.

        Returns:
            Whether the epoch ends at this height.
        """
        # Nearly every height ends here, since reconfigurations are rare.
        if command is None and self.state.open is None:
            return False
        # A command may still be ordered when its epoch has ended. It has no effect then.
        if command is not None and command.epoch == self.state.epoch:
            self._apply(height, command)
        change = self.state.open
        if change is not None and change.ends_at == height:
            # `over` starts empty: all its requests were for the epoch that starts now, so none can be valid again.
            self.state = ChangeState.at_start(change.change.config)
            return True
        # Once the end is ordered, the change cannot expire, even if the epoch ends at a later height.
        if change is not None and not change.ends_at and height >= change.change.expires:
            self._close(height)
        for request in self.state.approved:
            if self.open is None or self.open.request.is_from_application:
                self._apply(height, ProposeChange(self.state.epoch, request))
        return False

    def _apply(self, height: int, command: AnyControl) -> None:
        state = self.state
        match command:
            case ProposeChange(_, request):
                change, pending = request.change, state.open
                if pending is not None and pending.change == change:
                    return  # two members may order the same request
                if pending is not None and (request.is_from_application or not pending.request.is_displaceable):
                    self._rule_out(height, change.digest(), change.expires)
                elif not self.is_closed(change.digest()) and height < change.expires:
                    if pending is not None and not pending.request.is_from_approvals:
                        self._close(height)
                    self.state = msgspec.structs.replace(self.state, open=OpenChange(request, height))
            case ApproveChange():
                self._approve(height, command)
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

    def _approve(self, height: int, command: ApproveChange) -> None:
        if self.is_redundant(height, command):
            return
        pending, change = self.state.open, command.change
        approvals = (*(each for each in self.state.approvals if each.operator != command.operator), command.approval())
        requests = {each.change.digest(): each for each in self.state.approved}
        if change is not None and change.digest() not in requests:
            signatures = signatures_for(approvals, change.digest())
            certificate = QuorumCertificate.of(approval_statement(change.digest()), signatures, command.operators)
            requests[change.digest()] = ChangeRequest(change, certificate)
        approved = tuple(
            each for digest, each in requests.items() if len(signatures_for(approvals, digest)) >= command.threshold
        )
        if pending is not None and pending.request.is_from_approvals:
            # The change is not ruled out, because one operator could then block it by approving and withdrawing.
            pending = pending if pending.request in approved else None
        self.state = msgspec.structs.replace(self.state, open=pending, approvals=approvals, approved=approved)

    def _close(self, height: int) -> None:
        change = self.state.open
        if change is None:
            return
        self.state = msgspec.structs.replace(self.state, open=None)
        self._rule_out(height, change.change.digest(), change.change.expires)

    def is_closed(self, change: bytes) -> bool:
        """Return whether the change with this digest is closed and can no longer be proposed."""
        return self.state.is_closed(change)

    def is_redundant(self, height: int, command: AnyControl) -> bool:
        """Return whether an operator's command is a repetition that can have no effect after `height`."""
        if isinstance(command, ApproveChange):
            return command.number <= approval_of(self.state.approvals, command.operator).number
        if isinstance(command, ProposeChange):
            change = command.request.change
            is_pending = self.open is not None and self.open.change == change
            return is_pending or change.expires <= height or self.is_closed(change.digest())
        return isinstance(command, CancelChange) and self.is_closed(command.change)

    def _rule_out(self, height: int, change: bytes, expires: int) -> None:
        """Close the change with this digest so that it cannot be proposed again."""
        if self.is_closed(change):
            return
        # Drop expired entries to make room, since those requests cannot be proposed anyway.
        over = [(digest, last) for digest, last in self.state.over if last > height]
        over.append((change, expires))  # even if it has just expired: operators read the outcome here
        closed_filter = self.state.closed_filter
        if len(over) > MAX_CLOSED:
            evicted, _ = over.pop(0)
            closed_filter = (int.from_bytes(closed_filter) | _filter_bits(evicted)).to_bytes(FILTER_BYTES)
        self.state = msgspec.structs.replace(self.state, over=tuple(over), closed_filter=closed_filter)


class Followed(NamedTuple):
    """A record of a `ChangeState` transition at one height."""

    height: int
    command: AnyControl | None
    """The command at this height, or None if the state changed without one, as when a change expires."""
    before: ChangeState
    after: ChangeState
