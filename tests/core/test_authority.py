"""Grants bind a holder to one authority and one cluster."""

import pytest
from msgspec.structs import replace

from bftkit.core.authority import Authority, Grant

ACME, BOLT = Authority("acme", (b"a" * 32,)), Authority("bolt", (b"b" * 32,))
GRANT = Grant("acme", ACME.keys[0], "client", "shop", b"k" * 32, 1_000)


def test_an_authority_cannot_issue_a_grant_in_the_name_of_another():
    assert GRANT.has_issuer_in([ACME, BOLT])
    assert not replace(GRANT, issuer=BOLT.keys[0]).has_issuer_in([ACME, BOLT])


@pytest.mark.parametrize(
    "change",
    [
        {"authority": "bolt"},
        {"role": "admin"},
        {"name": "till"},
        {"public_key": b"x" * 32},
        {"expires_ms": 2_000},
        {"is_reader": True},
    ],
)
def test_the_signature_covers_every_right(change):
    assert replace(GRANT, **change).statement("net") != GRANT.statement("net")


def test_the_signature_covers_the_cluster():
    assert GRANT.statement("net") != GRANT.statement("other")
