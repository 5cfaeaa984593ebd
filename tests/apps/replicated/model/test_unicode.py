"""No result or schema depends on the Unicode version of the interpreter."""

from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pytest

from bftkit import ConfigurationError, Replicated, command
from bftkit.apps.replicated.model.encoding import dump
from bftkit.apps.replicated.model.json_values import value_from_json
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.shapes import shape_of
from bftkit.apps.replicated.model.values import Layout


class Price(msgspec.Struct):
    amount: Decimal = Decimal(0)
    name: str = ""


def accepts(kind: Any, value: Any) -> bool:
    class Shop(Replicated):
        @command
        def take(self, value: kind) -> None: ...

    return TypedMachine(Shop()).interface.commands.decode(dump(("take", value)))[0] is not None


def test_a_decimal_argument_has_only_ascii_digits():
    for digit in ("1", 1, 1.5, "\u0661", "\U00011f51"):  # the last is a digit since Python 3.12
        overwritten = msgspec.Raw(b"\x82" + b"".join(map(dump, ("amount", digit, "amount", "2"))))
        for kind, value in [
            (Decimal, digit),
            (list[Decimal | Literal[1] | None], [None, digit]),
            (dict[Decimal, Any], {digit: "\u0661"}),
            (tuple[int, Decimal], (2**70, digit)),
            (Price | Decimal, {"amount": digit, "name": "\u0661"}),
            (Price, overwritten),
        ]:
            assert accepts(kind, value) == str(digit).isascii(), (kind, digit)


def test_a_pattern_cannot_use_unicode_classes():
    for pattern in (r"^\w+$", r"[^\D]", r"\\\b", "(?si)a", "(?i:a)", r"(?a)(?u:\w)"):
        with pytest.raises(ConfigurationError, match="Unicode"):
            accepts(list[Annotated[str, msgspec.Meta(pattern=pattern)]], [])
    for pattern in (r"(?ai)^\w+$", "[a-z\u00e4]", r"a|\\w", r"a|\(?i"):
        assert accepts(Annotated[str, msgspec.Meta(pattern=pattern)], "a")


def test_the_names_of_literals_are_ascii():
    assert all(name.isascii() for name, _ in shape_of(Literal["\u00e4", "\U0001fae8"]).members)


def test_a_decimal_in_json_has_only_ascii_digits():
    for digit in ("\u0661", "\U00011f51"):  # the second is a digit since Python 3.12
        with pytest.raises(ValueError, match="expected ASCII digits"):
            value_from_json(digit, Layout(Decimal, "tip"))
