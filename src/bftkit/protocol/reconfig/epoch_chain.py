"""Signed transitions from epoch to epoch: a chain that anyone with the first genesis can verify.

The members sign the digest of the genesis that the next epoch starts from: its configuration, the height and the roots
at the cut, and the digest of the previous genesis. So each link names its predecessor, and one chain leads from the
first genesis of a cluster to its present members.

A chain is as trustworthy as its signers. The members of a crash-tolerant epoch trust each other, so a single Byzantine
one can make them sign a false past. And the keys of members that left long ago can sign another chain (a long-range
attack): without a recent link that it trusts, a verifier learns that a chain is consistent, not that no other exists.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.epoch import EpochConfig, Genesis, fallback_config
from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement, statement_bytes
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    authority_keys,
    authority_problem,
    change_problem,
    keys_of,
    retained_members,
)

HANDOFF_KIND = "handoff"
"""Kind of the statement that ends an epoch; a member signs only one."""


def transition_statement(genesis: bytes) -> Statement:
    """Return what members sign to begin the epoch with this genesis digest."""
    # View and position are always 0, so an epoch has a single slot for this kind. The signing guard lets a member sign
    # one content there, and two signed ones prove equivocation.
    return Statement(HANDOFF_KIND, 0, 0, genesis)


class EpochTransition(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One link of the chain: the end of an epoch, and what the next one starts from."""

    request: ChangeRequest
    """The request of the operators or of the application, with the configuration of the next epoch.

    After an abandoned epoch, it is `fallback_request`: the configuration of that epoch names the next engine.
    """
    start: Checkpoint
    """The last position of the epoch that ended, and the roots there."""
    parent: Digest
    """Digest of the genesis of the epoch that ended."""
    certificate: QuorumCertificate
    """Signatures of the members of the epoch that ended, in its domain."""
    successors: QuorumCertificate | None = None
    """Signatures of the members of the next epoch, in the same domain; None if the members are the same."""
    fell_back: bool = False
    """Whether the epoch that ended was abandoned, as it had decided nothing."""

    def __post_init__(self) -> None:
        # Raises ValueError if the configuration names no fallback. The decoder then reports a malformed message, and
        # `config` cannot fail later.
        if self.fell_back:
            fallback_config(self.request.change.config)

    @property
    def config(self) -> EpochConfig:
        """Return the configuration of the next epoch."""
        config = self.request.change.config
        return fallback_config(config) if self.fell_back else config

    def genesis(self) -> Genesis:
        """Return the genesis of the next epoch."""
        return Genesis(self.config, self.start, self.parent)


MAX_LINKS = 64
"""Maximum number of epoch transitions in one message. A party that needs more asks again."""

Links = Annotated[tuple[EpochTransition, ...], Meta(max_length=MAX_LINKS)]
"""Successive transitions in one message."""

MAX_EPOCHS = 1 << 20
"""Maximum number of transitions in a file."""

WholeChain = Annotated[tuple[EpochTransition, ...], Meta(max_length=MAX_EPOCHS)]
"""All transitions since the first epoch."""


def epoch_at(links: Sequence[EpochTransition], position: int) -> int:
    """Return the epoch of a position, given all transitions from the first epoch on."""
    # A transition starts from the last position of the epoch that ended, so that position still belongs to the earlier
    # epoch.
    return sum(1 for link in links if link.start.position < position)


def links_to(links: Sequence[EpochTransition], checkpoint: CheckpointCertificate) -> tuple[EpochTransition, ...]:
    """Return the transitions up to the epoch of a checkpoint, given all of them from the first epoch on.

    That is the epoch whose members signed it; without signatures, the epoch that starts there.
    """
    return tuple(links[: epoch_at(links, checkpoint.position + (checkpoint.certificate is None))])


class KeySignature(NamedTuple):
    """A signature that is still to be verified."""

    public_key: bytes
    signed: bytes
    signature: bytes


class Thresholds(NamedTuple):
    """How many members must sign an epoch transition."""

    predecessors: int
    """Of the epoch that ends: a quorum, so that no second transition can get one."""
    successors: int
    """Of the next one: n - f, so that enough of them have the state.

    A member with a new key may have signed with its old one: see `count_rekeyed_signers`.
    """


def fallen_back_genesis(genesis: Genesis) -> Genesis:
    """Return the genesis that follows an epoch that decided nothing; raises ValueError if it has no fallback."""
    # Nothing was decided, so the next epoch starts from the same state. Only the parent and the configuration differ.
    return Genesis(fallback_config(genesis.config), genesis.start, genesis.digest())


def fallback_request(abandoned: EpochConfig, certificate: QuorumCertificate) -> ChangeRequest:
    """Return the request in the transition out of an abandoned epoch. No field is free, as no signature covers it."""
    return ChangeRequest(Change(abandoned.in_order(), expires=0), certificate)


def same_members(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether two epochs have the same members with the same keys; weights may differ."""
    return keys_of(old.members) == keys_of(new.members)


def thresholds(old: EpochConfig, new: EpochConfig) -> Thresholds:
    """Return how many members must sign the transition from one epoch to the next."""
    predecessors = Quorum.of(old.fault_model, len(old.members)).quorum
    after = Quorum.of(new.fault_model, len(new.members))
    # If f members are faulty, no more than n - f may ever sign.
    successors = after.members - after.faults
    # The same members sign once, for both epochs.
    if same_members(old, new):
        predecessors = successors = max(predecessors, successors)
    return Thresholds(predecessors, successors)


def count_rekeyed_signers(old: EpochConfig, new: EpochConfig, signers: Iterable[ReplicaIndex]) -> int:
    """Count the signers of the epoch that ends that are members of the next one with another key.

    They have the state, as all signers do, so they count as successors, too. Otherwise all other members would have to
    sign, and a single silent one could stop the group for good once the end was ordered. Signatures count here, not
    names: a member that gets a new key because it lost its disk has no state.
    """
    # Members in `stay` have the same key in both epochs and sign the successors' certificate, so they must not be
    # counted here as well.
    stay, before, after = retained_members(old, new), old.membership(), new.membership()
    names = [before.name(signer) for signer in signers]
    return sum(1 for name in names if name not in stay and after.voter(name) is not None)


def link_problem(genesis: Genesis, link: EpochTransition) -> str | None:
    """Return why a link does not follow from a genesis, or None; `link_claims` has the signatures to verify."""
    change = link.request.change
    if link.parent != genesis.digest():
        return "it does not follow this epoch"
    if link.fell_back:
        return _abandonment_problem(genesis, link)
    start = link.start
    if start.position <= genesis.start.position or start.height <= genesis.start.height:
        return "it ends the epoch before anything was ordered in it"
    problem = change_problem(genesis, change) or authority_problem(
        genesis.config, change.statement(), link.request.authority
    )
    return problem or _signers_problem(genesis, link)


def _abandonment_problem(genesis: Genesis, link: EpochTransition) -> str | None:
    """Check the end of an epoch that decided nothing: the next one starts where it did."""
    if link.request != fallback_request(genesis.config, link.certificate):
        return "the request is not the one that led to this epoch"
    if link.start != genesis.start:
        return "an epoch that decided nothing is followed by one that starts elsewhere"
    return _signers_problem(genesis, link)


def _signers_problem(genesis: Genesis, link: EpochTransition) -> str | None:
    # The digest is computed from the content of the link. If any part of it was altered, it differs from what the
    # members signed.
    statement = transition_statement(link.genesis().digest())
    needed = thresholds(genesis.config, link.config)
    if link.certificate.statement != statement:
        return "the members have signed something else"
    problem = certificate_problem(link.certificate, genesis.config.members, needed.predecessors)
    if problem is not None:
        return problem
    if same_members(genesis.config, link.config):
        return None if link.successors is None else "the members have signed twice"
    if link.successors is None or link.successors.statement != statement:
        return "the next members have not signed"
    known = count_rekeyed_signers(genesis.config, link.config, link.certificate.signers)
    return certificate_problem(link.successors, link.config.members, needed.successors - known)


def link_claims(genesis: Genesis, link: EpochTransition) -> Iterator[KeySignature]:
    """Yield every signature to verify in a link that has no `link_problem`."""
    domain = genesis.domain()
    # The bit map counts the members in the order of their names, and the configuration may list them in another one.
    members = genesis.config.membership().members
    if not link.fell_back:  # else the request holds nothing but the certificate and the verified configuration
        authority = link.request.authority
        yield from certificate_claims(domain, authority, authority_keys(genesis.config, authority))
    yield from certificate_claims(domain, link.certificate, [member.public_key for member in members])
    if link.successors is not None:
        successors = link.config.membership().members
        yield from certificate_claims(domain, link.successors, [member.public_key for member in successors])


def certificate_claims(
    domain: bytes, certificate: QuorumCertificate, public_keys: Sequence[bytes]
) -> Iterator[KeySignature]:
    """Yield the signatures of a certificate; its bit map counts these keys."""
    signed = statement_bytes(domain, certificate.statement)
    for signer, _, signature in certificate.claims():
        yield KeySignature(public_keys[signer], signed, signature)


class BrokenChain(ValueError):
    """A chain of epoch transitions is not valid; `epoch` is the one that the first invalid link leads to."""

    def __init__(self, epoch: int, reason: str) -> None:
        super().__init__(f"the transition to epoch {epoch}: {reason}")
        self.epoch = epoch
        self.reason = reason


def verify_epoch_chain(
    genesis: Genesis, links: Sequence[EpochTransition], verify: Callable[[bytes, bytes, bytes], bool]
) -> Genesis:
    """Return the genesis that a chain leads to; `verify` takes public key, bytes and signature.

    Raises BrokenChain with the first invalid link.
    """
    for link in links:
        problem = link_problem(genesis, link)
        # Structure first: `link_claims` uses signers as indices of keys, and only a link without a problem has valid
        # ones.
        if problem is None and not all(verify(*claim) for claim in link_claims(genesis, link)):
            problem = "a signature is not valid"
        if problem is not None:
            raise BrokenChain(link.config.epoch, problem)
        genesis = link.genesis()
    return genesis


def weakest_fault_model(genesis: Genesis, links: Sequence[EpochTransition]) -> FaultModel:
    """Return the weakest fault model among the epochs of a chain: its history is no more trustworthy than that."""
    models = [genesis.config.fault_model, *(link.config.fault_model for link in links)]
    return FaultModel.CRASH if FaultModel.CRASH in models else FaultModel.BYZANTINE


def through_last_upgrade(links: Sequence[EpochTransition]) -> Sequence[EpochTransition]:
    """Return the transitions up to the last one that changes the schema; none if it has never changed.

    A node builds its first state with the schema of its own program. If it first starts after an upgrade, that is not
    the schema with which the log was executed, so it fetches the state after the upgrade.
    """
    upgrades = (count for count, link in enumerate(links, 1) if link.request.change.schema and not link.fell_back)
    return links[: max(upgrades, default=0)]
