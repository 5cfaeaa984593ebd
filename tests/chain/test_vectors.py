"""The published test vectors match the library, and the independent verifier in `docs/reference/chain-format.md`.

`pytest --rewrite-scenarios` updates the file. A difference in existing vectors means that the format has changed.
"""

import json
import re
import shutil
from hashlib import sha256, sha512
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict, astuple, replace

from bftkit.chain import Certificate, EngineChoice, ValidatorSet, verify_headers
from bftkit.chain.protocol.block import FinalBlock, request_bytes, signed_bytes
from bftkit.chain.protocol.encoding import encode
from bftkit.chain.protocol.state import ChainState, block_problem
from bftkit.errors import InvalidHeader
from bftkit.signatures import verify
from tests.chain.parts import SignedChain, certify, public_key, seed_of, signing_key
from tests.docs.pages import ROOT, blocks_of, text_of

PAGE = "docs/reference/chain-format.md"
VECTORS = ROOT / "docs/reference/chain-vectors.json"
THIRD = 2**58
FIRST_POWERS = {1: THIRD + 5, 2: THIRD - 5, 3: THIRD - 1, 4: 1}
"""Validators 1 and 2 hold exactly two thirds. Floating-point arithmetic loses the power of validator 4."""
VALID = [[1, 2, 3, 4], [2, 4], [2]]


def example_chain() -> SignedChain:
    chain = SignedChain(FIRST_POWERS, "zürich-1", block_interval_ms=500, empty_blocks=True)
    engine = EngineChoice.of("hotstuff", {"view_timeout_ms": 500})
    chain.append(b"one", signers=(1, 2, 4))
    chain.append(signers=(1, 2, 3), app_hash=b"\x01", evidence=(chain.evidence(3, 1),), next_powers={2: 2, 5: 5})
    chain.append(signers=(5,), app_hash=b"\x02", swap_requests=chain.swap_requests(engine, (2, 5)), next_engine=engine)
    chain.append(b"four", signers=(5,), app_hash=b"\x03")
    return chain


def with_small_order_r(certificate: Certificate, chain_id: str, number: int) -> Certificate:
    """Return a vote whose R is the neutral point. It satisfies the equation, so OpenSSL accepts it."""
    order, neutral = 2**252 + 27742317777372353535851937790883648493, (1).to_bytes(32, "little")
    secret = int.from_bytes(sha512(seed_of(number)).digest()[:32], "little") & (2**254 - 8) | 2**254
    data = signed_bytes("vote", chain_id, certificate.height, certificate.block_hash)
    k = int.from_bytes(sha512(neutral + public_key(number) + data).digest(), "little")
    return replace(certificate, votes=((public_key(number), neutral + (k * secret % order).to_bytes(32, "little")),))


def invalid_cases(chain: SignedChain) -> list[dict]:
    def case(reason, rule, after, height, signers=(5,), certificate=None, **changes):
        header = replace(chain.finals[height].block.header, **changes)
        fields = {"reason": reason, "rule": rule, "after": after, "height": height, "changes": changes}
        return fields | {"certificate": certificate or certify(header, signers)}

    (third, certificate), (_, later) = chain.headers(3, 4)
    forged = replace(certificate, votes=tuple(sorted([*certificate.votes, (public_key(2), later.votes[0][1])])))
    small_order = with_small_order_r(certificate, third.chain_id, 5)
    return [
        case("other chain ID", 2, [2], 3, chain_id="zürich-2"),
        case("time does not advance", 3, [2], 3, time_ms=chain.finals[2].block.time_ms),
        case("wrong parent", 4, [2], 3, parent_hash=chain.finals[1].block.hash),
        case("old set after a change", 5, [2], 3, (1, 2, 4), validators_hash=chain.genesis.validator_set.hash),
        case("skipped change", 5, [1], 3),
        case("certificate of another block", 6, [2], 3, certificate=certificate, app_hash=b"\xff"),
        case("exactly two thirds", 7, [], 1, (1, 2)),
        case("repeated signer", 7, [2], 3, (5, 5)),
        case("foreign signer", 7, [2], 3, (1, 5)),
        case("forged signature in a surplus vote", 7, [2], 3, certificate=forged),
        case("signature with an R of small order", 7, [2], 3, certificate=small_order),
    ]


def hashed(digest: bytes, label: str, *values) -> dict:
    encoded = encode(label, *values)
    assert sha256(encoded).digest() == digest
    return {"encoded": encoded, "hash": digest}


def genesis_vector(chain: SignedChain) -> dict:
    genesis, validators = chain.genesis, chain.genesis.validator_set
    start = {name: getattr(genesis, name) for name in ("chain_id", "initial_height", "time_ms")}
    names = "block_interval_ms", "empty_blocks", "max_payload_bytes", "evidence_max_age", "parent_hash", "excluded"
    rules = {name: getattr(genesis, name) for name in names}
    return {
        **start,
        "validators": validators,
        "engine": genesis.engine_choice,
        **rules,
        "validator_set": hashed(validators.hash, "validators", validators),
        **hashed(genesis.hash, "genesis", *start.values(), validators.hash, genesis.engine_choice, *rules.values()),
    }


def block_vector(final: FinalBlock) -> dict:
    block, header = final.block, final.block.header
    optional = (() if value is None else (value,) for value in astuple(header)[-2:])
    body = block.parent_certificate, block.evidence, block.swap_requests
    vector = {
        "header": header,
        **hashed(block.hash, "header", *astuple(header)[:-2], *optional),
        "payload": block.payload,
        "evidence": block.evidence,
        "swap_requests": [
            asdict(each) | {"encoded": request_bytes(header.chain_id, each.height, each.engine, each.version)}
            for each in block.swap_requests
        ],
        "consensus": hashed(header.consensus_hash, "consensus", *body),
        "certificate": asdict(final.certificate)
        | {"encoded": signed_bytes("vote", header.chain_id, block.height, block.hash)},
    }
    if block.height == 1:
        data = signed_bytes("proposal", header.chain_id, block.height, block.hash)
        vector["proposal"] = {"encoded": data, "signature": signing_key(1).sign(data)}
    return vector


def as_json(value):
    if isinstance(value, ValidatorSet):
        return [(key, str(power)) for key, power in value.stakes]
    return value.hex() if isinstance(value, bytes) else asdict(value)


def test_the_library_reproduces_the_vectors(golden):
    chain = example_chain()
    vectors = {
        "seeds": {public_key(number).hex(): seed_of(number) for number in range(1, 6)},
        "genesis": genesis_vector(chain),
        "blocks": [block_vector(final) for final in chain.finals.values()],
        "valid": VALID,
        "invalid": invalid_cases(chain),
    }
    text = json.dumps(vectors, default=as_json, indent=1)
    one_line_lists = re.sub(r"\[[^\[\]{}]+\]", lambda found: json.dumps(json.loads(found[0])), text)
    golden(VECTORS, one_line_lists + "\n")


def test_validators_would_accept_the_blocks_of_the_vectors():
    chain = example_chain()
    state = ChainState.at(chain.genesis)
    for final in chain.finals.values():
        assert final.block.matches_header()
        assert block_problem(final.block, state, chain.genesis, verify) is None
        state = state.after(final, chain.genesis)


def test_the_library_accepts_the_valid_and_refuses_the_invalid_vectors():
    chain = example_chain()
    for heights in VALID:
        assert verify_headers(chain.genesis, chain.headers(*heights)).header.height == heights[-1]
    for case in invalid_cases(chain):
        header = replace(chain.finals[case["height"]].block.header, **case["changes"])
        before = [chain.headers(height)[0] for height in case["after"]]
        with pytest.raises(InvalidHeader, match=f"header {case['height']} "):
            verify_headers(chain.genesis, [*before, (header, case["certificate"])])


@pytest.mark.processes
@pytest.mark.page("docs/reference/chain-format.md")
def test_the_verifier_on_the_page_accepts_the_valid_and_refuses_the_invalid_vectors(page):
    assert not re.search(r"(from|import) bftkit", page.text)
    shutil.copy(VECTORS, page.directory)
    page.run()


def page_verifier() -> SimpleNamespace:
    names: dict = {}
    exec(blocks_of(text_of(PAGE), "python")[0], names)
    return SimpleNamespace(**names)


def test_the_example_of_the_encoding_is_correct():
    assert bytes.fromhex(blocks_of(text_of(PAGE), "text")[0]) == encode("vote", "a", 1)


def test_the_page_specifies_the_block_bodies_and_the_other_signatures():
    spec, vectors, raw = page_verifier(), json.loads(VECTORS.read_text(encoding="utf-8")), bytes.fromhex
    chain_id = vectors["genesis"]["chain_id"]
    parent = {"height": 0, "block_hash": raw(spec.genesis_hash(vectors["genesis"])), "votes": []}
    for block in vectors["blocks"]:
        header, evidence, requests = block["header"], [], []
        for each in block["evidence"]:
            key, height, kind = raw(each["validator"]), each["height"], each["kind"]
            first, second = ([raw(part) for part in each[name]] for name in ("first", "second"))
            for digest, signature in first, second:
                assert spec.is_signed(key, spec.encode(kind, chain_id, height, digest), signature)
            evidence.append({"validator": key, "height": height, "kind": kind, "first": first, "second": second})
        for each in block["swap_requests"]:
            key, signature = raw(each["validator"]), raw(each["signature"])
            signed = {name: each[name] for name in ("height", "engine", "version")}
            assert spec.is_signed(key, spec.encode("swap", chain_id, signed), signature)
            requests.append({"validator": key, **signed, "signature": signature})
        if proposal := block.get("proposal"):
            data = spec.encode("proposal", chain_id, header["height"], raw(block["hash"]))
            assert spec.is_signed(raw(header["proposer"]), data, raw(proposal["signature"]))
        assert spec.hash_of("consensus", parent, evidence, requests) == header["consensus_hash"]
        assert sha256(raw(block["payload"])).hexdigest() == header["payload_hash"]
        votes = [[raw(key), raw(signature)] for key, signature in block["certificate"]["votes"]]
        parent = {"height": header["height"], "block_hash": raw(spec.header_hash(header)), "votes": votes}
