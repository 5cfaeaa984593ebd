"""The handshake: which peers are accepted, which are refused, and the reason that both sides get."""

import itertools

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.authority import Authority, Grant
from bftkit.core.membership import Member
from bftkit.errors import ConfigurationError, HandshakeRefused, WireError
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import FrameDecoder, FrameType, encode_frame
from bftkit.protocol.wire.handshake import (
    REVOKED,
    UNTRUSTED,
    WRONG_KEY,
    ChannelIdentity,
    Handshake,
    LocalIdentity,
    PeerIdentity,
    refuse_frame,
)
from bftkit.protocol.wire.shared_settings import SHOWN_VALUE_BYTES, SKIP_SETTING, shown_settings

KEYS = {name: SigningKey(bytes([number]) * 32) for number, name in enumerate(("n0", "n1", "n2", "client", "admin"), 1)}
MEMBERS = {name: KEYS[name].public_key for name in ("n0", "n1", "n2")}
SETTINGS = {"max_batch_bytes": b"1", "window": b"2", "view_timeout_ms": b"3"}
CERTIFICATES = {name: name.encode().ljust(32, b"-") for name in KEYS}
ACME, DARK = Authority("acme", (b"a" * 32,)), Authority("dark", (b"d" * 32,))


def identity(owner, **changes):
    fields = {
        "cluster": "c",
        "role": "peer",
        "name": owner,
        "key": KEYS[owner],
        "nonce": owner.encode().ljust(32, b"."),
        "genesis": b"g" * 32,
        "epoch": 3,
        "config_digest": b"d" * 32,
        "config": shown_settings(SETTINGS),
        "certificate_digest": CERTIFICATES[owner],
        "authorities": (ACME, DARK),
        "replicas": tuple(Member(name, key, authority="acme") for name, key in MEMBERS.items()),
    }
    return LocalIdentity(**(fields | changes))


def channel(name, role="node", authority="acme", issuer=ACME.keys[0]):
    return ChannelIdentity(Grant(authority, issuer, role, name, b"k" * 32, 1), CERTIFICATES[name])


IMPERSONATED = channel("n2")


def side(local, initiator, other, **changes):
    return Handshake(local, **({"initiator": initiator, "members": MEMBERS, "channel": other} | changes))


def pair(initiator=None, responder=None, **responder_changes):
    """Return both sides of n0 dialling n1."""
    return (
        side(initiator or identity("n0"), True, channel("n1")),
        side(responder or identity("n1"), False, channel("n0"), **responder_changes),
    )


def frames_of(encoded):
    return FrameDecoder().feed(b"".join(encoded))


def run(initiator, responder):
    """Exchange frames between both sides until neither sends any; return all of them."""
    carried = []
    to_responder, to_initiator = frames_of(initiator.start()), frames_of(responder.start())
    while to_responder or to_initiator:
        carried += to_responder + to_initiator
        answers = [out for frame in to_responder for out in responder.receive(frame)]
        to_responder = frames_of([out for frame in to_initiator for out in initiator.receive(frame)])
        to_initiator = frames_of(answers)
    return carried


def assert_refused(initiator, responder, reason, key="", refuser="responder"):
    """Check that both sides fail, one with the reason and the other with the reason that it received."""
    carried = run(initiator, responder)
    here, there = (responder, initiator) if refuser == "responder" else (initiator, responder)
    with pytest.raises(HandshakeRefused, match=reason) as refused:
        _ = here.result
    with pytest.raises(HandshakeRefused, match="the other side refused: ") as told:
        _ = there.result
    assert refused.value.reason in told.value.reason
    assert (refused.value.key, told.value.key) == (key, key)
    assert carried[-1].type is FrameType.REFUSE


def test_two_members_authenticate_each_other():
    initiator, responder = pair()
    carried = run(initiator, responder)
    assert initiator.result == PeerIdentity(
        "peer",
        "n1",
        KEYS["n1"].public_key,
        3,
        certificate_digest=channel("n1").certificate_digest,
        grant=channel("n1").grant,
    )
    assert responder.result == PeerIdentity(
        "peer",
        "n0",
        KEYS["n0"].public_key,
        3,
        certificate_digest=channel("n0").certificate_digest,
        grant=channel("n0").grant,
    )
    assert [frame.type.name for frame in carried] == ["HELLO", "HELLO", "PROOF", "PROOF"]


def test_two_members_authenticate_each_other_without_tls():
    initiator = side(identity("n0", certificate_digest=b""), True, None)
    responder = side(identity("n1", certificate_digest=b""), False, None)
    run(initiator, responder)
    assert (initiator.result.name, responder.result.name) == ("n1", "n0")


@pytest.mark.parametrize(("role", "name"), [("client", "client"), ("admin", "admin")])
@pytest.mark.parametrize("genesis", [b"", b"g" * 32])
def test_a_client_needs_no_membership_and_no_genesis(role, name, genesis):
    local = identity(name, role=role, genesis=genesis, config=(), config_digest=b"", epoch=0)
    initiator = side(local, True, channel("n1"))
    responder = side(identity("n1"), False, channel(name, role), accepted_roles=frozenset({role}))
    run(initiator, responder)
    assert responder.result == PeerIdentity(
        role,
        name,
        KEYS[name].public_key,
        0,
        certificate_digest=local.certificate_digest,
        grant=channel(name, role).grant,
    )


def test_an_observer_has_a_certificate_of_its_own_role_and_no_membership():
    initiator = side(identity("n2", role="observer"), True, channel("n1"))
    members = {"n0": MEMBERS["n0"], "n1": MEMBERS["n1"]}
    responder = side(
        identity("n1"),
        False,
        channel("n2", "observer"),
        members=members,
        accepted_roles=frozenset({"peer", "observer"}),
    )
    run(initiator, responder)
    assert responder.result.role == "observer"


def test_an_observers_certificate_does_not_make_a_member():
    initiator, responder = (
        side(identity("n2"), True, channel("n1")),
        side(identity("n1"), False, channel("n2", "observer")),
    )
    assert_refused(initiator, responder, "a certificate for role 'observer' cannot be used as 'peer'")


def test_an_observer_under_a_members_name_needs_the_members_key():
    initiator = side(identity("n2", role="observer", key=KEYS["client"]), True, channel("n1"))
    responder = side(identity("n1"), False, channel("n2", "observer"), accepted_roles=frozenset({"observer"}))
    assert_refused(initiator, responder, "public key mismatch for 'n2'", WRONG_KEY)


def test_replicas_of_different_epochs_connect_with_different_settings():
    initiator, responder = pair(identity("n0", epoch=2, config=shown_settings({"window": b"9"})))
    run(initiator, responder)
    assert responder.result.epoch == 2


@pytest.mark.parametrize("epoch", [2, 3])
def test_replicas_that_skip_other_commands_refuse_each_other_in_every_epoch(epoch):
    config = shown_settings({**SETTINGS, SKIP_SETTING: b"7/0"})
    initiator, responder = pair(identity("n0", epoch=epoch, config=config))
    named = "node.skip: n1 has nothing, n0 has 7/0"
    assert_refused(initiator, responder, "the members would not execute the same commands", named)
    initiator, responder = pair(identity("n0", epoch=epoch, config=config), identity("n1", config=config))
    run(initiator, responder)
    assert responder.result.epoch == epoch


REFUSALS = [
    pytest.param({"cluster": "other"}, "cluster 'other'; this is cluster 'c'", "", id="cluster"),
    pytest.param({"genesis": b"h" * 32}, "another genesis", "", id="genesis"),
    pytest.param(
        {"genesis": b"h" * 32, "config": shown_settings(SETTINGS | {"window": b"9"})},
        "another genesis",
        "window: n1 has 2, n0 has 9",
        id="genesis and what differs in it",
    ),
    pytest.param(
        {"protocols": (5, 6)}, "version 4, but its peer speaks the newer version 5 to 6: upgrade n1", "", id="newer"
    ),
    pytest.param(
        {"protocols": (3, 3)},
        "version 4, but its peer speaks the older version 3: no release speaks both",
        "",
        id="older",
    ),
    pytest.param({"genesis": b""}, "another genesis: none", "", id="peer without genesis"),
    pytest.param({"role": "client"}, "role 'client' is not accepted", "role", id="client on the peer port"),
    pytest.param({"name": "n2"}, "issued to 'n0', presented by 'n2'", "", id="another member's name"),
    pytest.param({"name": "n9"}, "issued to 'n0', presented by 'n9'", "", id="an unknown name"),
    pytest.param({"key": KEYS["n2"]}, "public key mismatch for 'n0'", WRONG_KEY, id="another member's key"),
    pytest.param({"key": KEYS["n1"]}, "duplicate key", "", id="the receiver's key"),
    pytest.param({"certificate_digest": b"x" * 32}, "does not match the TLS certificate", "", id="certificate"),
    pytest.param({"certificate_digest": b""}, "does not match the TLS certificate", "", id="no certificate"),
    pytest.param(
        {"config": shown_settings(SETTINGS | {"window": b"9"})},
        "the settings of epoch 3 differ",
        "window: n1 has 2, n0 has 9",
        id="setting",
    ),
    pytest.param(
        {"config": shown_settings({**SETTINGS, "window": b"9", "extra": b"4"})},
        "the settings of epoch 3 differ",
        "extra: n1 has nothing, n0 has 4; window: n1 has 2, n0 has 9",
        id="two settings",
    ),
    pytest.param(
        {"config": ()},
        "differ",
        "max_batch_bytes: n1 has 1, n0 has nothing; view_timeout_ms: n1 has 3, n0 has nothing; "
        "window: n1 has 2, n0 has nothing",
        id="no settings",
    ),
    pytest.param({"config_digest": b"e" * 32}, "differ", "config_digest", id="config digest alone"),
]


@pytest.mark.parametrize(("changes", "reason", "key"), REFUSALS)
def test_the_responder_refuses(changes, reason, key):
    initiator, responder = pair(identity("n0", **changes))
    assert_refused(initiator, responder, reason, key)


def test_the_initiator_refuses_a_key_that_is_not_registered():
    initiator, responder = pair(responder=identity("n1", key=KEYS["n2"]))
    assert_refused(initiator, responder, "public key mismatch for 'n1'", WRONG_KEY, refuser="initiator")
    assert (initiator.is_key_refused, responder.is_key_refused) == (False, True)


@pytest.mark.parametrize(("reason", "key"), [("any words", WRONG_KEY), ("public key mismatch for 'n0'", "")])
def test_only_the_refusal_code_marks_a_key_as_refused(reason, key):
    initiator, _ = pair()
    initiator.receive(*frames_of([refuse_frame(reason, key)]))
    assert initiator.is_key_refused == bool(key)


def test_the_initiator_refuses_another_member_than_it_dialled():
    initiator = side(identity("n0"), True, channel("n1"), expected_name="n2")
    responder = side(identity("n1"), False, channel("n0"))
    assert_refused(initiator, responder, "peer name mismatch: expected 'n2', got 'n1'", refuser="initiator")


def test_a_valid_certificate_with_another_members_name_and_key_in_the_hello_is_refused():
    # n2 has a certificate and a key of its own, and claims to be n0.
    impostor = identity("n0", key=KEYS["n2"], certificate_digest=CERTIFICATES["n2"])
    initiator = side(impostor, True, channel("n1"))
    responder = side(identity("n1"), False, IMPERSONATED)
    assert_refused(initiator, responder, "issued to 'n2', presented by 'n0'")


def test_a_removed_member_is_refused():
    members = {name: MEMBERS[name] for name in ("n1", "n2")}
    initiator, responder = pair(members=members)
    assert_refused(initiator, responder, "'n0' is not a member of epoch 3")


@pytest.mark.parametrize("role", ["client", "admin"])
def test_a_clients_certificate_does_not_make_a_peer(role):
    initiator = side(identity("n0"), True, channel("n1"))
    responder = side(identity("n1"), False, channel("n0", role))
    assert_refused(initiator, responder, f"a certificate for role '{role}' cannot be used as 'peer'")


def test_a_nodes_certificate_does_not_make_an_admin():
    initiator = side(identity("n0", role="admin"), True, channel("n1"))
    responder = side(identity("n1"), False, channel("n0"), accepted_roles=frozenset({"admin"}))
    assert_refused(initiator, responder, "a certificate for role 'node' cannot be used as 'admin'")


def test_tls_on_one_side_only_is_refused():
    initiator = side(identity("n0"), True, None)
    responder = side(identity("n1"), False, None)
    assert_refused(initiator, responder, "without TLS")


def test_a_claimed_public_key_without_its_private_key_fails_at_the_proof():
    """Without TLS, an attacker may send n0's name and public key, but cannot sign with the key."""

    class WrongKey:
        public_key = KEYS["n0"].public_key
        sign = staticmethod(KEYS["n2"].sign)

    initiator = side(identity("n0", key=WrongKey(), certificate_digest=b""), True, None)
    responder = side(identity("n1", certificate_digest=b""), False, None)
    run(initiator, responder)
    with pytest.raises(HandshakeRefused, match="invalid signature on the handshake proof from 'n0'"):
        _ = responder.result


def test_a_small_order_key_is_refused():
    class WrongKey:
        public_key = b"\x01" + bytes(31)
        sign = staticmethod(lambda _: b"\x01" + bytes(63))

    local = identity("client", role="client", key=WrongKey())
    responder = side(identity("n1"), False, channel("client", "client"), accepted_roles=frozenset({"client"}))
    assert_refused(side(local, True, channel("n1")), responder, "small order")


def test_a_proof_cannot_be_replayed_to_its_author():
    initiator, responder = pair()
    (hello,) = frames_of(initiator.start())
    _, proof = frames_of(responder.receive(hello))
    responder.receive(proof)
    with pytest.raises(HandshakeRefused, match="invalid signature"):
        _ = responder.result


def test_the_same_side_of_two_handshakes_cannot_be_exchanged():
    """A proof made as initiator does not pass as a responder's, even over the same two hellos."""
    initiator, responder = pair()
    (hello,) = frames_of(initiator.start())
    answer, proof = frames_of(responder.receive(hello))
    initiator.receive(answer)
    (own_proof,) = frames_of(initiator.receive(proof))
    crossed = side(identity("n1"), True, channel("n0"))
    crossed.receive(hello)
    crossed.receive(own_proof)
    with pytest.raises(HandshakeRefused, match="invalid signature"):
        _ = crossed.result


def test_a_recorded_handshake_does_not_pass_a_second_time():
    initiator, responder = pair()
    recorded = [frame for frame in run(initiator, responder) if frame.type in (FrameType.HELLO, FrameType.PROOF)]
    again = side(identity("n1", nonce=b"fresh".ljust(32, b".")), False, channel("n0"))
    again.receive(recorded[0])
    again.receive(recorded[-1])
    with pytest.raises(HandshakeRefused, match="invalid signature"):
        _ = again.result


@pytest.mark.parametrize("place", range(2, 60, 7))
def test_a_modified_hello_is_detected(place):
    """A man in the middle who relays all frames cannot change the hellos."""
    initiator = side(identity("n0", certificate_digest=b""), True, None)
    responder = side(identity("n1", certificate_digest=b""), False, None)
    (hello,) = frames_of(initiator.start())
    changed = bytearray(hello.payload)
    changed[-place - 34] ^= 1  # within nonce or settings, in front of the public key
    frames = responder.receive(msgspec.structs.replace(hello, payload=bytes(changed)))
    for frame in frames_of(frames):
        initiator.receive(frame)
    assert initiator.failure is not None
    with pytest.raises(WireError):
        _ = initiator.result


def test_a_relay_with_its_own_certificate_is_detected():
    """n2 ends both TLS connections and relays the hellos of n0 and n1 unchanged."""
    initiator = side(identity("n0"), True, IMPERSONATED)
    responder = side(identity("n1"), False, IMPERSONATED)
    assert_refused(initiator, responder, "does not match the TLS certificate")


@pytest.mark.parametrize("version", [b"\x00\x00", b"\x00\x03", b"\x00\x05", b"\xff\xff", b"\x00", b""])
def test_another_protocol_version_is_refused_before_decoding(version):
    _, responder = pair()
    (frame,) = frames_of([b"".join(encode_frame(FrameType.HELLO, version))])
    (answer,) = frames_of(responder.receive(frame))
    assert answer.type is FrameType.REFUSE
    with pytest.raises(HandshakeRefused, match="protocol version"):
        _ = responder.result


@pytest.mark.parametrize(("ours", "theirs", "common"), [((1, 2), (2, 3), 2), ((1, 3), (1, 2), 2), ((1, 2), (1, 1), 1)])
def test_both_sides_use_the_highest_common_protocol_version(ours, theirs, common):
    initiator, responder = pair(identity("n0", protocols=ours), identity("n1", protocols=theirs))
    run(initiator, responder)
    assert (initiator.result.protocol, responder.result.protocol) == (common, common)


def test_an_attacker_cannot_force_an_older_protocol_version():
    initiator, responder = pair(identity("n0", protocols=(1, 2)), identity("n1", protocols=(1, 2)))

    def lowered(hello):
        return msgspec.structs.replace(hello, payload=b"\x00\x01\x00\x01" + hello.payload[4:])

    answer, proof = frames_of(responder.receive(lowered(frames_of(initiator.start())[0])))
    initiator.receive(lowered(answer))
    initiator.receive(proof)
    with pytest.raises(HandshakeRefused, match="invalid signature"):
        _ = initiator.result


@given(st.binary(max_size=300), st.sampled_from(FrameType), st.booleans())
def test_arbitrary_bytes_never_raise(payload, frame_type, after_hello):
    initiator, responder = pair()
    if after_hello:
        responder.receive(frames_of(initiator.start())[0])
    (frame,) = frames_of([b"".join(encode_frame(frame_type, payload[: 60 if frame_type <= 5 else 300]))])
    responder.receive(frame)
    assert responder.failure is not None


@given(st.binary(min_size=64, max_size=64))
def test_random_signatures_are_refused(signature):
    initiator, responder = pair()
    responder.receive(frames_of(initiator.start())[0])
    (frame,) = frames_of([b"".join(encode_frame(FrameType.PROOF, b"\x91\xc4\x40" + signature))])
    responder.receive(frame)
    assert isinstance(responder.failure, HandshakeRefused)


def test_a_second_hello_is_refused():
    initiator, responder = pair()
    (hello,) = frames_of(initiator.start())
    responder.receive(hello)
    responder.receive(hello)
    with pytest.raises(HandshakeRefused, match="unexpected HELLO"):
        _ = responder.result


def test_a_proof_before_the_hello_is_refused():
    _, responder = pair()
    (frame,) = frames_of([b"".join(encode_frame(FrameType.PROOF, b""))])
    responder.receive(frame)
    with pytest.raises(HandshakeRefused, match="unexpected PROOF"):
        _ = responder.result


def test_a_late_refusal_revokes_the_result():
    initiator, responder = pair()
    run(initiator, responder)
    for frame in frames_of([refuse_frame("no more places")]):
        assert initiator.receive(frame) == []
    with pytest.raises(HandshakeRefused, match="the other side refused: no more places"):
        _ = initiator.result


@pytest.mark.parametrize("payload", [b"", b"\x92\xa2\xff\xfe\xa0", b"\x92\xd9\xff"])
def test_an_undecodable_refusal_is_a_refusal(payload):
    initiator, _ = pair()
    (frame,) = frames_of([b"".join(encode_frame(FrameType.REFUSE, payload))])
    initiator.receive(frame)
    with pytest.raises(HandshakeRefused, match="without a readable reason"):
        _ = initiator.result


def test_the_text_of_a_refusal_is_sanitized():
    initiator, _ = pair()
    for frame in frames_of([refuse_frame("\x1b[2Jgone\n" + "x" * 10_000, "\x00key")]):
        initiator.receive(frame)
    with pytest.raises(HandshakeRefused) as caught:
        _ = initiator.result
    assert caught.value.reason.startswith("the other side refused: ?[2Jgone?x")
    assert len(caught.value.reason) < 500
    assert caught.value.key == "?key"


def test_no_result_before_the_end():
    initiator, _ = pair()
    assert not initiator.finished
    with pytest.raises(WireError, match="not finished"):
        _ = initiator.result


@pytest.mark.parametrize("changes", [{"nonce": b"short"}, {"name": ""}, {"epoch": -1}, {"genesis": bytes(33)}])
def test_an_invalid_hello_of_this_side_is_a_configuration_error(changes):
    with pytest.raises(ConfigurationError, match="invalid local name or settings"):
        side(identity("n0", **changes), True, channel("n1"))


def test_settings_are_listed_by_name():
    long = bytes(1000)
    listed = shown_settings({"b": b"1", "a": long, "c": long + b"2"})
    assert [key for key, _ in listed] == ["a", "b", "c"]
    assert listed[1][1] == b"1"
    assert listed[0][1] != listed[2][1]
    assert max(len(value) for _, value in listed) <= SHOWN_VALUE_BYTES


def test_the_signing_key_is_in_no_repr():
    assert KEYS["n0"].seed().hex() not in repr(identity("n0"))
    assert "key=<SigningKey" in repr(identity("n0"))


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "another"},
        {"genesis": b""},
        {"epoch": 4},
        {"config_digest": b"e" * 32},
        {"config": ()},
        {"nonce": b"another".ljust(32, b".")},
    ],
)
def test_a_proof_for_another_hello_is_refused(changes):
    """Each field that a client is free to choose is under its signature."""
    local = identity("client", role="client", certificate_digest=b"")
    options = {"accepted_roles": frozenset({"client"})}
    responder = side(identity("n1", certificate_digest=b""), False, None, **options)
    *_, proof = run(side(local, True, None), responder)
    assert responder.result.name == "client"

    changed = msgspec.structs.replace(local, **changes)
    again = side(identity("n1", certificate_digest=b""), False, None, **options)
    again.receive(frames_of(side(changed, True, None).start())[0])
    again.receive(proof)
    with pytest.raises(HandshakeRefused, match="invalid signature"):
        _ = again.result


def test_an_authority_cannot_vouch_for_the_member_of_another():
    for authority, reason in (("dark", "n1 belongs to acme"), ("acme", "not a key of acme")):
        initiator = side(identity("n0"), True, channel("n1", authority=authority, issuer=DARK.keys[0]))
        assert_refused(initiator, pair()[1], reason, UNTRUSTED, refuser="initiator")


def test_an_unknown_issuer_is_accepted_only_from_a_known_member_in_a_later_epoch():
    def accepts(local, **changes):
        initiator = side(local, True, channel("n1", issuer=b"n" * 32), checks_members=False)
        run(initiator, pair(responder=identity("n1", **changes))[1])
        return initiator.failure is None

    local = identity("n0")
    assert accepts(local, epoch=4)
    assert not accepts(local, epoch=3)
    assert not accepts(local, epoch=4, key=KEYS["client"])
    assert accepts(local.for_introduction(), epoch=4, key=KEYS["client"])
    assert not accepts(local.for_introduction(), epoch=3, key=KEYS["client"])


def test_only_the_dialled_member_can_report_a_revocation():
    own, local = channel("client", "client"), identity("client", role="client")
    for key in KEYS["n1"], KEYS["n2"]:
        reporter = identity("n1", key=key, revoked=frozenset({own.grant.digest()}))
        member = side(reporter, False, own, accepted_roles={"client"})
        answers = frames_of(member.receive(*frames_of(side(local, True, channel("n1")).start())))
        assert member.failure.key == REVOKED
        for frames in itertools.product(answers, repeat=3):
            client = side(local, True, channel("n1"), expected_name="n1")
            for frame in frames:
                client.receive(frame)
            is_proved = key is KEYS["n1"] and frames[0].type is FrameType.HELLO and len({f.type for f in frames}) == 3
            assert (getattr(client.failure, "key", "") == REVOKED) == is_proved
