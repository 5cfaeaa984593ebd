"""The test vector of the transaction format, which the page itself computes without bftkit."""

from bftkit import SigningKey
from bftkit.apps.replicated.node.transaction import check, sign
from tests.docs.pages import blocks_of, text_of


def test_the_library_accepts_and_reproduces_the_vector():
    (shown,) = blocks_of(text_of("docs/reference/transactions.md"), "text")
    data, genesis_hash = bytes.fromhex(shown), b"\x02" * 32
    assert sign(check(genesis_hash, data), SigningKey(b"\x01" * 32), genesis_hash) == data
