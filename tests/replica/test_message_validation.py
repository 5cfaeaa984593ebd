"""What a member says about other epochs is believed as far as it proves it."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bftkit.client.reconfigure import prepare
from bftkit.core.batch import BatchBody, Flaw, make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.merkle import MerkleRoot
from bftkit.core.quorum import FaultModel
from bftkit.errors import MalformedMessage
from bftkit.execution.executor import Executor
from bftkit.reconfig.commands import AnyControl, encode_control
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.message_validation import REDUNDANT, validate_body, validate_message, validate_requests
from bftkit.replica.messages import MAX_LINKS, Commits, EpochTransitions, SnapshotAvailable
from bftkit.replica.replica import Replica
from bftkit.replica.settings import ReplicaSettings
from bftkit.wire.auth import verify
from tests.replica.epochs.changes import OPERATOR, SPECS, chain_from, change_of, governed, place, signed
from tests.replica.parts import (
    SIGNATURE,
    Journal,
    Note,
    Options,
    batch_of,
    body_of,
    checkpoint_at,
    envelope,
    open_session,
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
    assert validate_message(THERE, verify, 1, earlier) == earlier, "f + 1 equal offers will prove it"
    assert validate_message(THERE, verify, 1, replace(earlier, epoch=-1)) is None
    assert validate_message(THERE, verify, 1, offer(FIRST)) is None, "it is not from before this epoch"
    with pytest.raises(MalformedMessage, match="a bad proof"):
        validate_message(HERE, verify, 1, Commits(entries, 1, 0))


TWICE = replace(CHAIN[0], successors=QuorumCertificate(CHAIN[0].certificate.statement, b"\xff\xff", ()))
REFUSED = {
    "a chain with a gap": (EpochTransitions((CHAIN[0], CHAIN[2])), "does not follow"),
    "a chain that is too long": (EpochTransitions((CHAIN[0],) * (MAX_LINKS + 1)), "too many"),
    "invalid signers, where no other signature is needed": (EpochTransitions((TWICE,)), "signed twice"),
    "a state with half a digest": (replace(offer(FIRST), head=MerkleRoot(100, 10, bytes(31))), "malformed digest"),
    "a state of a later epoch to which nothing leads": (offer(LATER), "do not lead"),
    "a state of a later epoch than the chain leads to": (offer(LATER, CHAIN[:1]), "do not lead"),
    "a state of an earlier epoch than the chain leads to": (offer(FIRST, CHAIN[:1]), "do not lead"),
    "a state behind a broken chain": (offer(LATER, (CHAIN[0], CHAIN[0])), "does not follow"),
    "a later state that too few certify": (offer(LATER, CHAIN[:2], range(2)), "2 signatures where 3"),
    "a later state certified in this epoch": (offer(FIRST, CHAIN[:2], epoch=2), "is not valid"),
}


@pytest.mark.parametrize(("message", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_what_proves_nothing_is_refused(message, reason):
    with pytest.raises(MalformedMessage, match=reason):
        validate_message(HERE, verify, 1, message)


def test_a_chain_that_begins_behind_a_later_epoch_is_not_for_this_one():
    assert validate_message(HERE, verify, 1, offer(LATER, CHAIN[1:2])) is None


# --- Bodies ----------------------------------------------------------------------------------------------------------


def control(command: AnyControl, count: int = 1) -> BatchBody:
    return make_batch(command.epoch, 1, [encode_control(command)] * count, count, control=True)


GOOD = prepare(FIRST, change_of(FIRST), [OPERATOR])
AUTHORITY = replace(GOOD.request.authority, signatures=(SIGNATURE,))
FORGED = replace(GOOD, request=replace(GOOD.request, authority=AUTHORITY))


def test_a_control_batch_of_this_epoch_holds_one_command_that_may_be_ordered():
    assert validate_body(HERE, verify, control(GOOD), 0) == control(GOOD)
    with pytest.raises(MalformedMessage, match="signature in a control command"):
        validate_body(HERE, verify, control(FORGED), 0)
    with pytest.raises(MalformedMessage, match="one command of its epoch"):
        validate_body(HERE, verify, control(GOOD, 2), 0)
    with pytest.raises(MalformedMessage, match="one command of its epoch"):
        validate_body(HERE, verify, make_batch(0, 1, [b"\xc0"], 1, control=True), 0)
    unwanted = prepare(FIRST, change_of(FIRST, FIRST.config), [OPERATOR])
    with pytest.raises(MalformedMessage, match="the next one is 1"):
        validate_body(HERE, verify, control(unwanted), 0)


def test_a_command_of_an_earlier_epoch_may_stand_in_an_old_batch_and_pretends_to_be_of_no_other():
    assert validate_body(THERE, verify, control(FORGED), 0) == control(FORGED)
    with pytest.raises(MalformedMessage, match="one command of its epoch"):
        validate_body(THERE, verify, control(GOOD), 1)


def test_the_maker_of_a_batch_from_an_earlier_epoch_may_have_left():
    of_one_who_left = make_batch(0, 9, [b"x"], 1)
    assert validate_body(THERE, verify, of_one_who_left, 0) == of_one_who_left
    for body, epoch in ((of_one_who_left, 1), (make_batch(0, -1, [b"x"], 1), 0)):
        with pytest.raises(MalformedMessage, match="no member"):
            validate_body(THERE, verify, body, epoch)


def test_a_batch_of_clients_is_not_looked_into():
    body = make_batch(0, 1, [b"\xc0"], 1)
    assert validate_body(HERE, verify, body, 0) is body
    with pytest.raises(MalformedMessage, match="no member"):
        validate_body(HERE, verify, make_batch(0, 4, [b"\xc0"], 1), 0)


def test_a_batch_is_refused_that_no_proposal_could_name():
    large = make_batch(0, 1, [b"\xc0" * (HERE.limits.max_batch_bytes + 1)], 1)
    with pytest.raises(MalformedMessage, match="too large"):
        validate_body(HERE, verify, large, 0)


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


INVALID_BATCH = "a batch with a malformed request or an invalid signature of a client"


def test_a_member_verifies_the_requests_in_a_batch_that_its_maker_sends():
    """Later it would relay and propose the batch. What a proposal names is needed in any case."""
    settings, bodies = settings_of(), BodyIndex(0, 4)
    executor = Executor(Journal(), settings.genesis, verify)
    valid, forged = open_session(), replace(open_session(), nonce=b"x" * 16)
    sent, named, offered = (batch_of(valid, forged, origin=origin) for origin in (1, 2, 3))
    bodies.want((named.ref,), ())
    bodies.want_offered((offered.ref,), 1)

    def verdict(sender, body, settings=settings):
        try:
            checked = validate_requests(settings, verify, sender, body, bodies=bodies, is_signed=executor.is_signed)
        except MalformedMessage as error:
            return str(error)
        return "dropped" if checked is None else checked.flaw or "taken"

    assert verdict(1, batch_of(valid, origin=1)) == "taken"
    assert verdict(1, sent) == verdict(1, offered) == INVALID_BATCH
    assert verdict(1, body_of("no requests")) == INVALID_BATCH
    assert verdict(2, named) == verdict(3, named) == Flaw.EVIDENT
    assert verdict(3, sent) == "dropped", "a proposal that waits in the same queue could name it"
    bodies.record_commit(named.ref, 1)
    assert verdict(3, named) == "taken"
    assert verdict(1, sent, settings_of(spec=scripted_spec(fault_model=FaultModel.CRASH))) == "taken"


def test_an_offered_batch_is_taken_if_its_offerer_may_not_have_seen_the_flaw():
    """A faulty member can send wrongly signed commands to a correct one, and open their session afterwards."""
    settings, bodies = settings_of(), BodyIndex(0, 4)
    executor = Executor(Journal(), settings.genesis, verify)
    opening = batch_of(open_session())
    (opened,) = executor.execute(opening.ref, opening.blob, 1)
    forged = replace(envelope(opened.reply.session, 1, [b"x"]), signature=bytes(64))
    sent, named, offered = (batch_of(forged, origin=origin) for origin in (1, 2, 3))
    evident = batch_of(forged, replace(open_session(), nonce=b"x" * 16))
    bodies.want((named.ref,), ())
    bodies.want_offered((offered.ref, evident.ref), 1)
    check = partial(validate_requests, settings, verify, 1, bodies=bodies, is_signed=executor.is_signed)
    assert check(offered).flaw is None
    assert check(named).flaw is Flaw.IN_SESSION
    for body in (sent, evident):
        with pytest.raises(MalformedMessage, match=INVALID_BATCH):
            check(body)
