"""Exceptions of the application appear in the log of the node: each place once a minute."""

import logging
from types import SimpleNamespace

from bftkit.apps.replicated.execution.user_code import FailedCall
from bftkit.apps.replicated.node import failure_log
from bftkit.apps.replicated.node.failure_log import PAUSE_S, FailureLog


def failed(index, function, *arguments):
    """Return a failure with the traceback of an exception."""
    try:
        function(*arguments)
    except Exception as error:
        return FailedCall(7, index, error)
    raise AssertionError


def test_each_place_is_logged_once_a_minute_with_its_traceback(caplog, monkeypatch):
    monkeypatch.setattr(failure_log, "time", clock := SimpleNamespace(monotonic=lambda: 0))
    log = FailureLog("n0")
    with caplog.at_level(logging.WARNING, "bftkit"):
        for number in range(5):
            log.note(failed(number, int, "five"))
        log.note(failed(5, lambda: int("six")))
        log.note(failed(None, {}.pop, "key"))
        clock.monotonic = lambda: PAUSE_S
        log.note(failed(6, int, "five"))
    messages = [record.getMessage() for record in caplog.records]
    assert [message.partition(": ")[2] or message for message in messages] == [
        "the command at 7/0 raised ValueError",
        "the command at 7/5 raised ValueError",
        "a query raised KeyError",
        "the command at 7/6 raised ValueError; 4 more since the last message",
    ]
    assert all(record.exc_info for record in caplog.records)


def test_an_exception_that_cannot_be_formatted_is_logged_without_its_traceback(caplog):
    class Detailed(Exception):
        def __getattribute__(self, name):
            return {"__traceback__": None}[name]

    FailureLog("n0").note(FailedCall(7, 0, Detailed()))
    assert "raised Detailed; its traceback" in caplog.text


def test_a_hook_is_logged_by_its_name(caplog):
    FailureLog("n0").note(FailedCall(7, -1, TypeError(), "@migration"))
    assert "@migration at 7/-1 raised TypeError" in caplog.text
