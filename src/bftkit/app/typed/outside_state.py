"""Refuse a class whose calls would depend on state outside its fields, which is not replicated (decision 0142)."""

from collections.abc import Sequence
from decimal import Context, getcontext
from typing import Any

from bftkit.app.execution.decimals import DEFAULT_DECIMALS, have_equal_settings
from bftkit.errors import ConfigurationError


def decimal_context_of(classes: Sequence[Any]) -> Context:
    """Return the decimal context of an application, given its class and those of its parts.

    Raises:
        ConfigurationError: A part declares another context, or the program has set one that the class does not declare.
    """
    name, declared = classes[0].__name__, classes[0].__bftkit_decimals__
    context: Context = declared or DEFAULT_DECIMALS
    for each in classes:
        if not have_equal_settings(each.__bftkit_decimals__ or context, context):
            raise ConfigurationError(f"{name} must declare the same decimal_context as its part {each.__name__}")
        if declared is not None or each.__module__.startswith("bftkit."):  # the batteries compute no decimals
            continue
        for ambient in (each.__bftkit_decimals_at_import__, getcontext()):
            if not have_equal_settings(ambient, context):
                raise ConfigurationError(
                    f"the program has changed Python's decimal context, which does not apply to the calls of {name}: "
                    f"declare their context, as in `class {name}(Replicated, "
                    f"decimal_context=Context(prec={ambient.prec}, rounding={ambient.rounding}))`"
                )
    return context
