"""The JSON shapes of CometBFT's results.

A 64-bit number is a string, a hash is hexadecimal, and the encoder turns other `bytes` into base64.

Describing a block's results can take seconds, so callers do that in a thread.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.apps.abci import messages
from bftkit.apps.abci.application import transactions_of
from bftkit.apps.abci.client import Version
from bftkit.apps.abci.evidence import Offence
from bftkit.apps.abci.genesis import GenesisDocument, format_time, key_json, parameters_json
from bftkit.apps.abci.header import header_fields, time_ns
from bftkit.apps.abci.messages import Message, text
from bftkit.apps.abci.state import Parameters, State, address_of, in_order
from bftkit.apps.abci.store import Execution, Located
from bftkit.chain import Block, Header

Document = dict[str, Any]

NO_TIME = "0001-01-01T00:00:00Z"
"""Go's zero time. A vote has no time here."""


def upper_hex(data: bytes | None) -> str:
    """Format a hash or an address."""
    return (data or b"").hex().upper()


def hash_of(transaction: bytes) -> str:
    """Return a transaction's hash."""
    return sha256(transaction).hexdigest().upper()


def events(listed: Iterable[Message], version: Version) -> list[Document]:
    """Describe events. In 0.34, keys and values are base64."""
    show: Any = text if version == "0.38" else lambda data: data or None
    return [
        {
            "type": text(event.type),
            "attributes": [
                {"key": show(each.key), "value": show(each.value), "index": each.index}
                for each in event.attributes
                if each.key
            ],
        }
        for event in listed
    ]


def flattened(listed: Iterable[Message], reserved: dict[str, list[str]]) -> dict[str, list[str]]:
    """Return the values of each "type.key", in which events cannot replace the node's own keys."""
    values: dict[str, list[str]] = {}
    for event in listed:
        for each in event.attributes:
            if event.type and each.key:
                values.setdefault(text(event.type + b"." + each.key), []).append(text(each.value))
    return values | reserved


def tx_result(result: Message, version: Version) -> Document:
    """Describe the response to `CheckTx`, or the result of a transaction's execution."""
    return {
        "code": result.code,
        "data": result.data or None,
        "log": text(result.log),
        "info": text(result.info),
        "gas_wanted": str(result.gas_wanted),
        "gas_used": str(result.gas_used),
        "events": events(result.events, version),
        "codespace": text(result.codespace),
    }


def tx_results(results: Iterable[Message], version: Version) -> list[msgspec.Raw]:
    """Encode results one by one, so that no single step holds the interpreter's lock for a whole block."""
    return [msgspec.Raw(msgspec.json.encode(tx_result(each, version))) for each in results]


def located(found: Located, version: Version) -> Document:
    """Describe an executed transaction."""
    place = {"hash": hash_of(found.data), "height": str(found.height), "index": found.position}
    described = place | {"tx_result": tx_result(found.result, version), "tx": found.data}
    if proof := found.proof:
        path: Document = {"total": str(proof.total), "index": str(found.position), "leaf_hash": proof.leaf_hash}
        path |= {"aunts": proof.aunts}
        described["proof"] = {"root_hash": upper_hex(proof.root), "data": found.data, "proof": path}
    return described


def query_result(response: Message) -> Document:
    """Describe the response to `Query`."""
    proof = [{"type": text(each.type), "key": each.key, "data": each.data} for each in response.proof_ops.ops]
    return {
        "code": response.code,
        "log": text(response.log),
        "info": text(response.info),
        "index": str(response.index),
        "key": response.key or None,
        "value": response.value or None,
        "proofOps": {"ops": proof} if response.HasField("proof_ops") else None,
        "height": str(response.height),
        "codespace": text(response.codespace),
    }


def validator_info(key: bytes, power: int) -> Document:
    """Describe a validator."""
    return {"address": upper_hex(address_of(key)), "pub_key": key_json(key), "voting_power": str(power)}


def block_id(block_hash: bytes) -> Document:
    """Identify a block, which is sent in one part."""
    return {"hash": upper_hex(block_hash), "parts": {"total": int(bool(block_hash)), "hash": upper_hex(block_hash)}}


NO_BLOCK: Document = {"block_id": block_id(b""), "block": None}


def block_time(header: Header, genesis: GenesisDocument) -> str:
    """Return a block's time."""
    return format_time(time_ns(header, genesis))


def header(block: Block, before: State, genesis: GenesisDocument) -> Document:
    """Describe a block's header, given the state after its parent."""
    fields = header_fields(block, transactions_of(block.payload) or (), before, genesis)
    return {name: upper_hex(value) if isinstance(value, bytes) else value for name, value in fields.items()} | {
        "version": {name: str(number) for name, number in fields["version"].items()},
        "height": str(block.height),
        "time": block_time(block.header, genesis),
        "last_block_id": block_id(fields["last_block_id"]["hash"]),
    }


def _evidence(offence: Offence) -> Document:
    own, listed = offence.evidence, in_order(offence.validators)
    votes = {
        name: {
            "type": 2,  # a precommit
            "height": str(own.height),
            "round": 0,
            "block_id": block_id(result_hash),
            "timestamp": NO_TIME,
            "validator_address": upper_hex(address_of(own.validator)),
            "validator_index": [key for key, _, _ in listed].index(own.validator),
            "signature": signature,
        }
        for name, (result_hash, signature) in (("vote_a", own.first), ("vote_b", own.second))
    }
    powers = offence.validators.powers
    stakes = {"TotalVotingPower": str(sum(powers.values())), "ValidatorPower": str(powers[own.validator])}
    value = {**votes, **stakes, "Timestamp": format_time(offence.time_ns)}
    return {"type": "tendermint/DuplicateVoteEvidence", "value": value}


def whole_block(block: Block, before: State, genesis: GenesisDocument, offences: Iterable[Offence]) -> Document:
    """Describe a block with its identifier."""
    votes = dict(block.last_certificate.votes)
    signatures = [
        {
            "block_id_flag": messages.COMMIT if key in votes else messages.ABSENT,
            "validator_address": upper_hex(address) if key in votes else "",
            "timestamp": NO_TIME,
            "signature": votes.get(key),
        }
        for key, address, _ in (in_order(before.last_validators) if votes else ())
    ]
    described = header(block, before, genesis)
    commit = {"height": str(before.height if votes else 0), "round": 0, "block_id": described["last_block_id"]}
    return {
        "block_id": block_id(block.hash),
        "block": {
            "header": described,
            "data": {"txs": transactions_of(block.payload)},
            "evidence": {"evidence": list(map(_evidence, offences))},
            "last_commit": commit | {"signatures": signatures},
        },
    }


def block_meta(block: Block, before: State, genesis: GenesisDocument) -> Document:
    """Summarize a block."""
    return {
        "block_id": block_id(block.hash),
        "block_size": str(len(msgspec.msgpack.encode(block))),
        "header": header(block, before, genesis),
        "num_txs": str(len(transactions_of(block.payload) or ())),
    }


def _typed(key: Message) -> Document:
    for field, value in key.ListFields():
        return {"Sum": {"type": f"tendermint.crypto.PublicKey_{field.name.title()}", "value": {field.name: value}}}
    return {"Sum": None}


def updates(closing: Message, version: Version) -> Document:
    """Describe a block's updates of the validators and the parameters."""
    validators = [{"pub_key": _typed(each.pub_key), "power": str(each.power)} for each in closing.validator_updates]
    changed = closing.consensus_param_updates
    groups = parameters_json(Parameters().updated(changed), text(changed.authority.authority), version)
    parameters = {name: group for name, group in groups.items() if changed.HasField(name)}
    return {"validator_updates": validators or None, "consensus_param_updates": parameters or None}


def block_results(state: State, execution: Execution, version: Version) -> Document:
    """Describe the results of a block, given the state after it."""
    opening, closing = (events(each.events, version) or None for each in (execution.opening, execution.closing))
    if version == "0.34":
        rest: Document = {"begin_block_events": opening, "end_block_events": closing}
    else:
        rest = {"finalize_block_events": closing, "app_hash": state.app_hash}
    results = tx_results(execution.results, version) or None
    return {"height": str(state.height), "txs_results": results, **updates(execution.closing, version), **rest}
