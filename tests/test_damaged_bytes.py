"""Damaged bytes from a peer are either read or refused with the documented error."""

import struct
from contextlib import suppress
from dataclasses import dataclass
from itertools import product

import msgspec
import pytest

from bftkit import Replicated, SigningKey, TransactionRejected, command
from bftkit.apps.replicated import Call
from bftkit.apps.replicated.model.machine import Interface
from bftkit.apps.replicated.node.transaction import Transaction, decode, decode_payload, encode_payload, sign
from bftkit.core.ids import canonical

KEY = SigningKey.generate()
TRANSACTION = sign(Transaction(KEY.public_key, "acme", (Call("ann", "lane", 1, 1, b"command"),)), KEY, bytes(32))


@pytest.mark.parametrize(
    ("read", "data"), [(decode, TRANSACTION), (decode_payload, encode_payload([b"a", b"b"]))], ids=["call", "payload"]
)
def test_one_changed_byte_raises_no_other_error(read, data):
    assert read(data)
    for place, byte in product(range(len(data)), range(256)):
        with suppress(TransactionRejected):
            read(data[:place] + bytes([byte]) + data[place + 1 :])


@dataclass
class Point:
    x: int


class Plotter(Replicated):
    x: int = 0

    @command
    def move(self, point: Point) -> None:
        self.x = point.x


@pytest.mark.parametrize("nanoseconds", [0, 999_999_999])
def test_a_time_in_an_unknown_field_is_refused_even_if_it_rounds_to_the_year_10000(nanoseconds):
    time = msgspec.msgpack.Ext(-1, struct.pack(">Iq", nanoseconds, 253_402_300_799))
    procedure, _ = Interface(Plotter).commands.decode(canonical(["move", {"x": 1, "unknown": time}]))
    assert procedure is None
