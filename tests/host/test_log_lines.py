"""Log records as lines, for programs and for people."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from ipaddress import ip_address

import pytest

from bftkit.host.log_lines import MAX_REPEATS, READABLE, REPEATS_S, JsonLines, log_event, log_to_stderr

LOGGER = logging.getLogger("bftkit.node")


def test_an_event_is_one_line_of_json_with_its_fields(capfd):
    with log_to_stderr(JsonLines()):
        log_event(LOGGER, logging.WARNING, "n0", "peer_down", "disconnected", peer="n1", kind=KeyError)
    line = json.loads(capfd.readouterr().err)
    assert list(line)[:5] == ["time", "event", "level", "node", "detail"]
    del line["time"]
    assert line.pop("kind") == "<class 'KeyError'>", "a value that JSON lacks becomes text"
    assert line == {"event": "peer_down", "level": "warning", "node": "n0", "detail": "disconnected", "peer": "n1"}


def test_records_of_the_application_are_lines_too(capfd):
    with log_to_stderr(JsonLines()):
        try:
            raise ValueError("no luck")
        except ValueError:
            logging.getLogger("bank").exception("account %s", "eve")
    line = json.loads(capfd.readouterr().err)
    assert (line["event"], line["logger"], line["detail"]) == ("log", "bank", "account eve")
    assert "no luck" in line["traceback"]


def test_people_read_a_sentence_with_the_name_of_the_node(capfd):
    with log_to_stderr(READABLE):
        log_event(LOGGER, logging.INFO, "n0", "peer_up", "connected to n1")
    assert capfd.readouterr().err.endswith("  INFO     n0: connected to n1\n")


def test_the_configuration_of_the_program_is_restored(capfd):
    root = logging.getLogger()
    before = (root.level, list(root.handlers))
    with log_to_stderr(READABLE):
        root.setLevel(logging.DEBUG)
    assert (root.level, root.handlers) == before


@pytest.mark.full
@pytest.mark.parametrize(
    ("configure", "lines"),
    [("", ["n0: failed with OSError: broken"]), ("basicConfig(level=INFO)", ["INFO:bftkit.node:n0: connected to n1"])],
)
def test_a_program_sees_failures_without_any_configuration_and_the_rest_with_the_usual_one(configure, lines):
    program = f"""
from logging import INFO, basicConfig
from bftkit import PeerUp
from bftkit.node.events import Started
from bftkit.node.monitoring.event_stream import NodeEvents
{configure}
events = NodeEvents("n0")
events.publish(PeerUp("n1"))
events.publish(Started("pbft", 7))
events.stopped("broken", OSError("broken"))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr.splitlines()[: len(lines)] == lines


def test_repeated_lines_are_counted_and_hide_no_other(capfd):
    def log(level, text, at):
        LOGGER.handle(logging.makeLogRecord({"levelno": level, "msg": text, "created": at}))

    with log_to_stderr(JsonLines()):
        for number in range(50):
            log(logging.WARNING, f"lost db-1 after {number} ms", 100)
            log(logging.INFO, f"epoch {number}", 100)
            log(logging.DEBUG, "turn", 100)
        log(logging.WARNING, "lost db-2 after 1 ms", 100)
        for _ in range(MAX_REPEATS + 3):
            log(logging.WARNING, "lost db-1 after 7 ms", 100 + REPEATS_S)
    lines = [json.loads(line)["detail"] for line in capfd.readouterr().err.splitlines()]
    counts = [sum(line.startswith(words) for line in lines) for words in ("lost db-1", "lost db-2", "epoch", "turn")]
    assert counts == [2 * MAX_REPEATS, 1, 50, 50]
    assert [line for line in lines if "more" in line] == [f"{n} more times: lost db-1 after N ms" for n in (40, 3)]


@pytest.mark.parametrize("first", ["192.0.2.0", "2001:db8::a000", "fd00:1:2:3:4:5:6:a000", "::ffff:c000:200"])
def test_many_addresses_do_not_defeat_the_rate_limit(capfd, first):
    with log_to_stderr(JsonLines()):
        for number in range(50):
            text = f"refused {ip_address(first) + number}: closed"
            LOGGER.handle(logging.makeLogRecord({"levelno": logging.WARNING, "msg": text, "created": 100}))
    assert len(capfd.readouterr().err.splitlines()) == MAX_REPEATS + 1
