"""Proofs of another cluster's rows, verified against a trust anchor that the application stores."""

import json
from functools import cache

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit import (
    Cluster,
    CommandFailed,
    NotProved,
    Replicated,
    RowProof,
    Table,
    TrustAnchor,
    command,
    query,
)
from bftkit.admin import swap_engine
from bftkit.app.typed import row_proof
from bftkit.core.checkpoint import CheckpointCertificate
from tests.app.typed.test_row_proof import changed
from tests.replication.replica.epochs.changes import SPECS, chain_from, governed, link_from, replacing, signed

PATIENCE_S = 120
FIRST = governed()


class Bridge(Replicated):
    rows: Table[str, int]
    anchor: TrustAnchor | None = None

    @command
    def put(self, key: str, value: int) -> None:
        self.rows[key] = value

    @command
    def trust(self, anchor: TrustAnchor) -> None:
        self.anchor = anchor

    @command
    def advance(self, transition: bytes, fails: bool = False) -> int:
        self.anchor = row_proof.advance_anchor(self.anchor, transition)
        if fails:
            raise ValueError
        return self.anchor.epoch

    @command(open_to_all=True)
    def copy(self, proof: bytes) -> int | None:
        return self.peek(proof)

    @copy.check
    def is_proved(self, proof: bytes) -> None:
        self.peek(proof)

    @query
    def peek(self, proof: bytes) -> int | None:
        return RowProof.decode(proof, Bridge.rows).verify(self.anchor)


@pytest.mark.anyio
async def test_commands_checks_and_queries_verify_proofs_before_and_after_a_hot_swap():
    async with Cluster.in_memory(4, Bridge) as source, Cluster.in_memory(1, Bridge, engine="raft") as target:

        async def verified(proof):
            return [await target.within(PATIENCE_S).call(method, proof) for method in (Bridge.copy, Bridge.peek)]

        first = source.trust_anchor
        await source.within(PATIENCE_S).call(Bridge.put, "ann", 7)
        await target.call(Bridge.trust, first)
        early = (await source.prove(Bridge.rows, "ann", timeout=PATIENCE_S)).encode()
        assert await verified(early) == [7, 7]
        await swap_engine(source.nodes[0], "hotstuff")
        proof = await source.prove(Bridge.rows, "ann", timeout=PATIENCE_S)
        assert await verified(proof.encode()) == [7, 7]
        (transition,), rest = proof.split(first)
        with pytest.raises(CommandFailed):
            await target.call(Bridge.advance, transition, fails=True)
        assert await verified(early) == [7, 7], "neither verifying nor a failed command has advanced the anchor"
        assert await target.call(Bridge.advance, transition) == 1
        assert await verified(rest) == await verified(proof.encode()) == [7, 7]
        with pytest.raises(CommandFailed, match="NotProved"):
            await target.call(Bridge.peek, early)


@cache
def real_evidence():
    async def fetch():
        async with Cluster.in_memory(1, Bridge, engine="raft") as cluster:
            await cluster.call(Bridge.put, "ann", 7)
            return await cluster._prove_row(Bridge.rows.row_of("ann"), PATIENCE_S)

    return anyio.run(fetch)


def prove(links=(), *, first=FIRST, epoch=None, signers=None):
    """Sign one real state as a checkpoint of any epoch in any chain, by default the last."""
    before = links[:epoch]
    genesis = before[-1].genesis() if before else first
    roots = replace(real_evidence().checkpoint.checkpoint, position=genesis.start.position + 4)
    checkpoint = CheckpointCertificate(roots, signed(genesis, genesis.config, roots.statement(), signers))
    evidence = replace(real_evidence(), genesis=first, links=tuple(links), checkpoint=checkpoint)
    return RowProof(evidence, row_proof.table_field(Bridge.rows))


def verify(data, anchor):
    return RowProof.decode(data, Bridge.rows).verify(anchor)


@pytest.mark.full
def test_an_anchor_catches_up_with_hundreds_of_epochs_in_small_steps():
    links, anchor = chain_from(FIRST, 300), TrustAnchor.of(FIRST)
    transitions, rest = prove(links).split(anchor)
    assert max(map(len, (*transitions, rest))) < 4_096 < len(prove(links).encode()) / 100
    for transition in transitions:
        anchor = row_proof.advance_anchor(anchor, transition)
    assert (anchor, verify(rest, anchor)) == (TrustAnchor.of(FIRST, links), 7)
    assert prove(links).split(anchor) == ([], rest)


def test_a_transition_may_be_repeated_but_not_skipped():
    links, first = chain_from(FIRST, 3), TrustAnchor.of(FIRST)
    transitions, rest = prove(links).split(first)
    with pytest.raises(NotProved, match="starts in epoch 1, but the trust anchor has epoch 0"):
        row_proof.advance_anchor(first, transitions[1])
    anchor = row_proof.advance_anchor(row_proof.advance_anchor(first, transitions[0]), transitions[1])
    assert [row_proof.advance_anchor(anchor, each) for each in transitions[:2]] == [
        TrustAnchor.of(FIRST, links[:2])
    ] * 2
    with pytest.raises(NotProved, match="starts in epoch 3, but the trust anchor has epoch 2"):
        verify(rest, anchor)


def test_an_anchor_refuses_a_cluster_with_the_same_keys():
    restored = replace(FIRST, start=replace(FIRST.start, height=10**12), parent=FIRST.digest())
    anchor, proof = TrustAnchor.of(FIRST), prove(chain_from(restored, 1), first=restored)
    (transition,), _ = proof.split(TrustAnchor.of(restored))
    with pytest.raises(NotProved, match="another cluster"):
        row_proof.advance_anchor(anchor, transition)
    with pytest.raises(NotProved, match="another cluster"):
        proof.verify(anchor)


def test_a_transition_needs_the_signatures_of_a_quorum():
    anchor, link = TrustAnchor.of(FIRST), link_from(FIRST)
    unsigned = replace(link.certificate, signatures=link.certificate.signatures[::-1])
    for forged in (link_from(FIRST, signers=(0, 1)), replace(link, certificate=unsigned)):
        (transition,), _ = prove([forged]).split(anchor)
        with pytest.raises(NotProved, match="the transition to epoch 1"):
            row_proof.advance_anchor(anchor, transition)
        with pytest.raises(NotProved, match="the transition to epoch 1"):
            prove([forged]).verify(anchor)


def test_a_short_proof_needs_the_signatures_of_a_quorum():
    links = chain_from(FIRST, 1)
    anchor = TrustAnchor.of(FIRST, links)
    with pytest.raises(NotProved, match="sign"):
        verify(prove(links, signers=(0, 1)).split(anchor)[1], anchor)


def test_replaced_keys_can_neither_prove_a_row_nor_fork_the_anchor():
    links, fork = replacing(FIRST, 0), chain_from(FIRST, 5)
    anchor = TrustAnchor.of(FIRST, links)
    for forged in (prove(), prove(links, epoch=0), prove(fork)):
        with pytest.raises(NotProved, match=r"request a new proof|another cluster"):
            forged.verify(anchor)
    transitions, _ = prove(fork).split(TrustAnchor.of(FIRST))
    assert row_proof.advance_anchor(anchor, transitions[0]) == anchor
    with pytest.raises(NotProved, match="another cluster"):
        row_proof.advance_anchor(anchor, transitions[anchor.epoch])


def test_the_epochs_after_a_later_anchor_outdate_its_signers():
    first = governed(spec=SPECS["trusting"])
    links = chain_from(first, 1)
    links += replacing(links[0].genesis(), 0)
    anchor = TrustAnchor.of(first, links[:1])
    with pytest.raises(NotProved, match="has other keys"):
        prove(links, first=first, epoch=1).verify(anchor)
    assert prove(links, first=first).verify(anchor) == 7


def test_a_damaged_transition_is_refused_or_changes_nothing():
    links, anchor = chain_from(FIRST, 1), TrustAnchor.of(FIRST)
    (transition,), _ = prove(links).split(anchor)
    nested = msgspec.msgpack.encode([msgspec.Raw(b"\x91" * 5_000 + b"\0")] * 2)
    for data in (b"", nested, transition[:-1], transition + b"\0"):
        with pytest.raises(NotProved, match="malformed"):
            row_proof.advance_anchor(anchor, data)
    for at, byte in enumerate(transition):
        try:
            advanced = row_proof.advance_anchor(anchor, transition[:at] + bytes([byte ^ 1]) + transition[at + 1 :])
        except NotProved:
            continue
        assert advanced == TrustAnchor.of(FIRST, links)


@pytest.mark.full
def test_no_change_of_a_short_proof_proves_anything_false():
    links = chain_from(FIRST, 2)
    anchor, refused = TrustAnchor.of(FIRST, links), 0
    for document in changed(json.loads(prove(links).split(anchor)[1])):
        try:
            proof = RowProof.decode(json.dumps(document).encode(), Bridge.rows)
            assert proof.verify(anchor) == {"ann": 7}.get(proof.key)
        except NotProved:
            refused += 1
    assert refused > 100
