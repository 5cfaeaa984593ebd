"""What replicas do for engines, as `EngineGroup` does it: logs, checkpoints, batch bodies, and catching up.

None of this is sent as a message. An instance reads the state of its peers directly, but only if the group's
`deliverable` lets it pass, and after the delay of a message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST, ReplicaIndex, canonical
from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable
from bftkit.core.log import CommitEntry, extend_log_root
from bftkit.core.outputs import Commit, FetchBatches, ForwardBatches
from bftkit.core.quorum import FaultModel
from bftkit.testing.checks.safety import Violation
from bftkit.testing.engines.instance import Instance

if TYPE_CHECKING:
    from bftkit.testing.engines.group import EngineGroup

FETCH_AGAIN_MS = 100
"""How long to wait before a missing batch body is requested again."""


class GroupHosting:
    """Decisions, checkpoints and batch bodies of one group. A decision that breaks a rule raises `Violation`."""

    def __init__(self, group: EngineGroup) -> None:
        self._group = group
        self.decided: dict[int, tuple[BatchRef, ...]] = {}
        """The batches that honest instances have decided, by position."""
        self._votes: dict[int, dict[Checkpoint, list[ReplicaIndex]]] = {}
        self._certificates: dict[int, CheckpointCertificate] = {}

    # --- Decisions ---

    def check_commit(self, instance: Instance, output: Commit) -> CommitEntry | None:
        """Validate a commit. Return its log entry, or None if the position is already in the log."""
        position = output.position
        if position <= len(instance.log):
            if instance.log[position - 1].refs != output.refs:
                raise Violation(f"{instance.name} decides position {position} twice, with different batches")
            return None
        if position != len(instance.log) + 1:
            raise Violation(f"{instance.name} commits position {position} after {len(instance.log)}")
        entry = CommitEntry(position, output.refs, output.proof)
        problem = self._proof_problem(instance, entry)
        if problem is not None:
            raise Violation(f"{instance.name} commits position {position} with a bad proof: {problem}")
        if instance.honest:
            self._compare(instance, entry)
        return entry

    def _compare(self, instance: Instance, entry: CommitEntry) -> None:
        first = self.decided.get(entry.position)
        if first is None:
            self.decided[entry.position] = entry.refs
            # A decided batch must survive f failures, so a quorum has to hold its body at the time of the decision.
            holders = sum(self._may_hold(who, entry.refs) for who in self._group.of_identity)
            if holders < self._group.quorum.quorum:
                raise Violation(
                    f"position {entry.position} is decided, but only {holders} members hold its batch bodies"
                )
        elif first != entry.refs:
            mine, theirs = self._group.batches(entry.refs), self._group.batches(first)
            raise Violation(f"{instance.name} decides {mine} at position {entry.position}, another instance {theirs}")

    def _may_hold(self, instances: list[Instance], refs: tuple[BatchRef, ...]) -> bool:
        return any(not one.honest or one.holds(refs) for one in instances)

    def _proof_problem(self, instance: Instance, entry: CommitEntry) -> str | None:
        problem = self._group.spec.commit_problem(instance.context, entry)
        if problem is not None:
            return problem
        if entry.proof.certificate is None:
            crash = self._group.spec.fault_model is FaultModel.CRASH
            return None if crash else "a BFT engine must include a quorum certificate"
        claims = self._group.spec.proof_claims(entry)
        forged = next((claim for claim in claims if not self._group.signing.is_signed(claim)), None)
        return None if forged is None else f"n{forged.signer} has not signed it"

    def append(self, instance: Instance, entry: CommitEntry) -> None:
        """Append a decided position with its bodies to an instance's log, and vote for a checkpoint if one is due."""
        instance.log.append(entry)
        for ref in entry.refs:
            instance.height += 1
            instance.log_root = extend_log_root(instance.log_root, instance.height, ref.digest)
            instance.bodies[ref.digest] = ref
            instance.decided[ref.digest] = entry.position
        if entry.position % instance.context.limits.checkpoint_interval == 0:
            self._vote(instance, entry.position)

    # --- Checkpoints ---

    def _vote(self, instance: Instance, position: int) -> None:
        checkpoint = Checkpoint(position, instance.height, instance.log_root, ZERO_DIGEST, ZERO_DIGEST)
        certificate = self._certificates.get(position)
        if certificate is None:
            votes = self._votes.setdefault(position, {}).setdefault(checkpoint, [])
            if instance.identity not in votes:
                votes.append(instance.identity)
            if len(votes) < self._group.quorum.quorum:
                return
            certificate = self._certificates[position] = self.certify(checkpoint, votes)
            del self._votes[position]
            for one in self._group.instances:
                if one is not instance and len(one.log) >= position:
                    self._send_certificate(one, certificate)
        self._send_certificate(instance, certificate)

    def certify(self, checkpoint: Checkpoint, signers: list[ReplicaIndex]) -> CheckpointCertificate:
        """Create a checkpoint certificate signed by these members."""
        statement = checkpoint.statement()
        signatures = {who: self._group.signing.signature(who, canonical(statement)) for who in signers}
        return CheckpointCertificate(checkpoint, QuorumCertificate.of(statement, signatures, self._group.members))

    def _send_certificate(self, instance: Instance, certificate: CheckpointCertificate) -> None:
        group = self._group
        signers = certificate.certificate.signers if certificate.certificate is not None else ()
        voters = [one for who in signers for one in group.of_identity[who]]
        if any(one is instance or group.passes(one, instance, certificate) for one in voters):
            group.after(group.delay(), self._set_stable, instance, certificate)

    def _set_stable(self, instance: Instance, certificate: CheckpointCertificate) -> None:
        if instance.alive and instance.stable.position < certificate.position <= len(instance.log):
            instance.stable = certificate
            instance.guard.stable(certificate.position)
            if self._group.traced:
                self._group.add_trace(f"{instance.name} stable {certificate.position}")
            self._group.step(instance, CheckpointStable(self._group.now, certificate))

    # --- Bodies ---

    def add_bodies(self, instance: Instance, refs: tuple[BatchRef, ...]) -> None:
        """Store batch bodies at an instance, and notify its engine.

        Args:
            instance: The target instance.
            refs: The batches to store.
        """
        if instance.alive:
            for ref in refs:
                instance.bodies[ref.digest] = ref
                instance.asked.pop(ref.digest, None)
            for decided in (False, True):
                some = tuple(ref for ref in refs if (ref.digest in instance.decided) is decided)
                if some:
                    self._group.step(instance, BatchesAvailable(self._group.now, some, decided))

    def fetch(self, instance: Instance, output: FetchBatches) -> None:
        """Fetch the batch bodies that an engine lacks, retrying until they are found."""
        first = any(ref.digest not in instance.asked for ref in output.refs)
        instance.asked.update((ref.digest, ref) for ref in output.refs)
        # Two delays: one for the request, and one for the body.
        self._group.after(2 * self._group.delay(), self._fetch, instance, (output, first))

    def _fetch(self, instance: Instance, wanted: tuple[FetchBatches, bool]) -> None:
        output, repeat = wanted
        refs = tuple(ref for ref in output.refs if ref.digest in instance.asked)
        found = self._find(instance, output, refs)
        if found:
            self.add_bodies(instance, found)
        # Only the first request for a body is retried; otherwise every request would start its own chain of retries.
        if repeat and instance.alive and any(ref.digest in instance.asked for ref in refs):
            from_all = FetchBatches(output.refs, tuple(range(self._group.members)))
            self._group.after(FETCH_AGAIN_MS, self._fetch, instance, (from_all, True))

    def forward(self, instance: Instance, output: ForwardBatches) -> None:
        """Offer batch bodies to a member, which fetches those that it lacks and has not seen decided."""
        group = self._group
        for receiver in group.of_identity[output.to]:
            if receiver is not instance and group.passes(instance, receiver, output) and not group.is_lost():
                group.after_any_life(group.delay(), self._offered, receiver, (instance, output))

    def _offered(self, instance: Instance, offered: tuple[Instance, ForwardBatches]) -> None:
        sender, output = offered
        new = tuple(ref for ref in output.refs if ref.digest not in instance.bodies)
        if new and instance.alive:
            group = self._group
            if group.traced:
                group.add_trace(f"{sender.name} offers {group.batches(new)} -> {instance.name}")
            group.after(2 * group.delay(), self._fetch_offered, instance, FetchBatches(new, (sender.identity,)))

    def _fetch_offered(self, instance: Instance, output: FetchBatches) -> None:
        found = self._find(instance, output, output.refs)
        new = tuple(ref for ref in found if ref.digest not in instance.decided)
        if new:
            self.add_bodies(instance, new)

    def _find(self, instance: Instance, output: FetchBatches, refs: tuple[BatchRef, ...]) -> tuple[BatchRef, ...]:
        """Return the bodies stored locally, or at a source that is reachable in both directions."""
        group = self._group
        found = {ref.digest: ref for ref in refs if instance.bodies.get(ref.digest) == ref}
        for source in output.sources:
            for one in group.of_identity[source]:
                if len(found) == len(refs):
                    break
                if one.alive and group.passes(one, instance, output) and group.passes(instance, one, output):
                    found.update((ref.digest, one.bodies[ref.digest]) for ref in refs if ref.digest in one.bodies)
        return tuple(found.values())

    # --- Catching up ---

    def exchange(self, instance: Instance, _: Any = None) -> None:
        """Catch up from the reachable peer with the longest log, and schedule the next attempt."""
        if instance.alive:
            self.catch_up(instance, self._group.instances)
        period = self._group.settings.exchange_ms
        if instance.alive and period is not None:
            self._group.after(period, self.exchange, instance)

    def catch_up_from(self, instance: Instance, sources: tuple[ReplicaIndex, ...]) -> None:
        """Let an instance catch up from `sources`, at its engine's request."""
        if instance.alive:
            self.catch_up(instance, [one for who in sources for one in self._group.of_identity[who]])

    def catch_up(self, instance: Instance, peers: list[Instance]) -> None:
        """Copy decided positions with their proofs, and the stable checkpoint, from the peer with the longest log."""
        group = self._group
        best: Instance | None = None
        for peer in peers:
            longest = max(len(instance.log), len(best.log) if best is not None else 0)
            ahead = len(peer.log) > longest or (best is None and peer.stable.position > instance.stable.position)
            if ahead and peer.alive and group.passes(peer, instance, peer.log[-1]):
                best = peer
        if best is None or group.is_lost():
            return
        before = len(instance.log)
        for entry in best.log[before:]:
            # Peers verify what a Byzantine member sends, and keep what was valid before the first bad proof.
            if not best.honest and self._proof_problem(instance, entry) is not None:
                break
            if instance.honest:
                self._compare(instance, entry)
            self.append(instance, entry)
        if len(instance.log) > before:
            refs = tuple(ref for entry in instance.log[before:] for ref in entry.refs)
            if group.traced:
                group.add_trace(f"{instance.name} synced {len(instance.log)}")
            group.step(instance, CaughtUp(group.now, len(instance.log), refs, instance.log[-1].proof))
        self._set_stable(instance, best.stable)
