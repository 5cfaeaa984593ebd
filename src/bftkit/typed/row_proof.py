"""Proof of one row of a table, or of its absence, verifiable with nothing but the genesis file of the cluster.

Verification takes three steps: follow the signed epoch transitions from the first genesis to the members of an epoch,
verify their signatures under a checkpoint, and follow the hashes from its state root to the row.
"""

from pathlib import Path
from typing import Any, Final, Generic, Literal, TypeVar, cast

import msgspec

from bftkit.config.chain_file import first_genesis_problem
from bftkit.config.file_format import read_json_file
from bftkit.config.loader import GENESIS_FILE
from bftkit.core.bounds import Payload
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError, StateDamaged
from bftkit.execution.command_proof import NotProved
from bftkit.execution.shard import Shard
from bftkit.reconfig.epoch_chain import BrokenChain, WholeChain, verify_epoch_chain
from bftkit.reconfig.inclusion_proof import certification_problem, genesis_for_checkpoint
from bftkit.state.proof import ProofSteps, proved_value
from bftkit.typed.keys import decode_key, encode_key
from bftkit.typed.replicated import StateField
from bftkit.typed.table import Table
from bftkit.typed.values import decode_plain
from bftkit.wire.auth import verify

V = TypeVar("V")

ROW_PROOF_FORMAT: Final = "bftkit row proof 1"
_MALFORMED = ValueError, IndexError, TypeError, RecursionError, OverflowError


class RowEvidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that a verifier needs to find a row in a certified state; as JSON, the content of a proof's file."""

    row: Payload
    """The key of the row, see `bftkit.typed.keys`."""
    genesis: Genesis
    """Genesis of the first epoch. The verifier must compare it with the one that it trusts."""
    links: WholeChain
    """Every epoch transition since then, at least up to the epoch whose members certified the checkpoint."""
    checkpoint: CheckpointCertificate
    steps: ProofSteps
    """See `bftkit.state.proof`."""
    format: Literal["bftkit row proof 1"] = ROW_PROOF_FORMAT

    def value(self) -> bytes | None:
        """Return the encoded row, or None; raise NotProved unless everything follows from `genesis`."""
        try:
            problem = self.genesis.first_epoch_problem()
            if problem is None:
                verify_epoch_chain(self.genesis, self.links, verify)
                signers = genesis_for_checkpoint(self.genesis, self.links, self.checkpoint)
                problem = certification_problem(signers, self.checkpoint, verify)
            if problem is None:
                return proved_value(self.checkpoint.checkpoint, self.row, self.steps)
        except (BrokenChain, StateDamaged) as error:
            problem = str(error)
        raise NotProved(problem)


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

    def verify(self, genesis: str | Path | Genesis | Shard, *, group: int | None = None) -> V | None:
        """Return the row, or None if the key has none. It needs neither the cluster nor its engines.

        `genesis` is the cluster's `genesis.toml`, a folder with that file, or the `genesis` of a `Cluster`. In a
        sharded cluster, a command passes `shard()` to verify a row of another group.

        The proof must come from the group of its key. For a table whose rows lie elsewhere, name their `group`.

        Raises:
            NotProved: the proof is of another cluster or group, or any part of it is not valid.
            ConfigurationError: the genesis file cannot be read.
        """
        evidence = self._evidence
        if isinstance(genesis, Genesis) and genesis.groups:
            genesis = Shard.of(genesis)
        if isinstance(genesis, Shard):
            problem = None if genesis.has_group(evidence.genesis) else "the proof is of another cluster"
        elif isinstance(genesis, Genesis):
            problem = None if genesis.digest() == evidence.genesis.digest() else "the proof is of another cluster"
        else:
            path = Path(genesis)
            problem = first_genesis_problem(evidence.genesis, path / GENESIS_FILE if path.is_dir() else path)
        if problem is not None:
            raise NotProved(problem)
        # Every other group can prove that it lacks the row.
        expected = Shard.of(evidence.genesis).group_of(self.key) if group is None else group
        if self.group != expected:
            raise NotProved(f"the proof is of group {self.group}, and the row belongs to group {expected}")
        data = evidence.value()
        try:
            # A key of another type has no row, but may look like one that has.
            if self._field is not None:
                self._field.row_of(self.key)
            decode = decode_plain if self._field is None else self._field.values.decode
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
        """Write the proof to a file, for `load` and `bftkit verify-proof`; ConfigurationError if that fails."""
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
