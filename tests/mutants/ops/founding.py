"""The rules by which an organization accepts its partners' files and a genesis, broken on purpose."""

from tests.mutants.runner import Mutant, fails, rewriting
from tests.ops import test_founding as tests

MUTANTS = [
    Mutant(
        "founding: keys need no proof",
        "Each key in public.toml has signed the file.",
        "bftkit.ops.identity:Identity.check",
        rewriting("if key and not verify(", "if False and not verify("),
        fails(tests.test_an_edited_file_is_refused, "call_key"),
    ),
    Mutant(
        "founding: the proofs do not cover the address",
        "The proofs cover the whole file.",
        "bftkit.ops.identity:Identity._statement",
        rewriting("self.address, ", ""),
        fails(tests.test_an_edited_file_is_refused, "address"),
    ),
    Mutant(
        "founding: two founders may have one name",
        "No founder can put its call key into another's account.",
        "bftkit.ops.founding:_require_distinct",
        rewriting('f"name {each.name}", ', ""),
        fails(tests.test_two_founders_share_nothing, "name"),
    ),
    Mutant(
        "founding: a founder does not look for its own keys",
        "A founder's own file is among those of the genesis.",
        "bftkit.ops.founding:make_genesis",
        rewriting("not in founders:", "is None:"),
        fails(tests.test_a_founder_notices_that_its_own_file_was_replaced),
    ),
    Mutant(
        "founding: any hash is the expected one",
        "A genesis with another hash than the expected one is not written.",
        "bftkit.cli.home.genesis:_require_hash",
        lambda _: lambda made, expected: None,
        fails(tests.test_another_hash_than_the_expected_one_writes_nothing),
    ),
]
