"""The messages that PBFT replicas exchange, and the records that they persist.

A *proposal* assigns one batch to a position, except for the null proposal, whose `refs` are empty. Its digest does not
contain the view, so it stays the same in a later view (PBFT §4.4).
"""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from bftkit.core.batch import BatchRef, Refs
from bftkit.core.bounds import Digest, Number, Positive, Signature, WireStruct
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import MAX_MEMBERS, ReplicaIndex, digest_of
from bftkit.core.statement import SignedMessage, Statement

PREPARE_KIND = "prepare"
COMMIT_KIND = "commit"
VIEW_CHANGE_KIND = "view-change"
NEW_VIEW_KIND = "new-view"

MAX_WINDOW = 8_192
"""Upper bound on the window length, chosen to exceed the number of prepared certificates that fit in a message."""


def proposal_digest(refs: Sequence[BatchRef]) -> bytes:
    """Return the view-independent digest that identifies a proposal in PREPARE and COMMIT messages."""
    return digest_of("pbft proposal", refs)


# --- Normal case, PBFT §4.2 -------------------------------------------------------------------------------------------


class PrePrepare(SignedMessage, tag="pre-prepare", frozen=True):
    """The primary's proposal of a batch for a log position.

    The message also counts as the primary's PREPARE, because both messages sign the same statement.
    """

    view: Number
    position: Positive
    refs: Refs
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the primary signs."""
        return Statement(PREPARE_KIND, self.view, self.position, proposal_digest(self.refs))


class Prepare(SignedMessage, tag="prepare", frozen=True):
    """A PREPARE vote, by which the sender accepts exactly one proposal for a view and position.

    The primary sends a separate PREPARE only for the proposals in its NEW-VIEW.
    """

    view: Number
    position: Positive
    digest: Digest
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the sender signs."""
        return Statement(PREPARE_KIND, self.view, self.position, self.digest)


class CommitVote(SignedMessage, tag="commit", frozen=True):
    """A COMMIT vote, which attests that the sender has a prepared certificate for the proposal."""

    view: Number
    position: Positive
    digest: Digest
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the sender signs."""
        return Statement(COMMIT_KIND, self.view, self.position, self.digest)


# --- View changes, PBFT §4.4 ------------------------------------------------------------------------------------------


class Suspect(WireStruct, tag="suspect", frozen=True):
    """Notice that the sender suspects the view's primary, but goes on voting. It holds until the view ends."""

    view: Number


class PreparedProof(WireStruct, frozen=True):
    """A proposal with a quorum of matching PREPAREs (an element of the set P in the paper)."""

    certificate: QuorumCertificate
    """Quorum certificate over the proposal's "prepare" statement."""
    refs: Refs

    @property
    def view(self) -> int:
        """Return the view in which the proposal was prepared."""
        return self.certificate.statement.view

    @property
    def position(self) -> int:
        """Return the position of the proposal."""
        return self.certificate.statement.position


class ViewChange(SignedMessage, tag="view-change", frozen=True):
    """A VIEW-CHANGE message, by which the sender leaves all earlier views and reports its prepared certificates."""

    view: Positive
    """The view to move to."""
    checkpoint: CheckpointCertificate
    """The sender's stable checkpoint: h and C in the paper."""
    prepared: Annotated[tuple[PreparedProof, ...], Meta(max_length=MAX_WINDOW)]
    """The set P: the highest-view prepared certificate for each position in (h, h + L], sorted by position."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the sender signs.

        The digest covers the statements in the certificates, not their signatures. So two copies with different signers
        for the same facts are the same VIEW-CHANGE.
        """
        facts = (self.checkpoint.checkpoint.statement(), [proof.certificate.statement for proof in self.prepared])
        return Statement(VIEW_CHANGE_KIND, self.view, 0, digest_of("pbft view change", facts))


class ViewChangeName(WireStruct, frozen=True):
    """A reference to a VIEW-CHANGE in a NEW-VIEW."""

    signer: ReplicaIndex
    digest: Digest
    """Digest that identifies the VIEW-CHANGE, taken from its signed statement."""


class Reproposal(WireStruct, frozen=True):
    """The proposal that a new view assigns to a log position (an element of the set O in the paper)."""

    position: Positive
    refs: Refs


class NewView(SignedMessage, tag="new-view", frozen=True):
    """A NEW-VIEW message, with references to a quorum of VIEW-CHANGEs and the proposals derived from them.

    The primary sends no separate PRE-PREPAREs for these proposals, which form the set O in the paper.
    """

    view: Positive
    votes: Annotated[tuple[ViewChangeName, ...], Meta(max_length=MAX_MEMBERS)]
    """The set V: references to the VIEW-CHANGE messages, sorted by signer."""
    proposals: Annotated[tuple[Reproposal, ...], Meta(max_length=MAX_WINDOW)]
    """The set O: proposals for consecutive positions, with a null proposal wherever nothing was prepared."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the view's primary signs."""
        return Statement(NEW_VIEW_KIND, self.view, 0, digest_of("pbft new view", (self.votes, self.proposals)))


# --- Fetching missing messages ----------------------------------------------------------------------------------------


class FetchViewChange(WireStruct, tag="fetch-view-change", frozen=True):
    """A request for a VIEW-CHANGE that a NEW-VIEW refers to."""

    view: Number
    signer: ReplicaIndex
    digest: Digest


class ViewChangeCopy(WireStruct, tag="view-change-copy", frozen=True):
    """A VIEW-CHANGE forwarded on behalf of its signer."""

    signer: ReplicaIndex
    view_change: ViewChange


class FetchNewView(WireStruct, tag="fetch-new-view", frozen=True):
    """A request for a NEW-VIEW message whose view is at least `view`."""

    view: Number


class NewViewCopy(WireStruct, tag="new-view-copy", frozen=True):
    """A NEW-VIEW forwarded on behalf of the primary."""

    signer: ReplicaIndex
    new_view: NewView


class FetchProposal(WireStruct, tag="fetch-proposal", frozen=True):
    """A request for a missing proposal that other members have voted for."""

    view: Number
    position: Positive


class PrePrepareCopy(WireStruct, tag="pre-prepare-copy", frozen=True):
    """A PRE-PREPARE forwarded on behalf of the primary."""

    signer: ReplicaIndex
    pre_prepare: PrePrepare


PbftMessage = (
    PrePrepare
    | Prepare
    | CommitVote
    | Suspect
    | ViewChange
    | NewView
    | FetchViewChange
    | ViewChangeCopy
    | FetchNewView
    | NewViewCopy
    | FetchProposal
    | PrePrepareCopy
)
"""Union of all PBFT message types."""


# --- Records ----------------------------------------------------------------------------------------------------------


class Accepted(WireStruct, tag="accepted", frozen=True):
    """Record of an accepted proposal, persisted before the PREPARE or PRE-PREPARE is sent."""

    view: int
    position: int
    refs: tuple[BatchRef, ...]


class Prepared(WireStruct, tag="prepared", frozen=True):
    """Record of a prepared certificate (an element of P), persisted before the COMMIT is sent."""

    proof: PreparedProof


class ViewLeft(WireStruct, tag="view-left", frozen=True):
    """Record that this replica left all earlier views, persisted before its VIEW-CHANGE is sent."""

    view_change: ViewChange


class ViewEntered(WireStruct, tag="view-entered", frozen=True):
    """Record that this replica entered a view and accepted the proposals in its NEW-VIEW."""

    new_view: NewView
    checkpoint: CheckpointCertificate
    """The highest checkpoint in the view's VIEW-CHANGE messages, which marks the start of the window."""


class CompactedState(WireStruct, tag="snapshot", frozen=True):
    """Snapshot of the engine's persistent state, which replaces all earlier records at a stable checkpoint."""

    view: int
    active: bool
    stable: CheckpointCertificate
    view_change: ViewChange | None
    """This replica's VIEW-CHANGE for `view`, or None if no view change is in progress."""
    new_view: NewView | None
    """The NEW-VIEW of the last view that this replica entered, or None in view 0."""
    prepared: tuple[PreparedProof, ...]
    accepted: tuple[Accepted, ...]


PbftRecord = Accepted | Prepared | ViewLeft | ViewEntered | CompactedState
"""Union of all persisted record types."""
