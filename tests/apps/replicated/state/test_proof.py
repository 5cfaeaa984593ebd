"""A proof shows the value of one key or its absence, and nothing else can be made of it."""

import tracemalloc
from contextlib import suppress
from hashlib import sha256
from unittest.mock import patch

import pytest

from bftkit.apps.replicated.state.nodes import HEADER, PIECE_BYTES, Ref, summary_of
from bftkit.apps.replicated.state.proof import prove_value, proved_value
from bftkit.errors import StateDamaged
from tests.apps.replicated.state.states import flipped, rows_with, sample

CONTENT = sample(400, has_pieces=True) | {b"empty": b"", b"one whole piece": bytes(PIECE_BYTES)}
ABSENT = [b"absent %d" % number for number in range(50)]


def prover(content):
    rows = rows_with(content)
    return rows.trees.application, lambda key: list(prove_value(rows.nodes, rows.trees.application, key))


@pytest.mark.parametrize("content", [{}, sample(1), sample(3, 4_000), CONTENT], ids=len)
def test_every_row_and_every_absence_is_proved(content):
    root, prove = prover(content)
    for key in (*content, *ABSENT):
        assert proved_value(root, key, prove(key)) == content.get(key)


def test_a_proof_of_a_row_shows_no_other_row_and_a_proof_of_absence_no_value():
    content = sample(40)
    _, prove = prover(content)
    for key in (*content, ABSENT[0]):
        shown = b"".join(prove(key))
        assert all(value[:16] not in shown for each, value in content.items() if each != key)
        assert key not in content or b"row 0" not in shown


def test_a_proof_of_absence_cannot_hide_a_key():
    root, prove = prover({b"ann": b"1", b"eve": b"2"})
    with pytest.raises(StateDamaged):
        proved_value(root, b"eve", [step.replace(b"eve", b"joe") for step in prove(b"bob")])


def test_the_proof_of_one_key_says_nothing_false_of_another():
    content = sample(40)
    root, prove = prover(content)
    for proof in map(prove, (*content, *ABSENT[:10])):
        for key in (*content, *ABSENT[:10]):
            with suppress(StateDamaged):
                assert proved_value(root, key, proof) == content.get(key)


def test_a_proof_of_another_state_is_refused():
    root, _ = prover(sample(3))
    with pytest.raises(StateDamaged):
        proved_value(root, b"a", prover(sample(3) | {b"a": b"forged"})[1](b"a"))


@pytest.mark.full
@pytest.mark.parametrize("key", [b"row 000007", b"long", ABSENT[0]])
def test_an_altered_proof_is_refused_or_says_the_same(key):
    root, prove = prover(CONTENT)
    proof = prove(key)
    for at, step in enumerate(proof):
        for wrong in (proof[:at], proof[:at] + proof[at + 1 :], [*proof[:at], step[:-1], *proof[at + 1 :]]):
            with suppress(StateDamaged):
                assert proved_value(root, key, wrong) == CONTENT.get(key)
        with pytest.raises(StateDamaged):
            proved_value(root, key, proof[:at])
        for place in range(0, len(step), 1 + len(step) // 300):
            with suppress(StateDamaged):
                altered = [*proof[:at], flipped(step, place, place % 8), *proof[at + 1 :]]
                assert proved_value(root, key, altered) == CONTENT.get(key)


@pytest.mark.parametrize(
    "leaf", [b"\xdd\xff\xff\xff\xff", b"\xdd\x01\x00\x00\x00", b"\x91" * 100_000, b"\x90", b"\xc1"], ids=range(5)
)
def test_a_hostile_leaf_is_refused_with_little_memory(leaf):
    root, prove = prover(sample(3))
    tracemalloc.start()
    try:
        with pytest.raises(StateDamaged):
            proved_value(root, b"a", [*prove(b"a")[:-1], leaf])
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_proof_of_a_long_row_hashes_each_ancestor_once():
    _, prove = prover({b"long": bytes(40 * PIECE_BYTES)})
    with patch("bftkit.apps.replicated.state.proof.summary_of", wraps=summary_of) as hashing:
        prove(b"long")
    assert 40 < hashing.call_count < 50


def test_a_row_cannot_be_declared_absent():
    rows = rows_with(content := sample(400))
    root, absences = rows.trees.application, {}
    for key in content:
        absences[prove_value(rows.nodes, root, key + b"!")] = key
    assert len(absences) > 10
    for proof in absences:  # the path to the row's own leaf, and those to all other leaves
        with pytest.raises(StateDamaged):
            proved_value(root, b"row 000123", proof)


def test_the_pieces_of_a_long_value_cannot_be_reordered():
    root, prove = prover({b"long": b"a" * PIECE_BYTES + b"b" * PIECE_BYTES + b"c"})
    proof = prove(b"long")
    length = len(proof) // 3
    with pytest.raises(StateDamaged):
        proved_value(root, b"long", proof[:length] + proof[2 * length :])


@pytest.mark.parametrize("summary", [b"", b"\x01", HEADER.pack(0, 0, 0, 0) + bytes(64), HEADER.pack(1, 65_535, 0, 0)])
def test_a_malformed_node_is_refused_although_its_digest_is_trusted(summary):
    for proof in ([summary, b"value"], [b"", summary, b"\x90"]):
        with pytest.raises(StateDamaged):
            proved_value(Ref(sha256(summary).digest(), 1), b"a", proof)
