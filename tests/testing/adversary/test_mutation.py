"""Small changes of messages."""

import msgspec
import pytest

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint
from bftkit.testing.adversary.mutation import alterations, leaves, mutations, with_value


class Part(msgspec.Struct, frozen=True):
    digest: bytes
    origin: int
    count: int
    size: int


REF = Part(b"d" * 32, 1, 2, 30)
OTHER = Part(b"e" * 32, 2, 2, 30)


class Offer(msgspec.Struct, frozen=True):
    parts: tuple[Part, ...]


class PeerStatus(msgspec.Struct, frozen=True):
    position: int
    height: int
    stable: int


class StableCheckpoint(msgspec.Struct, frozen=True):
    stable: Checkpoint


def test_every_value_inside_is_found_with_the_way_to_it():
    found = dict(leaves(Offer((REF, OTHER))))
    assert found[("parts",)] == (REF, OTHER)
    assert found[("parts", 0, "origin")] == 1
    assert found[("parts", 1, "digest")] == b"e" * 32


def test_one_value_is_changed_and_nothing_else():
    changed = with_value(Offer((REF, OTHER)), ("parts", 1, "count"), 9)
    assert changed.parts[0] == REF
    assert changed.parts[1] == Part(b"e" * 32, 2, 9, 30)


class Even(msgspec.Struct, frozen=True):
    """A message whose type refuses some values."""

    number: int

    def __post_init__(self) -> None:
        if self.number % 2:
            raise ValueError("the number is odd")


def test_a_value_may_be_one_that_the_type_refuses():
    changed = with_value((Even(4), Even(6)), (1, "number"), 7)
    assert [one.number for one in changed] == [4, 7]


@pytest.mark.parametrize("message", [PeerStatus(5, 7, 4), Offer((REF, OTHER))])
def test_all_mutations_differ_from_the_message_and_keep_its_type(message):
    made = list(alterations(message))
    assert made
    assert all(one != message and type(one) is type(message) for one in made)


def test_numbers_are_off_by_one_gone_and_swapped():
    made = {(one.position, one.height, one.stable) for one in alterations(PeerStatus(5, 7, 4))}
    assert {(6, 7, 4), (4, 7, 4), (0, 7, 4), (5, 5, 4), (5, 7, 7)} <= made


def test_elements_are_removed_doubled_and_reversed():
    made = [one.parts for one in alterations(Offer((REF, OTHER)))]
    for parts in ((), (REF,), (OTHER,), (OTHER, REF), (REF, OTHER, OTHER)):
        assert parts in made


def certified(checkpoint: Checkpoint, certificate: QuorumCertificate | None) -> Checkpoint:
    return msgspec.structs.replace(checkpoint, certificate=certificate)


def checkpoint(position: int) -> Checkpoint:
    reached = Checkpoint(position, position, b"l" * 32)
    return certified(reached, QuorumCertificate(reached.statement(), (0, 1, 2), (b"x", b"y", b"z")))


def test_optional_fields_are_removed():
    made = list(alterations(StableCheckpoint(checkpoint(8))))
    assert StableCheckpoint(certified(checkpoint(8), None)) in made


def test_whole_parts_are_swapped_so_that_what_others_have_signed_stays_valid():
    made = list(alterations((checkpoint(4), checkpoint(8))))
    assert (checkpoint(4), certified(checkpoint(8), checkpoint(4).certificate)) in made


def test_elements_take_the_place_of_each_other():
    assert Offer((REF, REF)) in alterations(Offer((REF, OTHER)))


def test_no_place_gets_the_same_value_twice():
    made = mutations(PeerStatus(1, 0, 0))
    assert len(set(made)) == len(made)


def test_alterations_reach_every_element_and_the_extremes():
    parts = tuple(Part(bytes([number]) * 32, 1, 2, 30) for number in range(5))
    made = list(alterations(Offer(parts)))
    assert Offer(parts) not in made
    for path, value in (
        (("parts", 3, "count"), 2**63 - 1),
        (("parts", 2, "origin"), -1),
        (("parts", 3, "digest"), b""),
    ):
        assert with_value(Offer(parts), path, value) in made
