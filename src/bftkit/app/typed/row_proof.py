"""Proofs of a table row's value or absence, which can be verified using only the cluster's trust anchor.

Verification takes three steps: follow the signed epoch transitions from a trusted genesis to the members of an epoch,
verify their signatures on a state root, and follow the hashes from that root to the row.

An application that verifies the rows of another cluster stores a `TrustAnchor` in its own state, and advances it one
epoch at a time (decision 0134). Nothing in this module reads or writes the replicated state.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Generic, Literal, Self, TypeVar, cast

import msgspec

from bftkit.app.execution.command_proof import NotProved
from bftkit.app.typed.encoding import decode_plain
from bftkit.app.typed.keys import decode_key, encode_key
from bftkit.app.typed.replicated import StateField
from bftkit.app.typed.schema import FieldSchema, decode_field_schema, field_differences, schema_row_of
from bftkit.app.typed.table import Table
from bftkit.app.typed.values import require_bounded_decimals
from bftkit.core.bounds import Payload
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import ConfigurationError, StateDamaged
from bftkit.host.config.chain_file import read_anchor
from bftkit.host.config.file_format import read_json_file
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, WholeChain, links_to, verify_epoch_chain
from bftkit.protocol.reconfig.inclusion_proof import certification_problem, genesis_for_checkpoint
from bftkit.protocol.reconfig.trust import TrustAnchor
from bftkit.protocol.state.proof import ProofSteps, proved_value
from bftkit.protocol.wire.auth import verify

V = TypeVar("V")

ROW_PROOF_FORMAT: Final = "bftkit row proof 1"

_MALFORMED = ValueError, IndexError, TypeError, RecursionError, OverflowError


class RowEvidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything needed to verify a row against a certified state.

    A proof file contains this structure as JSON.
    """

    row: Payload
    """The encoded row key (see `bftkit.app.typed.keys`)."""
    genesis: Genesis
    """The genesis of the first epoch, or of a later one after `since`. The verifier compares it with its anchor."""
    links: WholeChain
    """The epoch transitions after `genesis`, at least up to the epoch whose members certified the checkpoint."""
    checkpoint: CheckpointCertificate
    steps: ProofSteps
    """The Merkle path from the state root to the row (see `bftkit.protocol.state.proof`)."""
    schema_steps: ProofSteps = ()
    """The Merkle path to the row that stores the table's schema."""
    format: Literal["bftkit row proof 1"] = ROW_PROOF_FORMAT

    def value(self, anchor: TrustAnchor | None = None) -> bytes | None:
        """Verify the proof and return the encoded row, or None if the row is absent.

        Raises:
            NotProved: The proof does not verify against `anchor`, which defaults to `genesis`.
        """
        if (problem := self.genesis.first_epoch_problem()) is not None:
            raise NotProved(problem)
        return _verified_value(self, anchor or TrustAnchor.of(self.genesis))

    def value_since(self, anchor: TrustAnchor) -> bytes | None:
        """Verify the proof like `value`, but start at the anchor's epoch instead of the first epoch.

        Raises:
            NotProved: The proof does not continue from `anchor`, or does not verify.
        """
        return _verified_value(self.since(anchor), anchor)

    def since(self, anchor: TrustAnchor) -> Self:
        """Return this evidence without the epochs before the anchor's.

        The anchor does not identify earlier epochs, and a restored cluster may have the same keys. A checkpoint from an
        earlier epoch is therefore refused even if its signers are still members.

        Raises:
            NotProved: The evidence does not contain the anchor's epoch, or was signed before that epoch.
        """
        first = self.genesis.config.epoch
        known = anchor.epoch - first
        if known < 0:
            raise NotProved(f"the proof starts in epoch {first}, but the trust anchor has epoch {anchor.epoch}")
        if (signed := first + len(links_to(self.links, self.checkpoint))) < anchor.epoch:
            raise NotProved(
                f"the proof is signed in epoch {signed}, but the trust anchor has epoch {anchor.epoch}: request a new "
                "proof"
            )
        genesis = self.links[known - 1].genesis() if known else self.genesis
        if genesis.digest() != anchor.genesis:
            raise NotProved("the proof is from another cluster")
        return msgspec.structs.replace(self, genesis=genesis, links=self.links[known:])

    def table_schema(self) -> FieldSchema | None:
        """Return the table's schema at the checkpoint, or None if the table does not exist.

        Raises:
            NotProved: The schema proof is invalid.
        """
        try:
            data = proved_value(self.checkpoint.checkpoint, schema_row_of(self.row), self.schema_steps)
            return None if data is None else decode_field_schema(data)
        except (StateDamaged, *DECODE_ERRORS) as error:
            raise NotProved("invalid Merkle proof for the table's schema") from error

    def schema_problem(self, table: StateField) -> str | None:
        """Return why `table` is incompatible with the proved schema, or None if either extends the other.

        Raises:
            NotProved: The schema proof is invalid.
        """
        if (proved := self.table_schema()) is None:
            return f"the schema of the cluster has no table {table.name}"
        found = field_differences(table.name, proved, table.schema)
        if found and field_differences(table.name, table.schema, proved):
            return f"this program does not match the schema in the proof: {'; '.join(found)}"
        return None


def _verified_value(evidence: RowEvidence, anchor: TrustAnchor) -> bytes | None:
    genesis, links, checkpoint = evidence.genesis, evidence.links, evidence.checkpoint
    try:
        verify_epoch_chain(genesis, links, verify)
        signers = genesis_for_checkpoint(genesis, links, checkpoint)
        problem = certification_problem(signers, checkpoint, verify, in_proof=True)
        problem = problem or anchor.proof_problem(genesis, links, checkpoint)
        if problem is None:
            return proved_value(checkpoint.checkpoint, evidence.row, evidence.steps)
    except (BrokenChain, StateDamaged) as error:
        problem = str(error)
    raise NotProved(problem)


class _AnchorStep(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An epoch transition with the genesis that it follows, of which an anchor holds only the digest."""

    genesis: Genesis
    link: EpochTransition


def advance_anchor(anchor: TrustAnchor, transition: bytes) -> TrustAnchor:
    """Verify one epoch transition of another cluster, and return the anchor to store instead of the old one.

    The members of the anchor's epoch have signed the transition, so the client that delivers it need not be trusted.

    Args:
        anchor: The trust anchor of the other cluster.
        transition: One of the transitions that `RowProof.split` returns.

    Returns:
        The anchor of the next epoch, or `anchor` itself if it is already past the transition.

    Raises:
        NotProved: The transition is malformed, is from another cluster, skips an epoch, or is not validly signed.
    """
    try:
        step = msgspec.msgpack.decode(transition, type=_AnchorStep)
    except _MALFORMED as error:  # its text depends on the versions of libraries, and replicas must agree
        raise NotProved("malformed epoch transition: expected the output of `RowProof.split`") from error
    epoch = step.genesis.config.epoch
    if epoch < anchor.epoch:
        return anchor
    if epoch > anchor.epoch:
        raise NotProved(f"the transition starts in epoch {epoch}, but the trust anchor has epoch {anchor.epoch}")
    if step.genesis.digest() != anchor.genesis:
        raise NotProved("the transition is from another cluster")
    try:
        return TrustAnchor.of(verify_epoch_chain(step.genesis, (step.link,), verify))
    except BrokenChain as error:
        raise NotProved(str(error)) from error


def table_field(table: Table[Any, Any]) -> StateField:
    """Return the descriptor for an expression such as `Bank.accounts`.

    Raises:
        TypeError: `table` is not a table field of a class.
    """
    field: Any = table
    if not isinstance(field, StateField) or field.keys is None:
        raise TypeError(
            f"invalid table: {field!r}; expected a Table field of a class, as in `prove(Bank.accounts, key)`"
        )
    return field


class RowProof(Generic[V]):
    """Proof of a row's value or absence at a certified height, as returned by `Client.prove`.

    Args:
        evidence: The certificates and Merkle paths.
        field: The table whose types are used to decode the row, or None to decode it without types.
    """

    def __init__(self, evidence: RowEvidence, field: StateField | None) -> None:
        self._evidence = evidence
        self._field = field
        table, key = decode_key(evidence.row)
        if field is not None and field.keys is not None:
            with suppress(*_MALFORMED):  # `verify` refuses a key of another type
                if field.keys.encode(typed := field.keys.decode(evidence.row)) == evidence.row:
                    key = typed
        self.table: str = table
        """Name of the table that the proof refers to."""
        self.key: Any = key
        """The row's key.

        If you received the proof from someone else, check that this is the key you expect.
        """
        self.height: int = evidence.checkpoint.checkpoint.height
        """Height of the proved state.

        Later commands may have changed the row.
        """

    def verify(self, anchor: str | Path | Genesis | TrustAnchor) -> V | None:
        """Verify the proof without the cluster or its engines.

        The signers must have the keys and the fault model of the newest epoch that the anchor or the proof contains.
        A genesis is the weakest anchor: an attacker with a quorum of the keys of any past epoch can prove anything.

        Verification changes nothing, so commands, checks and queries may all call it with a `TrustAnchor`.

        Args:
            anchor: What the verifier trusts: a `chain.json`, a client's directory (its `chain.json` if it has one), a
                `genesis.toml`, the `genesis` of a `Cluster`, or a `TrustAnchor`. A `TrustAnchor` accepts only proofs
                that were signed in its epoch or later.

        Returns:
            The row, or None if the key has no row.

        Raises:
            NotProved: The proof is from another cluster, its signers are no longer trusted, it is invalid, or the table
                has an incompatible schema.
            ConfigurationError: The anchor cannot be read.
        """
        evidence = self._evidence
        if isinstance(anchor, TrustAnchor):
            data = evidence.value_since(anchor)
        elif isinstance(anchor, Genesis):
            if anchor.digest() != evidence.genesis.digest():
                raise NotProved("the proof is from another cluster")
            data = evidence.value()
        else:
            trusted, problem = read_anchor(Path(anchor), evidence.genesis)
            if problem is not None:
                raise NotProved(problem)
            data = evidence.value(trusted)
        if self._field is not None and (problem := evidence.schema_problem(self._field)):
            raise NotProved(problem)
        try:
            # A key of the wrong type is always absent, but could be mistaken for a key that exists.
            if self._field is not None:
                self._field.row_of(self.key)
            decode = decode_plain if self._field is None else self._field.values.decode_newer
            return None if data is None else cast(V, decode(data))
        except (TypeError, *DECODE_ERRORS) as error:
            raise NotProved(f"key or row type mismatch: {error}") from error

    def encode(self) -> bytes:
        """Serialize the proof with all of its epoch transitions.

        The result grows with each epoch. To pass a proof to a command, use `split`.

        Returns:
            JSON bytes that `decode` accepts.
        """
        return msgspec.json.encode(self._evidence)

    def split(self, anchor: TrustAnchor) -> tuple[list[bytes], bytes]:
        """Serialize the proof for another cluster, in pieces whose size does not depend on the number of epochs.

        Args:
            anchor: The trust anchor that the other cluster stores for this proof's cluster.

        Returns:
            The epoch transitions that the other cluster lacks, to pass to `advance_anchor` in order; and the proof
            without any transition, for `decode`, which verifies against the advanced anchor.

        Raises:
            NotProved: The anchor is from another cluster, or is newer than the proof.
        """
        evidence = self._evidence.since(anchor)
        genesis, transitions = evidence.genesis, []
        for link in links_to(evidence.links, evidence.checkpoint):
            transitions.append(canonical(_AnchorStep(genesis, link)))
            genesis = link.genesis()
        return transitions, msgspec.json.encode(msgspec.structs.replace(evidence, genesis=genesis, links=()))

    @classmethod
    def decode(cls, data: bytes, table: Table[Any, V]) -> "RowProof[V]":
        """Deserialize a proof without verifying it.

        Args:
            data: The bytes returned by `encode` or `split`.
            table: The expected table, such as `Bank.accounts`.

        Returns:
            The unverified proof.

        Raises:
            NotProved: The data is malformed or refers to another table.
        """
        try:
            evidence = _decode_evidence(data)
        except _MALFORMED as error:  # its text depends on the versions of libraries, and replicas must agree
            raise NotProved("malformed row proof: expected the output of `RowProof.encode`") from error
        return cls._about(evidence, table)

    def save(self, path: str | Path) -> None:
        """Write the proof to a file, for `load` and `bftkit verify`.

        Args:
            path: The file to create or overwrite.

        Raises:
            ConfigurationError: The file cannot be written.
        """
        try:
            Path(path).write_bytes(msgspec.json.format(self.encode(), indent=1) + b"\n")
        except OSError as error:
            raise ConfigurationError(f"cannot write {path}: {error.strerror}") from error

    @classmethod
    def load(cls, path: str | Path, table: Table[Any, V] | None = None) -> "RowProof[V]":
        """Read a proof from a file without verifying it.

        Args:
            path: A file written by `save`.
            table: The expected table, such as `Bank.accounts`. If omitted, `verify` returns plain lists and
                dictionaries, without the attributes that have their default value.

        Returns:
            The unverified proof.

        Raises:
            ConfigurationError: The file is unreadable or is not a row proof.
            NotProved: The proof refers to another table.
        """
        return cls._about(read_row_evidence(Path(path)), table)

    @classmethod
    def _about(cls, evidence: RowEvidence, table: Table[Any, V] | None) -> "RowProof[V]":
        field = None if table is None else table_field(table)
        proof = cls(evidence, field)
        if field is not None and proof.table != field.name:
            raise NotProved(f"table mismatch: expected a proof for {field.name}, got one for {proof.table}")
        return proof

    def __repr__(self) -> str:
        return f"<RowProof of {self.table}[{self.key!r}] at height {self.height}>"


def read_row_evidence(path: Path) -> RowEvidence:
    """Read a row proof file.

    Raises:
        ConfigurationError: The file is unreadable or malformed.
    """
    try:
        return _decode_evidence(read_json_file(path, ROW_PROOF_FORMAT))
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
    except _MALFORMED as error:
        raise ConfigurationError(f"{path} is not a valid row proof: {error}") from error


def _decode_evidence(data: bytes) -> RowEvidence:
    evidence = msgspec.json.decode(data, type=RowEvidence)
    # A non-canonical encoding never has a row, so it could be used to prove the absence of any key.
    table, key = decode_key(evidence.row)
    if key is None or encode_key(table, key) != evidence.row:
        raise ValueError("malformed row key: its encoding is not canonical")
    require_bounded_decimals(key)  # a client can prove the absence of any key
    return evidence
