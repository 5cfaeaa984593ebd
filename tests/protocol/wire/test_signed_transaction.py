"""The transaction format matches its published test vectors."""

import json
from pathlib import Path

import pytest

from bftkit import SignedTransaction, SigningKey

_PAGE = Path(__file__).parents[3] / "docs/reference/transactions.md"
VECTORS = json.loads(_PAGE.read_text(encoding="utf-8").partition("```json")[2].partition("```")[0])


@pytest.mark.parametrize("vector", VECTORS)
def test_the_published_vectors(vector):
    lines = [str(vector[name]) for name in ("cluster_id", "signer", "nonce", "expires_ms", "method", "arguments")]
    data = "\n".join(["bftkit/transaction/2", *lines, vector["signature"]]).encode()
    transaction, key = SignedTransaction.decode(data), SigningKey(bytes.fromhex(vector["seed"]))
    assert (transaction.encode(), transaction.hash.hex()) == (data, vector["hash"])
    assert (transaction.signer, transaction.signature) == (key.public_key, key.sign(transaction.statement))
