"""Proofs of a table row's value or absence, which can be verified using only the cluster's trust anchor.

Verification takes three steps: follow the signed epoch transitions from the first genesis to the members of an epoch,
verify their signatures on a state root, and follow the hashes from that root to the row.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Generic, Literal, TypeVar, cast

import msgspec

from bftkit.app.execution.command_proof import NotProved
from bftkit.app.execution.shard import Shard
from bftkit.app.typed.encoding import decode_plain
from bftkit.app.typed.keys import KeyCodec, decode_key, encode_key
from bftkit.app.typed.replicated import StateField
from bftkit.app.typed.schema import FieldSchema, decode_field_schema, field_differences, schema_row_of
from bftkit.app.typed.table import Table
from bftkit.app.typed.timers import LIBRARY_FIELDS, executing_state
from bftkit.app.typed.values import ValueCodec
from bftkit.core.bounds import Payload
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError, StateDamaged
from bftkit.host.config.chain_file import read_anchor
from bftkit.host.config.file_format import read_json_file
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, WholeChain, verify_epoch_chain
from bftkit.protocol.reconfig.inclusion_proof import certification_problem, genesis_for_checkpoint
from bftkit.protocol.reconfig.trust import TrustAnchor
from bftkit.protocol.state.proof import ProofSteps, proved_value
from bftkit.protocol.wire.auth import verify

V = TypeVar("V")

ROW_PROOF_FORMAT: Final = "bftkit row proof 1"
_FIELD = LIBRARY_FIELDS + "anchors"
_ANCHORS = _FIELD, KeyCodec(_FIELD, bytes, _FIELD), ValueCodec(TrustAnchor, _FIELD)

_MALFORMED = ValueError, IndexError, TypeError, RecursionError, OverflowError


class RowEvidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything needed to verify a row against a certified state.

    A proof file contains this structure as JSON.
    """

    row: Payload
    """The encoded row key (see `bftkit.app.typed.keys`)."""
    genesis: Genesis
    """The genesis of the first epoch, which the verifier must compare with its trusted genesis."""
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
        try:
            problem = self.genesis.first_epoch_problem()
            if problem is None:
                verify_epoch_chain(self.genesis, self.links, verify)
                signers = genesis_for_checkpoint(self.genesis, self.links, self.checkpoint)
                problem = certification_problem(signers, self.checkpoint, verify, in_proof=True)
            if problem is None:
                anchor = anchor or TrustAnchor.of(self.genesis)
                problem = anchor.proof_problem(self.genesis, self.links, self.checkpoint)
            if problem is None:
                return proved_value(self.checkpoint.checkpoint, self.row, self.steps)
        except (BrokenChain, StateDamaged) as error:
            problem = str(error)
        raise NotProved(problem)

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
        self.group: int = evidence.genesis.config.group if evidence.genesis.groups else 0
        """Number of the group that certified the state, or 0 without sharding."""

    def verify(self, anchor: str | Path | Genesis | Shard, *, group: int | None = None) -> V | None:
        """Verify the proof without the cluster or its engines.

        The signers must have the keys and the fault model of the newest epoch that the anchor or the proof contains.
        A genesis is the weakest anchor: an attacker with a quorum of the keys of any past epoch can prove anything.

        Args:
            anchor: What the verifier trusts: a `chain.json`, a client's directory (its `chain.json` if it has one), a
                `genesis.toml`, or the `genesis` of a `Cluster`. A command passes `shard()` to verify a row of another
                group. Its group then stores the newest epoch of that group, as the anchor for later commands.
            group: The group that the proof must come from; by default the group of its key.

        Returns:
            The row, or None if the key has no row.

        Raises:
            NotProved: The proof is from another cluster or group, its signers are no longer trusted, it is invalid, or
                the table has an incompatible schema.
            ConfigurationError: The anchor cannot be read.
        """
        evidence, trusted = self._evidence, None
        stored = _stored_anchors() if isinstance(anchor, Shard) else {}
        if isinstance(anchor, Genesis) and anchor.groups:
            anchor = Shard.of(anchor)
        if isinstance(anchor, Shard):
            problem = None if anchor.has_group(evidence.genesis) else "the proof is from another cluster"
            trusted = None if problem else stored.get(_anchor_key(evidence.genesis))
        elif isinstance(anchor, Genesis):
            problem = None if anchor.digest() == evidence.genesis.digest() else "the proof is from another cluster"
        else:
            trusted, problem = read_anchor(Path(anchor), evidence.genesis)
        if problem is not None:
            raise NotProved(problem)
        # Every other group can prove that it lacks the row.
        expected = Shard.of(evidence.genesis).group_of(self.key) if group is None else group
        if self.group != expected:
            raise NotProved(
                f"group mismatch: the proof is from group {self.group}, but the row belongs to group {expected}"
            )
        data = evidence.value(trusted)
        if self._field is not None and (problem := evidence.schema_problem(self._field)):
            raise NotProved(problem)
        if len(evidence.links) > (trusted.epoch if trusted else 0):
            stored[_anchor_key(evidence.genesis)] = TrustAnchor.of(evidence.genesis, evidence.links)
        try:
            # A key of the wrong type is always absent, but could be mistaken for a key that exists.
            if self._field is not None:
                self._field.row_of(self.key)
            decode = decode_plain if self._field is None else self._field.values.decode_newer
            return None if data is None else cast(V, decode(data))
        except (TypeError, *DECODE_ERRORS) as error:
            raise NotProved(f"key or row type mismatch: {error}") from error

    def encode(self) -> bytes:
        """Serialize the proof, for example to pass it to a command.

        Returns:
            JSON bytes that `decode` accepts.
        """
        return msgspec.json.encode(self._evidence)

    @classmethod
    def decode(cls, data: bytes, table: Table[Any, V]) -> "RowProof[V]":
        """Deserialize a proof without verifying it.

        Args:
            data: The bytes returned by `encode`.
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


def _anchor_key(first: Genesis) -> bytes:
    """Identify a group by its digest, because a restored cluster keeps the group numbers but starts new chains."""
    return first.cluster_digest()


def _stored_anchors() -> Table[bytes, TrustAnchor] | dict[bytes, TrustAnchor]:
    """Return the stored trust anchors of the groups, or an empty dict outside a typed command or hook."""
    state = executing_state()
    return {} if state is None else Table(state, *_ANCHORS)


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
    return evidence
