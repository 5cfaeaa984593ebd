"""What a member says about other epochs is believed as far as it proves it."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bftkit.client.reconfigure import prepare
from bftkit.core.batch import BatchBody, decode_header, make_batch, parse_body
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.merkle import MerkleRoot
from bftkit.core.quorum import FaultModel
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.commands import AnyControl, encode_control
from bftkit.protocol.reconfig.epoch_chain import MAX_LINKS
from bftkit.protocol.wire.auth import verify
from bftkit.replication.replica.message_validation import REDUNDANT, validate_body, validate_message
from bftkit.replication.replica.messages import Commits, EpochTransitions, SnapshotAvailable
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.settings import ReplicaSettings
from tests.decoding import OUT_OF_BOUNDS, decoding_problem
from tests.replication.replica.epochs.changes import OPERATOR, SPECS, chain_from, change_of, governed, place, signed
from tests.replication.replica.parts import (
    KEYS,
    SIGNATURE,
    Note,
    Options,
    checkpoint_at,
    scripted_spec,
    settings_of,
)

FIRST = governed()
HERE = place(0, FIRST)
CHAIN = chain_from(FIRST, 3)
THERE = HERE.after(CHAIN[0].genesis(), SPECS["other"])


def certified(genesis: Genesis, position: int, signers: range = range(3)) -> CheckpointCertificate:
    checkpoint = checkpoint_at(position)
    return CheckpointCertificate(checkpoint, signed(genesis, genesis.config, checkpoint.statement(), signers))


def offer(genesis: Genesis, links=(), signers: range = range(3), epoch: int | None = None) -> SnapshotAvailable:
    epoch = genesis.config.epoch if epoch is None else epoch
    return SnapshotAvailable(certified(genesis, 40, signers), MerkleRoot(100, 10, bytes(32)), epoch, tuple(links))


def test_a_chain_is_believed_whose_first_links_are_known_here():
    assert validate_message(HERE, verify, 1, EpochTransitions(CHAIN)) == EpochTransitions(CHAIN)
    assert validate_message(THERE, verify, 1, EpochTransitions(CHAIN)) == EpochTransitions(CHAIN[1:]), (
        "links that cannot be verified are removed"
    )


def test_a_chain_that_begins_further_on_is_no_lie():
    """A replica broadcasts when it begins an epoch, and a receiver may be two epochs behind."""
    assert validate_message(HERE, verify, 1, EpochTransitions(CHAIN[1:])) is None
    assert validate_message(THERE, verify, 1, EpochTransitions(CHAIN[1:])) == EpochTransitions(CHAIN[1:])


LATER = CHAIN[1].genesis()
OFFERS = {
    "of this epoch": offer(FIRST),
    "of a later one, with what leads there": offer(LATER, CHAIN[:2]),
}


@pytest.mark.parametrize("message", OFFERS.values(), ids=OFFERS.keys())
def test_a_state_is_believed_that_members_of_its_epoch_certify(message):
    assert validate_message(HERE, verify, 1, message) == message


def test_proofs_of_an_epoch_that_is_not_the_own_are_left_to_others():
    entries = (CommitEntry(1, (), CommitProof(links=b"bad")),)
    assert validate_message(HERE, verify, 1, Commits(entries, 1, 1)) is None
    certificate = certified(FIRST, THERE.start - 1)
    earlier = replace(offer(FIRST), certificate=certificate)
    assert validate_message(THERE, verify, 1, earlier) == earlier
    assert validate_message(THERE, verify, 1, replace(earlier, epoch=-1)) is None
    assert validate_message(THERE, verify, 1, offer(FIRST)) is None, "it is not from before this epoch"
    with pytest.raises(MalformedMessage, match="a bad proof"):
        validate_message(HERE, verify, 1, Commits(entries, 1, 0))


TWICE = replace(CHAIN[0], successors=QuorumCertificate(CHAIN[0].certificate.statement, b"\xff\xff", ()))
REFUSED = {
    "a chain with a gap": (EpochTransitions((CHAIN[0], CHAIN[2])), "does not follow"),
    "a chain that is too long": (EpochTransitions((CHAIN[0],) * (MAX_LINKS + 1)), OUT_OF_BOUNDS),
    "invalid signers, where no other signature is needed": (EpochTransitions((TWICE,)), "unexpected successor"),
    "a state with half a digest": (replace(offer(FIRST), head=MerkleRoot(100, 10, bytes(31))), OUT_OF_BOUNDS),
    "a state of a later epoch than the chain leads to": (offer(LATER, CHAIN[:1]), "its transitions lead to"),
    "a state of an earlier epoch than the chain leads to": (offer(FIRST, CHAIN[:1]), "its transitions lead to"),
    "a state behind a broken chain": (offer(LATER, (CHAIN[0], CHAIN[0])), "does not follow"),
    "a later state that too few certify": (offer(LATER, CHAIN[:2], range(2)), "2 signatures, but needs 3"),
    "a later state certified in this epoch": (offer(FIRST, CHAIN[:2], epoch=2), "invalid signature"),
}


@pytest.mark.parametrize(("message", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_what_proves_nothing_is_refused(message, reason):
    if reason == OUT_OF_BOUNDS:
        assert decoding_problem(message)
        return
    with pytest.raises(MalformedMessage, match=reason):
        validate_message(HERE, verify, 1, message)


def test_a_chain_that_begins_behind_a_later_epoch_is_not_for_this_one():
    assert validate_message(HERE, verify, 1, offer(LATER, CHAIN[1:2])) is None


def test_an_offer_for_a_replica_that_has_lost_its_epochs_is_no_lie():
    """The sender leaves out the transitions that the receiver knew before its disk was replaced."""
    assert validate_message(HERE, verify, 1, offer(LATER)) is None


EARLIER = certified(FIRST, THERE.start - 1)
FORGERIES = {
    "no signatures": replace(EARLIER, certificate=None),
    "too few": certified(FIRST, EARLIER.position, range(2)),
    "those of another epoch": certified(THERE.genesis, EARLIER.position),
}


@pytest.mark.parametrize("certificate", FORGERIES.values(), ids=FORGERIES.keys())
def test_the_certificate_of_an_earlier_epoch_is_verified(certificate):
    """The receiver saves it and passes it on, even if f + 1 members offer the same checkpoint."""
    with pytest.raises(MalformedMessage):
        validate_message(THERE, verify, 1, replace(offer(FIRST), certificate=certificate))


def test_an_offer_of_an_earlier_epoch_brings_no_transitions():
    """A replica without a state would follow them."""
    invented = replace(CHAIN[1], certificate=CHAIN[0].certificate)
    with pytest.raises(MalformedMessage):
        validate_message(THERE, verify, 1, replace(offer(FIRST, (invented,)), certificate=EARLIER))


# --- Bodies ----------------------------------------------------------------------------------------------------------


def made(data=(b"\xc0",), count=1, *, origin=1, by=1, settings=HERE, **fields) -> BatchBody:
    return make_batch(settings.epoch, origin, data, count, signer=(settings.domain, KEYS[by].sign), **fields)


def control(command: AnyControl, count: int = 1, settings=HERE) -> BatchBody:
    return made([encode_control(command)] * count, count, control=True, settings=settings)


def relabelled(body: BatchBody, **fields) -> BatchBody:
    return parse_body(canonical(replace(decode_header(body.header), **fields)), body.blob)


GOOD = prepare(FIRST, change_of(FIRST), [OPERATOR])
AUTHORITY = replace(GOOD.request.authorization, signatures=(SIGNATURE,))
FORGED = replace(GOOD, request=replace(GOOD.request, authorization=AUTHORITY))


INVALID = {
    "unsigned": (make_batch(0, 1, [b"\xc0"], 1), "signature from its origin"),
    "in another member's name": (made(origin=2), "signature from its origin"),
    "with another number": (relabelled(made(), number=2), "signature from its origin"),
    "with another count": (relabelled(made(), count=2), "signature from its origin"),
    "with other requests": (parse_body(made().header, b"\x91\x01"), "signature from its origin"),
    "of another epoch": (relabelled(made(settings=THERE), epoch=0), "signature from its origin"),
    "no longer a control batch": (relabelled(control(GOOD), control=False), "signature from its origin"),
    "of no member": (made(origin=4, by=4), "not a member"),
    "too long": (made([bytes(HERE.limits.max_batch_bytes)]), "too large"),
    "too many requests": (made([b"\xc0"] * 200), "processing cost"),
    "too many commands": (made(count=1_000_000), "processing cost"),
    "a forged command": (control(FORGED), "control command has an invalid signature"),
    "two commands": (control(GOOD, 2), "one command for its epoch"),
    "no command": (made(control=True), "one command for its epoch"),
    "an unwanted change": (control(prepare(FIRST, change_of(FIRST, FIRST.config), [OPERATOR])), "the next epoch is 1"),
}


@pytest.mark.parametrize("sender", [1, 3], ids=["from its origin", "relayed"])
@pytest.mark.parametrize(("body", "reason"), INVALID.values(), ids=INVALID)
def test_a_batch_that_must_not_be_ordered_is_refused(body, reason, sender):
    with pytest.raises(MalformedMessage, match=reason):
        validate_body(HERE, verify, sender, body)


def test_a_signed_batch_is_taken_from_any_member_without_a_look_at_the_requests_of_clients():
    for body in (made(), control(GOOD)):
        assert validate_body(HERE, verify, 3, body) is body


def test_where_members_trust_each_other_a_batch_needs_no_signature():
    body = make_batch(0, 1, [b"\xc0"], 1)
    assert validate_body(settings_of(spec=scripted_spec(fault_model=FaultModel.CRASH)), verify, 1, body) is body


def test_a_batch_that_would_not_be_stored_costs_no_verification():
    assert validate_body(HERE, lambda *claim: pytest.fail("verified"), 1, made(), lambda *_: True) is REDUNDANT


def test_a_batch_of_a_later_epoch_waits_and_one_of_an_earlier_epoch_is_left_to_its_digest():
    assert validate_body(HERE, verify, 1, made(settings=THERE)) is None
    of_one_who_left = make_batch(0, 9, [b"x"], 1)
    assert validate_body(THERE, verify, 1, of_one_who_left) is of_one_who_left
    assert validate_body(THERE, verify, 1, of_one_who_left, lambda *_: True) is REDUNDANT


def test_a_command_of_an_earlier_epoch_is_refused_in_a_batch_of_this_one():
    with pytest.raises(MalformedMessage, match="one command for its epoch"):
        validate_body(THERE, verify, 1, control(GOOD, settings=THERE))


def test_an_engine_is_asked_about_messages_of_its_own_epoch_only():
    """The shell may still be in the epoch before; its messages mean nothing to the next engine."""
    asked = []

    def is_redundant(engine, sender, message) -> bool:
        asked.append((engine, sender, message))
        return True

    before = ReplicaSettings(0, replace(HERE.spec, is_redundant=is_redundant), FIRST, Options())
    now = before.after(CHAIN[0].genesis(), replace(SPECS["other"], is_redundant=is_redundant))
    replica = SimpleNamespace(context=SimpleNamespace(settings=now), host=SimpleNamespace(engine="the next engine"))
    says = partial(Replica.is_redundant, replica)
    assert validate_message(before, verify, 1, Note("a"), says) == Note("a")
    assert asked == []
    assert validate_message(now, verify, 1, Note("a"), says) is REDUNDANT
    assert asked == [("the next engine", 1, Note("a"))]
