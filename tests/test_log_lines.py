"""Log records as lines, with a limit on repeats."""

import logging
import subprocess
import sys
from ipaddress import ip_address

import pytest

from bftkit.log_lines import MAX_REPEATS, REPEATS_S, log_event, log_to_stderr

LOGGER = logging.getLogger("bftkit.chain")


def test_the_record_of_an_event_has_its_fields(caplog):
    log_event(LOGGER, logging.WARNING, "n0", "peer-down", "disconnected")
    assert [(record.event, record.node, record.detail) for record in caplog.records] == [
        ("peer-down", "n0", "disconnected")
    ]


def test_records_of_the_application_are_printed_too(capfd):
    with log_to_stderr():
        try:
            raise ValueError("no luck")
        except ValueError:
            logging.getLogger("bank").exception("account %s", "eve")
    printed = capfd.readouterr().err
    assert "account eve" in printed and "no luck" in printed


def test_people_read_a_sentence_with_the_name_of_the_node(capfd):
    with log_to_stderr():
        log_event(LOGGER, logging.INFO, "n0", "peer_up", "connected to n1")
    assert capfd.readouterr().err.endswith("  INFO     n0: connected to n1\n")


def test_the_configuration_of_the_program_is_restored(capfd):
    root = logging.getLogger()
    before = (root.level, list(root.handlers))
    with log_to_stderr():
        root.setLevel(logging.DEBUG)
    assert (root.level, root.handlers) == before


@pytest.mark.full
@pytest.mark.parametrize(
    ("configure", "lines"),
    [("", ["n0: failed with OSError: broken"]), ("basicConfig(level=INFO)", ["INFO:bftkit.chain:n0: connected to n1"])],
)
def test_a_program_sees_failures_without_any_configuration_and_the_rest_with_the_usual_one(configure, lines):
    program = f"""
from logging import ERROR, INFO, basicConfig, getLogger
from bftkit.log_lines import log_event
import bftkit.chain.validator
{configure}
log_event(getLogger("bftkit.chain"), INFO, "n0", "peer-up", "connected to n1")
log_event(getLogger("bftkit.chain"), ERROR, "n0", "failed", "failed with OSError: broken")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr.splitlines()[: len(lines)] == lines


def test_repeated_lines_are_counted_and_hide_no_other(capfd):
    def log(level, text, at):
        LOGGER.handle(logging.makeLogRecord({"levelno": level, "msg": text, "created": at}))

    with log_to_stderr():
        for number in range(50):
            log(logging.WARNING, f"lost db-1 after {number} ms", 100)
            log(logging.INFO, f"epoch {number}", 100)
            log(logging.DEBUG, "turn", 100)
        log(logging.WARNING, "lost db-2 after 1 ms", 100)
        for _ in range(MAX_REPEATS + 3):
            log(logging.WARNING, "lost db-1 after 7 ms", 100 + REPEATS_S)
    lines = [line.rpartition("  ")[2] for line in capfd.readouterr().err.splitlines()]
    counts = [sum(line.startswith(words) for line in lines) for words in ("lost db-1", "lost db-2", "epoch", "turn")]
    assert counts == [2 * MAX_REPEATS, 1, 50, 50]
    assert [line for line in lines if "more" in line] == [f"{n} more times: lost db-1 after N ms" for n in (40, 3)]


@pytest.mark.parametrize("first", ["192.0.2.0", "2001:db8::a000", "fd00:1:2:3:4:5:6:a000", "::ffff:c000:200"])
def test_many_addresses_do_not_defeat_the_rate_limit(capfd, first):
    with log_to_stderr():
        for number in range(50):
            text = f"refused {ip_address(first) + number}: closed"
            LOGGER.handle(logging.makeLogRecord({"levelno": logging.WARNING, "msg": text, "created": 100}))
    assert len(capfd.readouterr().err.splitlines()) == MAX_REPEATS + 1
