"""The protobuf messages of ABCI, with the field numbers of the specification.

One schema serves both versions, because no number has changed its meaning. It leaves out the fields of requests
that a node never sets. Text from the application is declared as bytes, which has the same encoding: applications in
Go may return invalid UTF-8, such as a hostile transaction quoted in a log.

The schema has its own descriptor pool, so it does not conflict with the generated classes of an application.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import Message as _MessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

Message = Any
"""An instance of a class that the protobuf library creates at run time."""

_BLOCK = "3 misbehavior Misbehavior[], 4 hash bytes, 5 height int64, 6 time Time, 7 next_validators_hash bytes"

SCHEMA = {
    "Empty": "",
    "Time": "1 seconds int64, 2 nanos int32",
    # Validators and votes
    "PublicKey": "1 ed25519 bytes, 2 secp256k1 bytes, 3 bls12381 bytes, 4 mldsa65 bytes, 5 secp256k1eth bytes",
    "ValidatorUpdate": "1 pub_key PublicKey, 2 power int64",
    "Validator": "1 address bytes, 3 power int64",
    "VoteInfo": "1 validator Validator, 2 signed_last_block bool, 3 block_id_flag int32",
    "CommitInfo": "2 votes VoteInfo[]",
    "ExtendedVoteInfo": "1 validator Validator, 3 vote_extension bytes, 4 extension_signature bytes, "
    "5 block_id_flag int32",
    "ExtendedCommitInfo": "2 votes ExtendedVoteInfo[]",
    "Misbehavior": "1 type int32, 2 validator Validator, 3 height int64, 4 time Time, 5 total_voting_power int64",
    # Consensus parameters
    "BlockParams": "1 max_bytes int64, 2 max_gas int64",
    "EvidenceParams": "1 max_age_num_blocks int64, 2 max_age_duration Time, 3 max_bytes int64",
    "ValidatorParams": "1 pub_key_types string[]",
    "VersionParams": "1 app uint64",
    "AbciParams": "1 vote_extensions_enable_height int64",
    "AuthorityParams": "1 authority bytes",
    "ConsensusParams": "1 block BlockParams, 2 evidence EvidenceParams, 3 validator ValidatorParams, "
    "4 version VersionParams, 5 abci AbciParams, 6 authority AuthorityParams",
    # The header, which only 0.34 sends
    "Version": "1 block uint64, 2 app uint64",
    "PartSetHeader": "1 total uint32, 2 hash bytes",
    "BlockId": "1 hash bytes, 2 part_set_header PartSetHeader",
    "Header": "1 version Version, 2 chain_id string, 3 height int64, 4 time Time, 5 last_block_id BlockId, "
    "6 last_commit_hash bytes, 7 data_hash bytes, 8 validators_hash bytes, 9 next_validators_hash bytes, "
    "10 consensus_hash bytes, 11 app_hash bytes, 12 last_results_hash bytes, 13 evidence_hash bytes, "
    "14 proposer_address bytes",
    "CommitSig": "1 block_id_flag int32, 2 validator_address bytes, 3 timestamp Time, 4 signature bytes",
    # Results
    "EventAttribute": "1 key bytes, 2 value bytes, 3 index bool",
    "Event": "1 type bytes, 2 attributes EventAttribute[]",
    "TxResult": "1 code uint32, 2 data bytes, 3 log bytes, 4 info bytes, 5 gas_wanted int64, 6 gas_used int64, "
    "7 events Event[], 8 codespace bytes",
    "ProofOp": "1 type bytes, 2 key bytes, 3 data bytes",
    "ProofOps": "1 ops ProofOp[]",
    "Snapshot": "1 height uint64, 2 format uint32, 3 chunks uint32, 4 hash bytes, 5 metadata bytes",
    "Transactions": "1 txs bytes[]",
    # Requests
    "RequestInfo": "1 version string, 2 block_version uint64, 3 p2p_version uint64, 4 abci_version string",
    "RequestInitChain": "1 time Time, 2 chain_id string, 3 consensus_params ConsensusParams, "
    "4 validators ValidatorUpdate[], 5 app_state_bytes bytes, 6 initial_height int64",
    "RequestQuery": "1 data bytes, 2 path string, 3 height int64, 4 prove bool",
    "RequestBeginBlock": "1 hash bytes, 2 header Header, 3 last_commit_info CommitInfo, "
    "4 byzantine_validators Misbehavior[]",
    "RequestCheckTx": "1 tx bytes, 2 type int32",
    "RequestDeliverTx": "1 tx bytes",
    "RequestEndBlock": "1 height int64",
    "RequestOfferSnapshot": "1 snapshot Snapshot, 2 app_hash bytes",
    "RequestLoadSnapshotChunk": "1 height uint64, 2 format uint32, 3 chunk uint32",
    "RequestApplySnapshotChunk": "1 index uint32, 2 chunk bytes, 3 sender bytes",
    "RequestPrepareProposal": "1 max_tx_bytes int64, 2 txs bytes[], 3 local_last_commit ExtendedCommitInfo, "
    "4 misbehavior Misbehavior[], 5 height int64, 6 time Time, 7 next_validators_hash bytes, 8 proposer_address bytes",
    "RequestProcessProposal": f"1 txs bytes[], 2 proposed_last_commit CommitInfo, {_BLOCK}, 8 proposer_address bytes",
    "RequestExtendVote": "1 hash bytes, 2 height int64, 3 time Time, 4 txs bytes[], 5 proposed_last_commit CommitInfo, "
    "6 misbehavior Misbehavior[], 7 next_validators_hash bytes, 8 proposer_address bytes",
    "RequestVerifyVoteExtension": "1 hash bytes, 2 validator_address bytes, 3 height int64, 4 vote_extension bytes",
    "RequestFinalizeBlock": f"1 txs bytes[], 2 decided_last_commit CommitInfo, {_BLOCK}, 8 proposer_address bytes",
    "Request": "2 flush Empty, 3 info RequestInfo, 5 init_chain RequestInitChain, 6 query RequestQuery, "
    "7 begin_block RequestBeginBlock, 8 check_tx RequestCheckTx, 9 deliver_tx RequestDeliverTx, "
    "10 end_block RequestEndBlock, 11 commit Empty, 12 list_snapshots Empty, 13 offer_snapshot RequestOfferSnapshot, "
    "14 load_snapshot_chunk RequestLoadSnapshotChunk, 15 apply_snapshot_chunk RequestApplySnapshotChunk, "
    "16 prepare_proposal RequestPrepareProposal, 17 process_proposal RequestProcessProposal, "
    "18 extend_vote RequestExtendVote, 19 verify_vote_extension RequestVerifyVoteExtension, "
    "20 finalize_block RequestFinalizeBlock",
    # Responses
    "ResponseException": "1 error bytes",
    "ResponseInfo": "1 data bytes, 2 version bytes, 3 app_version uint64, 4 last_block_height int64, "
    "5 last_block_app_hash bytes",
    "ResponseInitChain": "1 consensus_params ConsensusParams, 2 validators ValidatorUpdate[], 3 app_hash bytes",
    "ResponseQuery": "1 code uint32, 3 log bytes, 4 info bytes, 5 index int64, 6 key bytes, 7 value bytes, "
    "8 proof_ops ProofOps, 9 height int64, 10 codespace bytes",
    "ResponseBeginBlock": "1 events Event[]",
    "ResponseEndBlock": "1 validator_updates ValidatorUpdate[], 2 consensus_param_updates ConsensusParams, "
    "3 events Event[]",
    "ResponseCommit": "2 data bytes, 3 retain_height int64",
    "ResponseListSnapshots": "1 snapshots Snapshot[]",
    "ResponseOfferSnapshot": "1 result int32",
    "ResponseLoadSnapshotChunk": "1 chunk bytes",
    "ResponseApplySnapshotChunk": "1 result int32, 2 refetch_chunks uint32[], 3 reject_senders bytes[]",
    "ResponseProcessProposal": "1 status int32",
    "ResponseExtendVote": "1 vote_extension bytes",
    "ResponseVerifyVoteExtension": "1 status int32",
    "ResponseFinalizeBlock": "1 events Event[], 2 tx_results TxResult[], 3 validator_updates ValidatorUpdate[], "
    "4 consensus_param_updates ConsensusParams, 5 app_hash bytes",
    "Response": "1 exception ResponseException, 3 flush Empty, 4 info ResponseInfo, 6 init_chain ResponseInitChain, "
    "7 query ResponseQuery, 8 begin_block ResponseBeginBlock, 9 check_tx TxResult, 10 deliver_tx TxResult, "
    "11 end_block ResponseEndBlock, 12 commit ResponseCommit, 13 list_snapshots ResponseListSnapshots, "
    "14 offer_snapshot ResponseOfferSnapshot, 15 load_snapshot_chunk ResponseLoadSnapshotChunk, "
    "16 apply_snapshot_chunk ResponseApplySnapshotChunk, 17 prepare_proposal Transactions, "
    "18 process_proposal ResponseProcessProposal, 19 extend_vote ResponseExtendVote, "
    "20 verify_vote_extension ResponseVerifyVoteExtension, 21 finalize_block ResponseFinalizeBlock",
}
"""The number, name and type of each message's fields. `[]` marks a repeated field. Enumerations are `int32`."""

ACCEPT = 1
"""The positive verdict on a proposal, an extension, a snapshot or a chunk."""
REJECT_PROPOSAL = 2
REJECT_OFFER, REJECT_FORMAT = 3, 4
RETRY_CHUNK, RETRY_SNAPSHOT = 3, 4
ABSENT, COMMIT = 1, 2
"""The values of `block_id_flag`."""
DUPLICATE_VOTE = 1
BLOCK_VERSION, P2P_VERSION = 11, 8
"""The protocol numbers that both versions report."""


def _declare() -> descriptor_pool.DescriptorPool:
    field_type = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="abci.proto", package="abci", syntax="proto3")
    for name, fields in SCHEMA.items():
        message = file.message_type.add(name=name)
        if name in ("Request", "Response"):
            message.oneof_decl.add(name="value")
        for number, field_name, written in map(str.split, filter(None, fields.split(","))):
            kind = written.removesuffix("[]")
            field = message.field.add(name=field_name, number=int(number))
            field.label = field_type.LABEL_OPTIONAL if kind == written else field_type.LABEL_REPEATED
            field.type = field_type.Type.Value("TYPE_MESSAGE" if kind in SCHEMA else f"TYPE_{kind.upper()}")
            if kind in SCHEMA:
                field.type_name = f".abci.{kind}"
            if message.oneof_decl:
                field.oneof_index = 0
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return pool


_POOL = _declare()


def _message(name: str) -> Any:
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"abci.{name}"))


Request: Any = _message("Request")
"""A message from the node. `WhichOneof("value")` names its method."""
Response: Any = _message("Response")
"""A message from the application."""
ResponseEndBlock: Any = _message("ResponseEndBlock")
ResponseBeginBlock: Any = _message("ResponseBeginBlock")
Snapshot: Any = _message("Snapshot")
Transactions: Any = _message("Transactions")
"""Also the payload of a block."""
TxResult: Any = _message("TxResult")
CommitSig: Any = _message("CommitSig")
BlockParams: Any = _message("BlockParams")
ValidatorUpdate: Any = _message("ValidatorUpdate")


def text(data: bytes) -> str:
    """Decode text from the application."""
    return data.decode(errors="replace")


def unknown_values(message: Message) -> list[tuple[int, object]]:
    """List the number and the value of each of a message's own fields that is not in the schema."""
    fields: Any = UnknownFieldSet(message)  # the library's stubs do not declare it iterable
    return [(each.field_number, each.data) for each in fields]


def unknown_fields(message: Message) -> list[str]:
    """List the fields at any depth that have a value and are not in the schema, as paths such as "block.3"."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    if known.ByteSize() == message.ByteSize():  # much faster than the walk
        return []
    paths = [str(number) for number, value in unknown_values(message) if value]
    for field, value in message.ListFields():
        if field.message_type is not None:
            for part in [value] if isinstance(value, _MessageClass) else value:
                paths += [f"{field.name}.{path}" for path in unknown_fields(part)]
    return list(dict.fromkeys(paths))


def time_of(nanoseconds: int) -> dict[str, int]:
    """Return the fields of a timestamp or a duration."""
    seconds, nanos = divmod(nanoseconds, 10**9)
    return {"seconds": seconds, "nanos": nanos}
