"""The hash chain shows every change of a line, and an anchor shows a log that was cut off or rewritten."""

import re
from hashlib import sha256

import msgspec
import pytest

from bftkit.errors import ConfigurationError
from bftkit.ops.audit import verify
from bftkit.ops.audit.entry import Anchor, Position, decode_line, encode_line
from bftkit.ops.audit.verify import read_files, verify_log
from tests.ops.audit.logs import SHORT, entry, files, lines_of, verdict_on, written

FIRST = "000000000001.jsonl"


def problem(lines: list[bytes], *anchors: Anchor, name: str = FIRST) -> str:
    verdict = verify.verify_log("log", [(name, b"".join(lines))], anchors)
    return f"{verdict.line}: {verdict.problem}" if verdict.line else verdict.problem or ""


def anchor_of(line: bytes) -> Anchor:
    return decode_line(line[:-1])[1]


def test_a_line_can_be_checked_without_bftkit():
    line = lines_of(1)[0].decode().rstrip("\n")
    fields = msgspec.json.decode(line)
    assert sha256(re.sub(r',"digest":"([0-9a-f]+)"}$', "}", line).encode()).hexdigest() == fields["digest"]
    assert (fields["time"], fields["control"]) == ("2026-01-31T12:00:00Z", "ISO/IEC 27001:2022 A.8.32")


def test_no_byte_can_be_changed():
    first, line, last = lines_of(3)
    for place in range(len(line)):
        other = line[:place] + bytes([line[place] ^ 1]) + line[place + 1 :]
        assert problem([first, other, last]).startswith("2: "), place


def test_no_line_can_be_left_out_moved_repeated_or_taken_from_another_log():
    lines = lines_of(4)
    assert not problem(lines)
    assert problem([lines[0], *lines[2:]]) == "2: entry 3 follows entry 1"
    assert problem([lines[0], lines[2], lines[1], lines[3]]) == "2: entry 3 follows entry 1"
    assert problem([*lines[:2], *lines[1:]]) == "3: entry 2 follows entry 2"
    assert problem([*lines[:2], *lines_of(4)[2:]]) == "3: the entry does not contain the digest of the previous line"
    assert "previous line" in problem([encode_line(entry(1), Anchor(0, "ab" * 32))[0]])
    assert "renamed" in problem(lines[2:])


def test_an_anchor_shows_a_log_that_was_cut_off_or_rewritten():
    lines = lines_of(4)
    anchor = Anchor.parse(str(anchor_of(lines[2])))
    assert not problem(lines, anchor)
    assert not problem(lines[:2])
    assert "truncated" in problem(lines[:2], anchor)
    assert "truncated" in problem([*lines[:2], lines[2][:-1]], anchor)
    assert "rewritten" in problem(lines_of(4, text="forged"), anchor)
    assert "no entry" in problem([], anchor)
    with pytest.raises(ConfigurationError, match="not an anchor"):
        Anchor.parse("3")


def test_only_the_node_may_remove_old_files():
    disk, _ = written(6, file_bytes=SHORT)
    lines = files(disk)[FIRST].splitlines(keepends=True)
    disk.remove(FIRST)
    assert verdict_on(disk).problem == "the entries before 3 are missing, and the node has not removed them"
    assert "add the older files" in verdict_on(disk, anchor_of(lines[-1])).problem


def test_a_forged_rotation_does_not_satisfy_an_older_anchor():
    anchor = anchor_of(lines_of(1)[0])
    disk, _ = written(9, file_bytes=SHORT, kept_files=3)
    assert verdict_on(disk).problem is None
    assert "add the older files" in verdict_on(disk, anchor).problem


def test_only_the_newest_file_may_end_within_a_line():
    disk, _ = written(4, file_bytes=SHORT)
    older, newer = files(disk).items()
    assert verify_log("log", [older, (newer[0], newer[1][:-9])]).problem is None
    assert "cut off" in str(verify_log("log", [(older[0], older[1] + b"x"), newer]).problem)


def test_logs_that_disagree_on_a_block_are_reported():
    blocks = {}
    assert verify_log("a", [(FIRST, b"".join(lines_of(2)))], (), blocks).problem is None
    other = lines_of(1, position=Position("11" * 32, 2, "ff" * 32))
    assert "block 2 is ffff" in str(verify_log("b", [(FIRST, other[0])], (), blocks).problem)


def test_a_log_is_read_while_its_node_starts_and_removes_files(tmp_path):
    names = [f"{number:012d}.jsonl" for number in range(1, 5)]
    for name in names[:3]:
        (tmp_path / name).write_bytes(b"x")
    reading = read_files(tmp_path)
    next(reading)
    (tmp_path / names[1]).unlink()
    (tmp_path / names[3]).write_bytes(b"x")
    assert [name for name, _ in reading] == names[2:]


def test_logs_that_disagree_about_the_height_of_a_swap_are_noticed():
    def problem(log, first_height, previous_swap_height):
        details = {"engine": "raft", "first_height": first_height, "previous_swap_height": previous_swap_height}
        return verify_log(log, [(FIRST, lines_of(1, action="engine.swapped", details=details)[0])], (), blocks).problem

    blocks = {}
    assert [problem("a", 7, 0), problem("b", 7, 0), problem("c", 20, 12)] == [None] * 3
    assert "from height 9 here, and to raft from height 7 in a" in problem("d", 9, 0)
