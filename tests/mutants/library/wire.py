"""Frames, encodings and who is at the other end, broken on purpose."""

from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from bftkit.core.authority import Authority, Grant
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError, MalformedMessage, WireError
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.record import AddressRecord
from bftkit.protocol.wire.auth import SigningKey, check_signature_rules, verify
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import FrameDecoder, FrameType, frame_header
from bftkit.protocol.wire.handshake import ChannelIdentity, Handshake, LocalIdentity
from bftkit.replication.replica.messages import FetchCommits
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing, fails, rewriting
from tests.protocol.wire import test_auth
from tests.protocol.wire.test_auth import GROUP_ORDER


def _look_at_long_frames() -> str | None:
    """A vote that announces 64 MiB is refused before anything is kept for it."""
    header = bytearray(frame_header(FrameType.VOTE, 1))
    header[-4:] = (1 << 26).to_bytes(4, "big")
    decoder = FrameDecoder()
    try:
        decoder.feed(bytes(header))
    except WireError:
        return None
    return f"a header that announces 64 MiB is taken; {decoder.pending_bytes} bytes are held"


_KEYS = {name: SigningKey(bytes([number]) * 32) for number, name in enumerate(("n0", "n1", "stranger"), 1)}
_MEMBERS = {name: _KEYS[name].public_key for name in ("n0", "n1")}


def _digest(name: str) -> bytes:
    return name.encode().ljust(32, b"-")


def _channel(name: str) -> ChannelIdentity:
    return ChannelIdentity(Grant("acme", bytes(32), "node", name, bytes(32), 1), _digest(name))


def _any_encoding(original: Any) -> Any:
    return lambda self, data: self._decode(data)


def _look_at_second_encodings() -> str | None:
    """A message has one encoding: a number that is written longer than it needs to be is refused."""
    codec: Codec[FetchCommits] = Codec(FetchCommits)
    data = codec.encode(FetchCommits(1))
    longer = data[:-1] + b"\xcc" + data[-1:]
    try:
        message = codec.decode(longer)
    except MalformedMessage:
        return None
    return f"{longer.hex()} and {data.hex()} are both {message}"


def shake_hands(claimed: str, signed_with: str, certificate: str) -> Handshake:
    """Let somebody dial n1 under a name, with the key and over the connection of whomever; return n1's side."""

    def identity(name: str, key: str) -> LocalIdentity:
        return LocalIdentity(
            "c",
            "peer",
            name,
            _KEYS[key],
            name.encode().ljust(32),
            certificate_digest=_digest(name),
            authorities=(Authority("acme", (bytes(32),)),),
        )

    here, there = (
        Handshake(own, initiator=dials, members=_MEMBERS, channel=_channel(other))
        for own, dials, other in (
            (identity("n1", "n1"), False, certificate),
            (identity(claimed, signed_with), True, "n1"),
        )
    )
    waiting = [(here, data) for data in there.start()]
    while waiting:
        side, data = waiting.pop(0)
        (frame,) = FrameDecoder().feed(data)
        waiting += [(there if side is here else here, answer) for answer in side.receive(frame)]
    return here


def _look_at_strangers() -> str | None:
    """Whoever calls himself a member must have that member's key."""
    side = shake_hands("n0", "stranger", "n0")
    return f"another key is taken for {side.result.name}'s" if side.failure is None else None


def _look_at_borrowed_names() -> str | None:
    """Whoever speaks over a connection is the one whose certificate made it."""
    side = shake_hands("n0", "n0", "stranger")
    return f"a stranger's connection is taken for {side.result.name}'s" if side.failure is None else None


def _look_at_small_keys() -> str | None:
    """A key of small order, under which one signature fits many statements, is refused."""
    try:
        Membership((Member("n0", (1).to_bytes(32, "little")),), FaultModel.CRASH)
    except ValueError:
        return None
    return "a member has the neutral point as its key"


def _with_openssl(original: Any) -> Any:
    def verify(public_key: bytes, statement: bytes, signature: bytes) -> bool:
        try:
            Ed25519PublicKey.from_public_bytes(public_key).verify(signature, statement)
        except (InvalidSignature, ValueError):
            return False
        return True

    return verify


def _look_at_edge_cases() -> str | None:
    """The check at startup finds a verifier with other rules."""
    try:
        check_signature_rules()
    except ConfigurationError as error:
        return str(error)
    return None


def _with_s(signature: bytes, s: int) -> bytes:
    return signature[:32] + s.to_bytes(32, "little")


def _s_of(signature: bytes) -> int:
    return int.from_bytes(signature[32:], "little")


def _reducing_s(original: Any) -> Any:
    return lambda key, statement, signature: original(
        key, statement, _with_s(signature, _s_of(signature) % GROUP_ORDER)
    )


def _look_at_a_large_s() -> str | None:
    """Adding L to the S of a valid signature does not make a second one."""
    key = _KEYS["n0"]
    signature = key.sign(b"statement")
    second = _with_s(signature, _s_of(signature) + GROUP_ORDER)
    return "a signature with S >= L is accepted" if verify(key.public_key, b"statement", second) else None


def _look_at_forged_addresses() -> str | None:
    """Only a member itself can announce its address."""
    key, book = SigningKey.generate().public_key, AddressBook(bytes(32))
    book.offer("n2", [AddressRecord("n1", key, 1, "elsewhere:1", "", bytes(64))])
    return "an unsigned address is dialled" if book.candidates("n1", key) else None


MUTANTS = (
    Mutant(
        "addresses: records are not verified",
        "A faulty member can hide a correct one permanently, by a record with the greatest counter.",
        "bftkit.host.network.addresses.record:AddressRecord.is_valid",
        lambda original: lambda record, cluster: True,
        (DirectCheck(_look_at_forged_addresses),),
    ),
    Mutant(
        "wire: the length of a frame is not looked at",
        "A header may announce more than its type allows.",
        "bftkit.protocol.wire.framing:_kinds_of",
        lambda original: lambda accepted: {word: (kind, 1 << 40) for word, (kind, _) in original(accepted).items()},
        (DirectCheck(_look_at_long_frames),),
    ),
    Mutant(
        "wire: any encoding is taken",
        "A message may be encoded in two ways, so that replicas may differ on what was said.",
        "bftkit.protocol.wire.codec:Codec.decode",
        _any_encoding,
        (DirectCheck(_look_at_second_encodings),),
    ),
    Mutant(
        "handshake: keys are not compared",
        "Any key may speak for a member.",
        "bftkit.protocol.wire.handshake:Handshake._check_member",
        doing_nothing,
        (DirectCheck(_look_at_strangers),),
    ),
    Mutant(
        "handshake: the certificate is not compared",
        "The consensus key is not bound to the connection over which it is shown.",
        "bftkit.protocol.wire.handshake:Handshake._check_channel",
        doing_nothing,
        (DirectCheck(_look_at_borrowed_names),),
    ),
    Mutant(
        "auth: any key may be registered",
        "Keys of small order are taken (Chalkias et al., 2020).",
        "bftkit.core.membership:public_key_problem",
        doing_nothing,
        (DirectCheck(_look_at_small_keys),),
    ),
    Mutant(
        "auth: points of small order are accepted",
        "Signatures are verified by the rules of OpenSSL, so replicas may differ on one (decision 0105).",
        "bftkit.protocol.wire.auth:verify",
        _with_openssl,
        (DirectCheck(_look_at_edge_cases),),
    ),
    Mutant(
        "auth: S may be L or more",
        "A second valid signature can be made from a first one, without the key (decision 0105).",
        "bftkit.protocol.wire.auth:verify",
        _reducing_s,
        (DirectCheck(_look_at_a_large_s),),
    ),
    Mutant(
        "auth: the cache ignores where a signature ends",
        "A cached signature is accepted for a statement that its key has not signed.",
        "bftkit.protocol.wire.auth:_claim_digest",
        rewriting("len(signature)", "0"),
        fails(test_auth.test_a_cached_signature_is_not_valid_when_its_bytes_are_split_differently),
    ),
)
"""All of them."""
