"""Only certified results are committed: the rules of certificates, blocks and epochs in `chain/formats`."""

from tests.chain import test_block_rules as blocks
from tests.chain.formats import test_extensions as extensions
from tests.chain.protocol import test_execution as execution
from tests.chain.protocol.epoch import test_ordering as ordering
from tests.chain.protocol.finality import test_votes as votes
from tests.mutants.chain.rules import broken, by
from tests.mutants.runner import answering, rewriting

_INVALID = blocks.test_an_invalid_block_gets_no_vote_although_the_engine_decides_it


def _without_signatures(original):
    def certificate_problem(certificate, genesis_hash, validators, verify):
        return original(certificate, genesis_hash, validators, lambda key, data, signature: True)

    return certificate_problem


def _for_any_genesis(original):
    def certificate_problem(certificate, genesis_hash, validators, verify):
        return original(certificate, certificate.result.genesis_hash, validators, verify)

    return certificate_problem


def _has_two_thirds(validators, keys):
    powers = validators.powers
    return 3 * sum(powers.get(key, 0) for key in set(keys)) >= 2 * sum(powers.values())


MUTANTS = (
    broken(
        "a certificate's votes are verified",
        "formats.block:certificate_problem",
        _without_signatures,
        votes.test_a_collectors_certificate_is_verified,
        "another result",
    ),
    broken(
        "a certificate names the genesis",
        "formats.block:certificate_problem",
        _for_any_genesis,
        votes.test_a_collectors_certificate_is_verified,
        "another genesis",
    ),
    broken(
        "a certificate needs more than two thirds",
        "formats.validator_set:ValidatorSet.is_supermajority",
        by(_has_two_thirds),
        votes.test_two_thirds_of_the_power_are_not_enough,
    ),
    broken(
        "a majority does not certify the exit from its epoch",
        "formats.validator_set:ValidatorSet.is_quorum",
        lambda original: lambda validators, keys, following=None: original(validators, keys),
        votes.test_a_block_that_leads_into_or_out_of_a_two_thirds_epoch_needs_two_thirds,
    ),
    broken(
        "a vote covers the genesis",
        "formats.block:vote_bytes",
        lambda original: lambda genesis_hash, height, result_hash: original(b"", height, result_hash),
        _INVALID,
        "evidence from another chain",
    ),
    broken(
        "a block keeps the rules of the chain",
        "formats.state:block_problem",
        answering(None),
        _INVALID,
        "a forged surplus vote",
    ),
    broken(
        "evidence is signed by the offender",
        "formats.state:proves_equivocation",
        answering(True),
        _INVALID,
        "forged evidence",
    ),
    broken(
        "a swap needs the requests of more than two thirds",
        "formats.state:requests_problem",
        answering(None),
        blocks.test_the_rules_alone_refuse_too_few_requests,
    ),
    broken(
        "new validators end the epoch",
        "formats.state:ends_epoch",
        by(lambda block, result: block.header.ends_term),
        execution.test_nothing_is_executed_after_the_last_block_of_an_epoch,
        "validators",
    ),
    broken(
        "the old validators certify an epoch's last block",
        "formats.handoff:Handoff.signers_of",
        by(lambda handoff, height: handoff.validators),
        blocks.test_the_certificate_before_an_epoch_is_that_of_the_former_validators,
    ),
    broken(
        "an engine's signature counts in one epoch",
        "formats.handoff:Handoff.domain",
        by(lambda handoff, engine_version: handoff.result.genesis_hash + bytes(40)),
        ordering.test_an_engines_signature_is_void_in_the_next_term,
    ),
    broken(
        "a payload's extensions are signed",
        "formats.extensions:checked_extensions",
        lambda original: lambda data, result, verify: original(data, result, lambda key, signed, signature: True),
        extensions.test_any_other_set_is_refused,
        (2, 3),
        {"height": 8},
        "has not signed",
    ),
    broken(
        "a payload's extensions are a quorum's",
        "formats.extensions:checked_extensions",
        rewriting("not validators.quorum.is_quorum(indices)", "False"),
        extensions.test_any_other_set_is_refused,
        (0, 1, 2),
        {},
        "not those of a quorum",
    ),
)
