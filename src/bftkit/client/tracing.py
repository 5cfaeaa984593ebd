"""Detect whether tracing is enabled, without importing OpenTelemetry."""

import os
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bftkit.client.spans import Spans


def find_spans() -> "Spans | None":
    """Return a span recorder, or None if the program has not configured an OpenTelemetry SDK.

    Clients and nodes call this once at startup. If it returns None, commands incur no tracing overhead.
    """
    # Only a program that has imported the API can have set a provider; the API itself loads the one in this variable.
    is_named = "OTEL_PYTHON_TRACER_PROVIDER" in os.environ and find_spec("opentelemetry") is not None
    if not is_named and sys.modules.get("opentelemetry.trace") is None:
        return None
    from bftkit.client.spans import spans_of_provider

    return spans_of_provider()
