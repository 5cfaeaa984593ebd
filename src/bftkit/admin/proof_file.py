"""Read, write and verify proof files for commands and rows.

Verification needs only a trust anchor.
"""

from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from bftkit.app.execution.command_proof import CommandProof, NotProved, verify_command_proof
from bftkit.app.typed.replicated import StateField
from bftkit.app.typed.row_proof import RowEvidence, RowProof
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import read_anchor
from bftkit.host.config.file_format import read_json_file
from bftkit.host.storage.plain_file import decoding_file
from bftkit.protocol.reconfig.epoch_chain import weakest_fault_model
from bftkit.protocol.wire.auth import verify

PROOF_FORMAT: Final = "bftkit proof 2"


class ProofFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a proof file, stored as JSON with base64-encoded bytes."""

    proof: CommandProof
    format: Literal["bftkit proof 2"] = PROOF_FORMAT


class ProofVerdict(msgspec.Struct, frozen=True):
    """The result of verifying a command proof.

    If `ok` is False, the other fields are unverified claims.
    """

    ok: bool
    problem: str | None
    """The first verification error, or None if the proof is valid."""
    height: int
    place: int | None
    """The zero-based index of the command in its batch."""
    client: str
    """Public key of the client that signed the command, in hex."""
    session: tuple[int, int]
    sequence: int
    command_hex: str
    weakest_link: str
    """The weakest fault model in the epoch chain.

    The value is "crash" if any epoch tolerated only crash faults.
    """
    genesis: str
    """Digest of the first genesis."""
    anchored: bool
    """Whether `genesis` was checked against a trust anchor.

    If false, the caller must verify the genesis digest.
    """
    anchor_epoch: int
    """The epoch of the trust anchor.

    Verification trusts the member keys of this epoch and all later epochs.
    """


class RowVerdict(msgspec.Struct, frozen=True):
    """The result of verifying a row proof.

    If `ok` is False, the table, key and height are unverified claims.
    """

    ok: bool
    problem: str | None
    table: str
    key: Any
    key_in_python: str
    """The row's key as Python code, which distinguishes strings, bytes and UUIDs that look alike in JSON."""
    height: int
    exists: bool | None
    """Whether a row with the key exists, or None if verification failed."""
    row: Any
    weakest_link: str
    genesis: str
    anchored: bool
    anchor_epoch: int
    """The epoch of the trust anchor, as in `ProofVerdict`."""


def write_proof(path: Path, proof: CommandProof) -> None:
    """Write a proof to a file."""
    data = msgspec.json.format(msgspec.json.encode(ProofFile(proof)), indent=1)
    try:
        path.write_bytes(data + b"\n")
    except OSError as error:
        raise ConfigurationError(f"cannot write {path}: {error.strerror}") from error


def read_proof(path: Path) -> CommandProof:
    """Read a command proof.

    Raises:
        ConfigurationError: The file is not a valid proof file.
    """
    with decoding_file(path, "proof of a command"):
        return msgspec.json.decode(read_json_file(path, PROOF_FORMAT), type=ProofFile).proof


def judge_proof(proof: CommandProof, anchor_path: Path | None) -> ProofVerdict:
    """Verify a command proof, using the trust anchor at `anchor_path` if given."""
    anchor, problem = read_anchor(anchor_path, proof.genesis) if anchor_path else (None, None)
    place = None
    if problem is None:
        try:
            place = verify_command_proof(proof, verify, anchor)
        except NotProved as error:
            problem = str(error)
    return ProofVerdict(
        ok=problem is None,
        problem=problem,
        height=proof.batch.path.height,
        place=place,
        client=proof.command.client.hex(),
        session=proof.command.session,
        sequence=proof.command.sequence,
        command_hex=proof.command.command.hex(),
        weakest_link=weakest_fault_model(proof.genesis, proof.links).value,
        genesis=proof.genesis.digest().hex(),
        anchor_epoch=anchor.epoch if anchor else 0,
        anchored=anchor_path is not None,
    )


def judge_row_proof(evidence: RowEvidence, anchor_path: Path | None, table: StateField | None) -> RowVerdict:
    """Verify a row proof, using the trust anchor at `anchor_path` if given.

    If `table` is given, the row is decoded with the table's row type.
    """
    proof: RowProof[Any] = RowProof(evidence, table)
    problem, row, exists = None, None, None
    try:
        row = proof.verify(anchor_path or evidence.genesis)
        exists = row is not None or evidence.value() is not None
    except NotProved as error:
        problem = str(error)
    return RowVerdict(
        ok=problem is None,
        problem=problem,
        table=proof.table,
        key=proof.key,
        key_in_python=_in_python(proof.key),
        height=proof.height,
        exists=exists,
        row=row,
        weakest_link=weakest_fault_model(evidence.genesis, evidence.links).value,
        genesis=evidence.genesis.digest().hex(),
        anchor_epoch=read_anchor(anchor_path, evidence.genesis)[0].epoch if anchor_path else 0,
        anchored=anchor_path is not None,
    )


def _in_python(key: Any) -> str:
    """Return the `repr` of a key, but with bytes in hexadecimal digits."""
    if isinstance(key, tuple):
        return f"({', '.join(map(_in_python, key))}{',' * (len(key) == 1)})"
    return f"bytes.fromhex({key.hex()!r})" if isinstance(key, bytes) else repr(key)
