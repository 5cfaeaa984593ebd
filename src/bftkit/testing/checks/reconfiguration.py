"""Check that every epoch transition is authorised, properly signed and correctly timed.

The checks count and verify signatures themselves instead of calling the code under test.
"""

from collections.abc import Callable, Sequence

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement, VerifySignature, statement_bytes
from bftkit.protocol.reconfig.commands import ChangeState
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.checks.watched_member import WatchedMember


def transition_problem(settings: ReplicaSettings, link: EpochTransition, verify: VerifySignature) -> str | None:
    """Return why a transition out of the given epoch is invalid, or None if it is valid."""
    old, new, epoch = settings.genesis.config, link.config, link.config.epoch
    change, authorization = link.request.change, link.request.authorization
    asked = _signers(settings, change.statement(), authorization, old.operators.keys, verify)
    # The operators of the old epoch decide, or a change could appoint those who approve it.
    if old.is_governed and not asked:
        voters = [member.public_key for member in settings.membership.members]
        asked = _signers(settings, Statement("requested", 0, 0, change.digest()), authorization, voters, verify)
        if len(asked) < settings.membership.quorum.quorum:
            return f"epoch {epoch} begins, but only {len(asked)} members have signed the application's request"
    elif len(asked) < old.operators.threshold:
        return f"epoch {epoch} begins, but only {len(asked)} operators have signed the request"
    if (old.fault_model, new.fault_model) == (FaultModel.BYZANTINE, FaultModel.CRASH) and not change.allow_downgrade:
        return f"epoch {epoch} gives up Byzantine fault tolerance, but the request does not set allow_downgrade"
    if not {member.name for member in new.members}.issubset(old.names()):
        return f"epoch {epoch} has a member that was not a learner, so faulty members could have blocked the handoff"
    if link.start.height < change.at:
        return f"epoch {epoch} begins after height {link.start.height}, but the change is scheduled for {change.at}"
    statement = Statement("handoff", 0, 0, link.genesis().digest())
    keys = [member.public_key for member in settings.membership.members]
    successors = [member.public_key for member in new.membership().members]
    signed = _signers(settings, statement, link.certificate, keys, verify)
    if len(signed) < settings.membership.quorum.quorum:
        return f"epoch {epoch} begins, but only {len(signed)} members of the previous epoch have signed"
    if link.successors is not None:
        signed |= _signers(settings, statement, link.successors, successors, verify)
    # The next epoch can only make progress if enough of its members have the state from which it starts.
    after = Quorum.of(new.fault_model, len(successors))
    names = {member.public_key: member.name for member in (*old.members, *new.members)}
    going_on = len({names[key] for key in signed}.intersection(member.name for member in new.members))
    if going_on < after.members - after.faults:
        return f"epoch {epoch} begins, but only {going_on} of its members have signed its genesis"
    return None


def _signers(
    settings: ReplicaSettings,
    statement: Statement,
    certificate: QuorumCertificate,
    keys: Sequence[bytes],
    verify: VerifySignature,
) -> set[bytes]:
    """Return the public keys that have validly signed `statement` in `certificate`."""
    signed = statement_bytes(settings.domain, statement)
    pairs = zip(certificate.signers, certificate.signatures, strict=False)
    return {
        keys[signer] for signer, signature in pairs if signer < len(keys) and verify(keys[signer], signed, signature)
    }


def stray_batch(replica: Replica) -> str | None:
    """Describe an undecided batch from an earlier epoch that the replica still holds, or return None."""
    own = {ref.digest for ref in replica.tracks.undecided if ref.epoch == replica.settings.epoch}
    strays = (
        digest for digest, _ in replica.bodies.indices() if replica.bodies.is_undecided(digest) and digest not in own
    )
    return next((f"holds batch {digest.hex()[:8]} of an epoch that has ended" for digest in strays), None)


class ChangeWatch:
    """Checks that members agree on the reconfiguration in progress and on where each epoch ends."""

    def __init__(
        self,
        log_observed: Callable[[int, int, bool], None] | None = None,
        is_time_reached: Callable[[int], bool] | None = None,
    ) -> None:
        self._log_observed = log_observed
        """Called with a member's epoch and height, and whether its log shows a reconfiguration in progress."""
        self._is_time_reached = is_time_reached
        """Returns whether any correct member's wall clock has reached the given time."""
        self._prepared: dict[tuple[int, bytes], tuple[int, int]] = {}
        """PREPARE height and expiry height of each reconfiguration, by epoch and digest."""
        self._sealed: dict[tuple[int, int], bytes] = {}
        """Digest of each sealed reconfiguration, by epoch and PREPARE height."""
        self._last: dict[ReplicaIndex, ChangeState] = {}
        self._epochs: dict[ReplicaIndex, int] = {}
        """For each member, the epoch of its last step."""
        self._ends: dict[int, tuple[int, int]] = {}
        """The last position and height of each epoch that has ended on any member."""

    def stepped(self, node: WatchedMember) -> str | None:
        """Check a member after a step."""
        member, replica, state = node.index, node.replica, node.executor.changes.state
        epoch, before = replica.settings.epoch, self._epochs.get(member, 0)
        has_ended = replica.epoch_end.position is not None
        if epoch == before and not has_ended and self._last.get(member) is state:
            return None
        self._epochs[member] = epoch
        if self._log_observed is not None:
            self._log_observed(epoch, node.executor.height, has_ended or state.open is not None)
        problem = stray_batch(replica) if epoch > before else None
        if has_ended:
            problem = problem or self.ends(epoch, (replica.commits.position, replica.commits.height))
            request = replica.epoch_end.request
            reached = self._is_time_reached
            if request is not None and reached is not None and not reached(request.change.not_before_ms):
                problem = problem or f"ends epoch {epoch} before its scheduled time"
        return problem or self.problem(member, state, node.executor.height)

    def ends(self, epoch: int, last: tuple[int, int]) -> str | None:
        """Check that all members agree on an epoch's last position and height."""
        first = self._ends.setdefault(epoch, last)
        return None if first == last else f"ends epoch {epoch} at {last}, but another member ended it at {first}"

    def problem(self, member: ReplicaIndex, state: ChangeState, height: int) -> str | None:
        """Check that at most one reconfiguration is in progress after `height`, and that none begins twice."""
        if self._last.get(member) is state:
            return None
        self._last[member] = state
        if state.open is None:
            return None
        digest, prepared_at = state.open.change.digest(), state.open.prepared_at
        known = self._prepared.setdefault((state.epoch, digest), (prepared_at, state.open.change.expires))
        if known[0] != prepared_at:
            return f"begins a change at height {prepared_at} that had already begun at {known[0]}"
        if state.open.ends_at and self._sealed.setdefault((state.epoch, prepared_at), digest) != digest:
            return f"leaves epoch {state.epoch} with a different change from the one that ended it"
        over = {digest for digest, _ in state.over}
        for (epoch, other), (began_at, expires) in self._prepared.items():
            # The state lists a cancelled change only until it expires, even if another change has begun.
            if epoch == state.epoch and began_at < prepared_at and height < expires and other not in over:
                return f"begins a change at height {prepared_at} while the one from {began_at} is in progress"
        return None
