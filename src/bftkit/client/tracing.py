"""Find out whether the program records traces, without importing OpenTelemetry."""

import os
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bftkit.client.spans import Spans


def find_spans() -> "Spans | None":
    """Return what records spans, or None if the program has no OpenTelemetry SDK.

    A client or node asks once, when it starts. With None, the path of a command then calls nothing for traces.
    """
    # Only a program that has imported the API can have set a provider; the API itself loads the one in this variable.
    is_named = "OTEL_PYTHON_TRACER_PROVIDER" in os.environ and find_spec("opentelemetry") is not None
    if not is_named and sys.modules.get("opentelemetry.trace") is None:
        return None
    from bftkit.client.spans import spans_of_provider

    return spans_of_provider()
