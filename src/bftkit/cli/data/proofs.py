"""`bftkit prove` and `bftkit verify`: a file that proves a block, a row or a result to anyone who has the genesis."""

import json
import os
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import click
lazy import msgspec

from bftkit.cli.data.options import FILE, genesis_at, time_text
from bftkit.cli.help import Command
from bftkit.cli.options import Integer, Number, emit, json_option, named_values
from bftkit.cli.replicated.options import TOKEN_VARIABLE, Target, target_options
from bftkit.errors import ConfigurationError, InvalidHeader, Rejected
lazy from bftkit.apps.replicated import Proof, ProofRequest
lazy from bftkit.apps.replicated.client.described import DescribedClient
lazy from bftkit.apps.replicated.http.tokens import digest_of_token, read_tokens
lazy from bftkit.apps.replicated.model.keys import field_key
lazy from bftkit.apps.replicated.proofs.claims import (
    CallClaim,
    Claim,
    RowClaim,
    decode_claim,
    field_schema,
    proved_by,
    row_of,
)
lazy from bftkit.apps.replicated.proofs.proof import MAX_CHANGES
lazy from bftkit.chain.formats.block import MAX_PAYLOAD_BYTES, hash_pieces
lazy from bftkit.cli.applications.clients import operator_token, running_homes, token_file_of
lazy from bftkit.ops import homes_at
lazy from bftkit.ops.blocks import ProofFile, genesis_of, header_document, prove_block, read_trusted, require_complete
lazy from bftkit.plain_file import create_file, replace_file

_HEIGHT = Integer(min=0, max=1 << 62)


@click.command(cls=Command)
@click.argument("file", type=FILE)
@click.argument("words", metavar="[TABLE KEY | FIELD | METHOD ARGUMENT...]", nargs=-1)
@click.option("--height", type=_HEIGHT, help="The block to prove. The default is the last one.")
@click.option("--id", "lane", metavar="KEY", help="Prove the result of the call that had this --id in the last hour.")
@click.option("--caller", metavar="ACCOUNT/NAME", help="Who made that call. The default is the home's operator.")
@click.option("--arg", "named", multiple=True, metavar="NAME=VALUE", callback=named_values, help="As for `call`.")
@click.option("--since", type=_HEIGHT, default=0, help="The height of the verifier's trusted header, if it has one.")
@target_options
def prove(file: Path, words: tuple[str, ...], height: int | None, since: int, as_json: bool, **options: Any) -> None:
    """Write a proof to a new FILE, for `bftkit verify`.

    With FILE alone, it proves a block of any chain, from the home of a running or stopped node.

    A running node of a class also proves a row or its absence (accounts eve), a field (deposits), or the result of a
    call (deposit eve 5 --id KEY). Write a tuple as a JSON array, and bytes in hexadecimal. Such a proof may contain
    neighbouring rows.
    """
    call = {name: options.pop(name) for name in ("lane", "caller", "named")}
    path = (target := Target(**options)).path
    if not (call["lane"] and words) and (any(call.values()) or len(words) > 2):
        raise click.UsageError("Name a table with a key, a field, or a call with its arguments and --id.")
    if words:
        if height is not None:
            raise click.UsageError("--height is for a block: a node proves only its current rows and results.")
        with target.client() as client:
            proof = _prove_state(client, target, words, since, **call)
    elif path is None:
        raise click.UsageError("The proof of a block needs --home.")
    else:
        proof = prove_block(max(homes_at(path), key=lambda each: each.is_running()), height, since)
    height = proof.headers[-1][0].height
    document: dict[str, Any] = {"height": height}
    text = f"Wrote the proof for height {height} to {file}."
    if path is not None:
        home = max(homes_at(path), key=lambda each: each.is_running())
        genesis, document["genesis"] = genesis_of(home, height)
        require_complete(proof, genesis, since)
        if document["genesis"] != home.genesis_file:
            text += f" The block is from before a restart, so the verifier needs {document['genesis']}."
    create_file(file, msgspec.msgpack.encode(proof), 0o600)
    emit(document, text, as_json=as_json)


def _prove_state(client: DescribedClient, target: Target, words: tuple[str, ...], since: int, **call: Any) -> ProofFile:
    claim_of: Callable[[Proof], Claim]
    hint = ""
    if lane := call["lane"]:
        if (method := client.methods(target.timeout).get(words[0])) is None:
            raise ConfigurationError(f"the class has no method {words[0]!r}; `bftkit call` lists the methods")
        caller, command = _caller(call["caller"], target), method.encode(words[1:], dict(call["named"]))
        request, claim_of = ProofRequest(lane=lane, caller=caller), lambda each: CallClaim(each, caller, lane, command)
        hint = (
            f"the chain has no result for the caller {'/'.join(caller)} with this --id and these arguments; it "
            "keeps one for an hour. If the call was made with another token, give --caller ACCOUNT/TOKEN_NAME"
        )
    else:
        name, key = words[0], words[1] if words[1:] else None
        schema = field_schema(client.prove(ProofRequest(row=field_key(name or "?")), target.timeout), name or "?")
        request, claim_of = ProofRequest(row=row_of(name, schema, key)), lambda each: RowClaim(each, name, key)
    headers = []
    while True:  # one answer has a limited number of changes
        proof = client.prove(msgspec.structs.replace(request, since=since), target.timeout)
        headers += [each for each in proof.changes if each[0].height > since]
        if len(proof.changes) < MAX_CHANGES or proof.changes[-1][0].height <= since:
            break
        since = proof.changes[-1][0].height
    claim = claim_of(msgspec.structs.replace(proof, changes=()))
    try:
        proved_by(claim, proof.certificate.result.app_hash)
    except Rejected as error:
        if hint:
            error.add_note(hint)
        raise
    return ProofFile([*headers, (proof.header, proof.certificate)], msgspec.msgpack.encode(claim))


def _caller(given: str | None, target: Target) -> tuple[str, str]:
    if given is not None:
        return given.partition("/")[::2]
    if target.path is None or target.token_file or os.environ.get(TOKEN_VARIABLE):
        raise click.UsageError("With a URL or a token, --id needs --caller.")
    tokens, _ = token_file_of(home := running_homes(target.path)[0])
    digest = digest_of_token(operator_token(home) or "")
    user = read_tokens(tokens.path)[digest]
    return user.account, user.name


@click.command(cls=Command)
@click.argument("file", type=FILE)
@click.option("--genesis", type=click.Path(path_type=Path), help="Trust this genesis.toml, or that of a home.")
@click.option("--trusted", type=FILE, help="Trust this header, which --save has written.")
@click.option(
    "--trust-days",
    type=Number(min=0, max=100_000),
    help="For how many days after its time the header or genesis is trusted. A header's default is 7.",
)
@click.option("--allow-majority", is_flag=True, help="Accept a chain that trusts its validators, such as under Raft.")
@click.option("--payload", type=FILE, help="Also verify that this file is the block's payload.")
@click.option("--save", type=FILE, help="Write the proved header to this file, for --trusted.")
@json_option
def verify(file: Path, genesis: Path | None, trusted: Path | None, as_json: bool, **options: Any) -> None:
    """Verify a FILE from `bftkit prove`, without a node, a network or the class, and print what it proves.

    The exit code is 1 if the file proves nothing. A valid proof may be old, or about another row: read the output.
    """
    if (genesis is None) == (trusted is None):
        raise click.UsageError("Give exactly one of --genesis and --trusted.")
    start = read_trusted(trusted) if trusted else genesis_at(genesis or Path())
    days = 7 if trusted and options["trust_days"] is None else options["trust_days"]
    proof = ProofFile.read(file)
    final = proof.verify(start, None if days is None else timedelta(days), allow_majority=options["allow_majority"])
    header, document = final.header, header_document(final.header, final.result)
    lines = [
        f"Block {header.height} of {json.dumps(header.chain_id)} is final.",
        f"  time      {time_text(header.time_ms)}",
        f"  hash      {header.hash.hex()}",
        f"  app hash  {final.result.app_hash.hex()}",
    ]
    if options["payload"] is not None:
        with options["payload"].open("rb") as payload:
            if hash_pieces(payload.read(MAX_PAYLOAD_BYTES + 1)) != header.piece_hashes:
                raise InvalidHeader(f"{options['payload']} is not the payload of block {header.height}")
        lines.append(f"{options['payload']} is its payload.")
    if proof.claim:
        document["claim"] = claim = proved_by(decode_claim(proof.claim), final.result.app_hash)
        lines.append("The state after it has:")
        lines += [f"  {name:<16} {json.dumps(value)}" for name, value in claim.items()]
    if options["save"] is not None:
        replace_file(options["save"], msgspec.msgpack.encode(final))
    emit(document, "\n".join(lines), as_json=as_json)
