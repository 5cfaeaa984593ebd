"""Offline verification of headers. Each test breaks one rule, and keeps all others."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

import bftkit.chain
from bftkit.chain import Certificate, EngineChoice, Header, TrustedHeader
from bftkit.chain.protocol.block import signed_bytes
from bftkit.errors import ConfigurationError, InvalidHeader, TrustExpired
from tests.chain.parts import START_MS, SignedChain, certify, public_key, signing_key, validator_set

DAY = timedelta(days=1)
MILLISECOND = timedelta(milliseconds=1)
START = datetime.fromtimestamp(START_MS // 1_000, UTC)
OLD = dict.fromkeys((1, 2, 3, 4), 1)
NEW = dict.fromkeys((5, 6, 7), 1)


def verify(trusted, headers, trust_period=DAY, now=START) -> TrustedHeader:
    # The function is looked up at each call, so that a mutant can replace it.
    return bftkit.chain.verify_headers(trusted, headers, trust_period=trust_period, now=now)


def refusal(trusted, headers, **options) -> str:
    """Return why the headers are refused, or an empty string if they are accepted."""
    try:
        verify(trusted, headers, **options)
    except InvalidHeader as error:
        return str(error)
    return ""


def signed(header: Header, signers=OLD) -> list[tuple[Header, Certificate]]:
    return [(header, certify(header, signers))]


def chain_of(length: int, **rules) -> SignedChain:
    chain = SignedChain(OLD, **rules)
    for _ in range(length):
        chain.append()
    return chain


def changed_chain() -> SignedChain:
    """Return four blocks. Block 2 replaces all validators."""
    chain = chain_of(1)
    chain.append(next_powers=NEW)
    chain.append()
    chain.append()
    return chain


def tip(chain: SignedChain) -> TrustedHeader:
    return TrustedHeader(chain.headers()[-1][0], chain.state.validators)


# --- Following a chain ------------------------------------------------------------------------------------------------


def test_the_result_is_the_last_header_with_the_validators_after_it():
    chain = changed_chain()
    assert verify(chain.genesis, iter(chain.headers())) == tip(chain)
    assert verify(chain.genesis, chain.headers(1)).validators == validator_set(OLD)
    assert verify(chain.genesis, chain.headers(1, 2)).validators == validator_set(NEW)


def test_a_change_of_the_validators_is_followed():
    chain = changed_chain()
    assert not refusal(chain.genesis, chain.headers())


def test_heights_without_a_change_may_be_skipped():
    chain = changed_chain()
    assert not refusal(chain.genesis, chain.headers(2, 4))


def test_a_hot_swap_may_be_skipped():
    chain = chain_of(1)
    chain.append(next_engine=EngineChoice("not installed"))
    chain.append()
    assert not refusal(chain.genesis, chain.headers(1, 3))


def test_a_change_of_the_validators_cannot_be_skipped():
    chain = changed_chain()
    assert "next_validators" in refusal(chain.genesis, chain.headers(1, 3))


def test_verification_resumes_from_each_result():
    chain = changed_chain()
    trusted = chain.genesis
    for pair in chain.headers():
        trusted = verify(trusted, [pair])
    assert trusted == tip(chain)


def test_without_headers_a_trusted_header_is_returned():
    trusted = tip(chain_of(1))
    assert verify(trusted, []) == trusted


def test_the_genesis_alone_is_not_a_result():
    assert "no header" in refusal(chain_of(0).genesis, [])


# --- Headers ----------------------------------------------------------------------------------------------------------


def test_a_header_of_another_chain_is_refused():
    chain = chain_of(0)
    header = chain.draft(chain_id="other").header
    assert "chain 'other'" in refusal(chain.genesis, [(header, certify(header, OLD, "test"))])


def test_the_height_must_advance():
    chain = chain_of(2)
    for height in 2, 1:
        rival = signed(chain.draft(height=height).header)
        assert "not later" in refusal(tip(chain), rival)
        assert "not later" in refusal(chain.genesis, chain.headers() + rival)


def test_the_time_must_advance():
    chain = chain_of(1)
    for trusted, before in (tip(chain), []), (chain.genesis, chain.headers()):
        assert "not later" in refusal(trusted, before + signed(chain.draft(time_ms=chain.state.time_ms).header))
        assert not refusal(trusted, before + signed(chain.draft(time_ms=chain.state.time_ms + 1).header))


def test_the_next_header_must_name_the_trusted_one_as_its_parent():
    chain = chain_of(1)
    orphan = signed(chain.draft(parent_hash=bytes(32)).header)
    assert "another parent" in refusal(tip(chain), orphan)
    assert "another parent" in refusal(chain.genesis, chain.headers() + orphan)


def test_the_first_header_must_name_the_genesis_as_its_parent():
    chain, other = chain_of(1, initial_height=100), chain_of(0, initial_height=100, empty_blocks=True)
    assert not refusal(chain.genesis, chain.headers())
    assert "another parent" in refusal(other.genesis, chain.headers())


def test_a_header_must_name_the_trusted_validators():
    chain = chain_of(0)
    header = chain.draft(validators_hash=validator_set(NEW).hash).header
    assert "its validators" in refusal(chain.genesis, signed(header, OLD))


def test_new_validators_cannot_certify_their_own_appointment():
    chain = chain_of(0)
    assert "certificate is invalid" in refusal(
        chain.genesis, signed(chain.draft(next_validators=validator_set(NEW)).header, NEW)
    )


def test_old_validators_cannot_certify_a_block_after_a_change():
    chain = changed_chain()
    assert "certificate is invalid" in refusal(chain.genesis, chain.headers() + signed(chain.draft().header, OLD))


def test_a_certificate_for_another_block_is_refused():
    chain = chain_of(0)
    certificate = certify(chain.draft(b"other").header, OLD)
    assert "another block" in refusal(chain.genesis, [(chain.draft().header, certificate)])


def test_a_certificate_for_another_height_is_refused():
    chain = chain_of(0)
    header = chain.draft().header
    votes = [(public_key(n), signing_key(n).sign(signed_bytes("vote", "test", 2, header.hash))) for n in OLD]
    assert "another block" in refusal(chain.genesis, [(header, Certificate(2, header.hash, tuple(sorted(votes))))])


def test_a_certificate_covers_every_field_of_the_header():
    chain = chain_of(0)
    header = chain.draft(height=5).header
    changes = {
        "chain_id": "other",
        "height": 6,
        "engine_version": "2",
        "time_ms": header.time_ms + 1,
        **dict.fromkeys(("proposer", "parent_hash", "payload_hash", "consensus_hash"), bytes(32)),
        **dict.fromkeys(("app_hash", "validators_hash", "state_hash"), bytes(32)),
        **dict.fromkeys(("engine", "next_engine"), EngineChoice("other")),
        "next_validators": validator_set(NEW),
    }
    assert set(changes) == set(Header.__struct_fields__)
    assert not refusal(chain.genesis, signed(header))
    for name, value in changes.items():
        assert replace(header, **{name: value}).hash != header.hash, name


# --- Certificates -----------------------------------------------------------------------------------------------------


def refusal_of_votes(edit, signers=OLD) -> str:
    """Verify a first header whose votes a function has edited."""
    chain = chain_of(0)
    [(header, certificate)] = signed(chain.draft().header, signers)
    return refusal(chain.genesis, [(header, replace(certificate, votes=tuple(edit(certificate.votes))))])


def test_exactly_two_thirds_of_the_power_are_not_enough():
    chain = SignedChain({1: 2**59, 2: 2**58 - 1, 3: 1})
    assert "two thirds" in refusal(chain.genesis, signed(chain.draft().header, (1,)))
    assert not refusal(chain.genesis, signed(chain.draft().header, (1, 3)))


def test_power_counts_and_not_the_number_of_signers():
    chain = SignedChain({1: 7, 2: 1, 3: 1, 4: 1})
    assert "two thirds" in refusal(chain.genesis, signed(chain.draft().header, (2, 3, 4)))
    assert not refusal(chain.genesis, signed(chain.draft().header, (1,)))


def test_a_certificate_without_votes_is_refused():
    assert "two thirds" in refusal_of_votes(lambda votes: ())


def test_a_repeated_signer_is_refused():
    assert "distinct" in refusal_of_votes(tuple, (1, 1, 2, 3))


def test_unsorted_signers_are_refused():
    assert "ascending" in refusal_of_votes(reversed)


def test_a_foreign_signer_is_refused():
    assert "distinct validators" in refusal_of_votes(tuple, (1, 2, 3, 5))


def test_a_forged_vote_is_refused():
    assert "signature" in refusal_of_votes(lambda votes: [(votes[0][0], votes[1][1]), *votes[1:]], (1, 2, 3))


def test_a_forged_surplus_vote_is_refused():
    assert "signature" in refusal_of_votes(lambda votes: [*votes[:3], (votes[3][0], votes[0][1])])


def test_votes_for_another_chain_are_refused():
    chain = chain_of(0)
    header = chain.draft().header
    assert "signature" in refusal(chain.genesis, [(header, certify(header, OLD, "other"))])


def test_proposals_are_not_votes():
    data = signed_bytes("proposal", "test", 1, chain_of(0).draft().hash)
    assert "signature" in refusal_of_votes(lambda _: sorted((public_key(n), signing_key(n).sign(data)) for n in OLD))


# --- Malformed input --------------------------------------------------------------------------------------------------


def test_a_certified_header_beyond_the_limits_is_refused():
    chain = chain_of(0)
    assert "malformed" in refusal(chain.genesis, signed(chain.draft(app_hash=bytes(65)).header))


def test_a_header_that_cannot_be_encoded_is_refused():
    chain = chain_of(1)
    [(header, certificate)] = chain.headers()
    wrong_types = {"height": "1"}, {"height": 1.0}, {"app_hash": ""}, {"app_hash": None}, {"chain_id": "\ud800"}
    for changes in {"height": -1}, {"height": 2**64}, {"time_ms": 2**64}, {"parent_hash": b""}, *wrong_types:
        assert "malformed" in refusal(chain.genesis, [(replace(header, **changes), certificate)])


def test_a_certificate_beyond_the_limits_is_refused():
    assert "malformed" in refusal_of_votes(lambda votes: votes * 65)


def test_keys_and_signatures_of_the_wrong_length_are_refused():
    for length in 0, 31, 63, 65, 168, 1_000:
        assert refusal_of_votes(lambda votes, n=length: [(key, (signature * 16)[:n]) for key, signature in votes])
        assert refusal_of_votes(lambda votes, n=length: [((key * 32)[:n], signature) for key, signature in votes])


# --- Trusted headers and the trust period -----------------------------------------------------------------------------


def test_a_trusted_header_needs_the_validators_that_it_names():
    header = chain_of(0).draft().header
    TrustedHeader(header, validator_set(OLD))
    with pytest.raises(InvalidHeader):
        TrustedHeader(header, validator_set(OLD | {1: 2}))


def test_a_trusted_header_with_a_change_needs_the_next_validators():
    header = chain_of(0).draft(next_validators=validator_set(NEW)).header
    with pytest.raises(InvalidHeader):
        TrustedHeader(header, validator_set(OLD))
    TrustedHeader(header, validator_set(NEW))


def test_a_trusted_header_needs_a_trust_period():
    with pytest.raises(ConfigurationError):
        verify(tip(chain_of(1)), [], trust_period=None)


def test_the_genesis_needs_no_trust_period():
    chain = chain_of(1)
    assert not refusal(chain.genesis, chain.headers(), trust_period=None, now=START + 10_000 * DAY)


def test_trust_lasts_until_the_last_millisecond_of_the_period():
    assert not refusal(tip(chain_of(1)), [], now=START + timedelta(seconds=1) + DAY - MILLISECOND)


def test_trust_expires_at_the_end_of_the_period():
    with pytest.raises(TrustExpired):
        verify(tip(chain_of(1)), [], now=START + timedelta(seconds=1) + DAY)


def test_a_fresh_header_does_not_renew_expired_trust():
    chain = chain_of(1)
    fresh = chain.draft(time_ms=START_MS + 2 * DAY // MILLISECOND).header
    with pytest.raises(TrustExpired):
        verify(tip(chain), signed(fresh), now=START + 2 * DAY)


def test_a_trust_period_also_applies_to_the_genesis():
    chain = chain_of(1)
    with pytest.raises(TrustExpired):
        verify(chain.genesis, chain.headers(), now=START + DAY)


def test_the_current_time_defaults_to_the_system_clock():
    now_ms = round(datetime.now(UTC).timestamp() * 1_000)
    assert not refusal(tip(chain_of(1, time_ms=now_ms)), [], now=None)
    with pytest.raises(TrustExpired):
        verify(tip(chain_of(1, time_ms=now_ms - 2 * DAY // MILLISECOND)), [], now=None)


def test_a_long_range_fork_is_refused_from_a_fresh_trusted_header():
    chain, fork = changed_chain(), chain_of(6)
    assert not refusal(chain.genesis, fork.headers(), trust_period=None)
    assert refusal(tip(chain), fork.headers(5))
    assert refusal(tip(chain), fork.headers(6))
    assert refusal(tip(chain), signed(chain.draft().header, OLD))
