"""Errors cross process boundaries, for example in a process pool or a task queue."""

import pickle

import pytest

from bftkit import errors


@pytest.mark.parametrize(
    "error",
    [
        errors.NotReady("the node has stopped", is_final=True),
        errors.CommandFailed("KeyError"),
        errors.HandshakeRefused("unknown key", "ab"),
        errors.Rejected("no funds"),
        errors.CorruptLog("wrong checksum", "log/1"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_pickling_keeps_the_type_the_message_and_the_attributes(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
