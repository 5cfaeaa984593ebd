"""The hash chain of the audit log detects every change of a line."""

from __future__ import annotations

import re
from datetime import datetime
from hashlib import sha256

import msgspec
import pytest
from msgspec.structs import replace

from bftkit.node.audit.entry import (
    CONTROLS,
    Actor,
    Anchor,
    AuditAction,
    AuditChain,
    AuditEntry,
    BrokenLine,
    anchors_problem,
    decode_line,
    encode_line,
)
from tests.node.audit.audit_logs import entry, lines_of

OTHER = {
    "format": 2,
    "sequence": 7,
    "id": "another",
    "time": "2026-01-31T12:00:03Z",
    "cluster": "other",
    "node": "n1",
    "action": "change.cancelled",
    "object": "another change",
    "actors": [{"kind": "operator", "key": "cd" * 32}],
    "outcome": "refused",
    "reason": "none",
    "control": "",
    "details": {},
    "anchor": {"epoch": 0, "genesis": "11" * 32, "height": 2, "log_root": "22" * 32},
    "previous": "33" * 32,
}
"""For each field another value."""


def follow(lines: list[bytes]) -> int | str:
    """Return how many lines hold, or the first problem with its place."""
    chain = AuditChain()
    for number, line in enumerate(lines, 1):
        try:
            chain.take(line.removesuffix(b"\n"))
        except BrokenLine as broken:
            return f"{number}: {broken}"
    return len(lines)


def test_a_line_says_who_what_when_and_where_in_the_log():
    line = lines_of(1)[0]
    told = msgspec.json.decode(line)
    assert set(OTHER) | {"digest"} == set(told)
    assert datetime.fromisoformat(told["time"]).utcoffset().total_seconds() == 0
    assert told["time"].endswith("Z")
    assert told["control"].startswith("ISO/IEC 27001:2022 A.")
    assert set(CONTROLS) == set(AuditAction)


def test_the_digest_is_that_of_the_line_without_it():
    line = lines_of(1)[0].decode().rstrip("\n")
    body = re.sub(r',"digest":"([0-9a-f]+)"}$', "}", line)
    assert sha256(body.encode()).hexdigest() == msgspec.json.decode(line)["digest"]


@pytest.mark.parametrize("name", AuditEntry.__struct_fields__)
def test_no_field_can_be_changed(name):
    lines = lines_of(3)
    told = msgspec.json.decode(lines[1])
    digest = told.pop("digest")
    other = OTHER[name]
    assert told.get(name) != other
    changed = msgspec.json.encode({**told, name: other})
    lines[1] = b'%s,"digest":"%s"}\n' % (changed[:-1], digest.encode())
    assert str(follow(lines)).startswith("2: ")
    # With a correct digest for the changed line, the next line names the old one.
    lines[1] = b'%s,"digest":"%s"}\n' % (changed[:-1], sha256(changed).hexdigest().encode())
    assert str(follow(lines)).startswith(("2: ", "3: the entry does not contain the digest"))


def test_no_byte_can_be_changed():
    first, line, last = lines_of(3)
    for place in range(len(line) - 1):
        other = line[:place] + bytes([line[place] ^ 1]) + line[place + 1 :]
        assert str(follow([first, other, last])).startswith("2: "), place


def test_no_line_can_be_left_out_moved_repeated_or_taken_from_another_log():
    lines = lines_of(4)
    assert follow(lines) == 4
    assert follow(lines[2:]) == 2, "older files may be gone"
    assert follow([lines[0], *lines[2:]]) == "2: entry 3 follows entry 1"
    assert follow([lines[0], lines[2], lines[1], lines[3]]) == "2: entry 3 follows entry 1"
    assert follow([*lines[:2], *lines[1:]]) == "3: entry 2 follows entry 2"
    other = lines_of(4, object="something else")
    assert follow([*lines[:2], *other[2:]]) == "3: the entry does not contain the digest of the previous line"
    torn = lines[1][:-20]
    assert follow([lines[0], torn]) == "2: malformed audit entry: missing trailing digest"


def test_a_first_entry_has_none_before():
    line, _ = encode_line(replace(entry(1), sequence=1, previous="ab" * 32))
    assert follow([line]) == "1: the first entry refers to a previous entry"
    assert follow([encode_line(entry(1))[0]]) == "1: invalid sequence number 0"


def test_a_torn_line_is_distinguished_from_a_changed_one():
    line = lines_of(1)[0].rstrip(b"\n")
    for text, is_entry in ((line[:30], False), (b"", False), (b"x" + line, False), (line.replace(b"n0", b"n1"), True)):
        with pytest.raises(BrokenLine) as broken:
            decode_line(text)
        assert broken.value.is_entry is is_entry


def test_contradicting_anchors_are_detected():
    early, late = Anchor(1, "11" * 32, 5, "aa" * 32), Anchor(1, "11" * 32, 6, "bb" * 32)
    assert anchors_problem(early, late, in_order=True) is None
    assert anchors_problem(late, early) is None
    assert anchors_problem(late, early, in_order=True) == "height 5 of epoch 1 follows height 6 of epoch 1"
    assert anchors_problem(replace(late, epoch=2), replace(late, height=7), in_order=True)
    assert "epoch 1 started from 1111" in str(anchors_problem(early, replace(late, genesis="22" * 32)))
    assert "the log up to height 5" in str(anchors_problem(early, replace(early, log_root="bb" * 32)))
    assert anchors_problem(early, replace(early, log_root="")) is None


def test_an_actor_is_encoded_without_empty_fields():
    assert msgspec.json.encode(Actor("client", "alice", "ab")) == b'{"kind":"client","name":"alice","key":"ab"}'
    assert msgspec.json.encode(Actor("address", "10.0.0.1")) == b'{"kind":"address","name":"10.0.0.1"}'
