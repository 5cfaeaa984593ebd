"""Proof of one row of a table, or of its absence, verifiable with nothing but a trust anchor of the cluster.

Verification takes three steps: follow the signed epoch transitions from the first genesis to the members of an epoch,
verify their signatures under a checkpoint, and follow the hashes from its state root to the row.
"""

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
_ANCHORS = _FIELD, KeyCodec(_FIELD, int, _FIELD), ValueCodec(TrustAnchor, _FIELD)

_MALFORMED = ValueError, IndexError, TypeError, RecursionError, OverflowError


class RowEvidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that a verifier needs to find a row in a certified state; as JSON, the content of a proof's file."""

    row: Payload
    """The key of the row, see `bftkit.app.typed.keys`."""
    genesis: Genesis
    """Genesis of the first epoch. The verifier must compare it with the one that it trusts."""
    links: WholeChain
    """Every epoch transition since then, at least up to the epoch whose members certified the checkpoint."""
    checkpoint: CheckpointCertificate
    steps: ProofSteps
    """See `bftkit.protocol.state.proof`."""
    schema_steps: ProofSteps = ()
    """The same for the row with the schema of the table."""
    format: Literal["bftkit row proof 1"] = ROW_PROOF_FORMAT

    def value(self, anchor: TrustAnchor | None = None) -> bytes | None:
        """Return the encoded row, or None; raise NotProved unless it follows from `anchor`, by default `genesis`."""
        try:
            problem = self.genesis.first_epoch_problem()
            if problem is None:
                verify_epoch_chain(self.genesis, self.links, verify)
                signers = genesis_for_checkpoint(self.genesis, self.links, self.checkpoint)
                problem = certification_problem(signers, self.checkpoint, verify)
            if problem is None:
                anchor = anchor or TrustAnchor.of(self.genesis)
                problem = anchor.proof_problem(self.genesis, self.links, self.checkpoint)
            if problem is None:
                return proved_value(self.checkpoint.checkpoint, self.row, self.steps)
        except (BrokenChain, StateDamaged) as error:
            problem = str(error)
        raise NotProved(problem)

    def table_schema(self) -> FieldSchema | None:
        """Return the schema of the row's table at the checkpoint, or None; raise NotProved if its proof is wrong."""
        try:
            data = proved_value(self.checkpoint.checkpoint, schema_row_of(self.row), self.schema_steps)
            return None if data is None else decode_field_schema(data)
        except (StateDamaged, *DECODE_ERRORS) as error:
            raise NotProved("the proof of the table's schema is not valid") from error

    def schema_problem(self, table: StateField) -> str | None:
        """Return why a program would misread the row, or None; raises as `table_schema`. Either may be newer."""
        if (proved := self.table_schema()) is None:
            return f"the schema of the cluster has no table {table.name}"
        found = field_differences(table.name, proved, table.schema)
        if found and field_differences(table.name, table.schema, proved):
            return f"this program does not match the schema in the proof: {'; '.join(found)}"
        return None


def table_field(table: Table[Any, Any]) -> StateField:
    """Return the field that an expression like `Bank.accounts` is; TypeError if it is no table."""
    field: Any = table
    if not isinstance(field, StateField) or field.keys is None:
        raise TypeError(f"{field!r} is no Table of a class: write `prove(Bank.accounts, key)`")
    return field


class RowProof(Generic[V]):
    """Shows which row a key had at a certified height, or that it had none. `Client.prove` returns one."""

    def __init__(self, evidence: RowEvidence, field: StateField | None) -> None:
        self._evidence = evidence
        self._field = field
        table, key = decode_key(evidence.row)
        self.table: str = table
        """Name of the field that the proof is about."""
        self.key: Any = key
        """The key that it is about. Who did not request the proof must compare this with the expected one."""
        self.height: int = evidence.checkpoint.checkpoint.height
        """Height of the state that it is about. Later commands may have changed the row."""
        self.group: int = evidence.genesis.config.group if evidence.genesis.groups else 0
        """The group whose state that is; 0 without sharding."""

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
            NotProved: The proof is of another cluster or group, its signers are no longer trusted, it is not valid, or
                the table has another schema.
            ConfigurationError: The anchor cannot be read.
        """
        evidence, trusted = self._evidence, None
        stored = _stored_anchors() if isinstance(anchor, Shard) else {}
        if isinstance(anchor, Genesis) and anchor.groups:
            anchor = Shard.of(anchor)
        if isinstance(anchor, Shard):
            problem = None if anchor.has_group(evidence.genesis) else "the proof is of another cluster"
            trusted = stored.get(self.group)
        elif isinstance(anchor, Genesis):
            problem = None if anchor.digest() == evidence.genesis.digest() else "the proof is of another cluster"
        else:
            trusted, problem = read_anchor(Path(anchor), evidence.genesis)
        if problem is not None:
            raise NotProved(problem)
        # Every other group can prove that it lacks the row.
        expected = Shard.of(evidence.genesis).group_of(self.key) if group is None else group
        if self.group != expected:
            raise NotProved(f"the proof is of group {self.group}, and the row belongs to group {expected}")
        data = evidence.value(trusted)
        if self._field is not None and (problem := evidence.schema_problem(self._field)):
            raise NotProved(problem)
        if len(evidence.links) > (trusted.epoch if trusted else 0):
            stored[self.group] = TrustAnchor.of(evidence.genesis, evidence.links)
        try:
            # A key of another type has no row, but may look like one that has.
            if self._field is not None:
                self._field.row_of(self.key)
            decode = decode_plain if self._field is None else self._field.values.decode_newer
            return None if data is None else cast(V, decode(data))
        except (TypeError, *DECODE_ERRORS) as error:
            raise NotProved(f"the key or the row has another type: {error}") from error

    def encode(self) -> bytes:
        """Return the proof as JSON, for `decode`: so it can be the argument of a command."""
        return msgspec.json.encode(self._evidence)

    @classmethod
    def decode(cls, data: bytes, table: Table[Any, V]) -> "RowProof[V]":
        """Return the proof in what `encode` has returned, not verified yet; NotProved unless it is about this table."""
        try:
            evidence = _decode_evidence(data)
        except _MALFORMED as error:  # its text depends on the versions of libraries, and replicas must agree
            raise NotProved("this is no proof of a row") from error
        return cls._about(evidence, table)

    def save(self, path: str | Path) -> None:
        """Write the proof to a file, for `load` and `bftkit verify`; ConfigurationError if that fails."""
        try:
            Path(path).write_bytes(msgspec.json.format(self.encode(), indent=1) + b"\n")
        except OSError as error:
            raise ConfigurationError(f"{path} cannot be written: {error.strerror}") from error

    @classmethod
    def load(cls, path: str | Path, table: Table[Any, V] | None = None) -> "RowProof[V]":
        """Read a proof about a table, such as `Bank.accounts`. It is not verified yet.

        Without a table, `verify` returns lists and dictionaries, which lack the attributes that have their default.
        Raises ConfigurationError if the file has no proof of a row, and NotProved if it is about another table.
        """
        return cls._about(read_row_evidence(Path(path)), table)

    @classmethod
    def _about(cls, evidence: RowEvidence, table: Table[Any, V] | None) -> "RowProof[V]":
        field = None if table is None else table_field(table)
        proof = cls(evidence, field)
        if field is not None and proof.table != field.name:
            raise NotProved(f"the proof is about the table {proof.table}, not {field.name}")
        return proof

    def __repr__(self) -> str:
        return f"<RowProof of {self.table}[{self.key!r}] at height {self.height}>"


def _stored_anchors() -> Table[int, TrustAnchor] | dict[int, TrustAnchor]:
    """Return the anchor of each other group in the replicated state; no anchors outside a typed command or hook."""
    state = executing_state()
    return {} if state is None else Table(state, *_ANCHORS)


def read_row_evidence(path: Path) -> RowEvidence:
    """Read the file of a proof; raises ConfigurationError if it has none."""
    try:
        return _decode_evidence(read_json_file(path, ROW_PROOF_FORMAT))
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror}") from error
    except _MALFORMED as error:
        raise ConfigurationError(f"{path} holds no proof of a row: {error}") from error


def _decode_evidence(data: bytes) -> RowEvidence:
    evidence = msgspec.json.decode(data, type=RowEvidence)
    # Other bytes for the same key have no row, so they would prove the absence of any.
    if encode_key(*decode_key(evidence.row)) != evidence.row:
        raise ValueError("its key is malformed")
    return evidence
