"""A lazy import that fails is found when the class is loaded, and does not stop the nodes at a call."""

import pytest

from bftkit import ConfigurationError
from tests.apps.replicated.model.guard.classes import act, load
from tests.apps.replicated.model.hosted import Hosted

HELPER = "lazy import shop_missing_module as rates\ndef rate(): return rates.RATE\n"


@pytest.mark.parametrize(
    ("body", "before", "message"),
    [
        ("value = Decimals(1)", "lazy from decimal import Decimals", r"Shop\.act needs Decimals"),
        ("value = rate()", HELPER, "rate needs rates.*shop_missing_module"),
    ],
)
def test_a_class_whose_command_needs_a_failed_import_is_refused(tmp_path, body, before, message):
    with pytest.raises(ConfigurationError, match=message):
        Hosted(load(tmp_path, body, before))


@pytest.mark.parametrize(
    "body",
    [
        "try:\n    value = rate()\nexcept ImportError:\n    value = 1",
        "value = Report.PAGES",
    ],
)
def test_a_module_that_no_command_needs_may_be_missing(tmp_path, body):
    before = f"{HELPER}class Report:\n    PAGES = 1\n    def export(self): return rate()"
    assert act(Hosted(load(tmp_path, body, before))) == "1"
