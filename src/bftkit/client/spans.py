"""Record OpenTelemetry spans.

This is the only module that imports OpenTelemetry; `find_spans` loads it lazily.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context, attach, detach, get_current
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from bftkit.protocol.wire.trace_note import TraceContext, is_valid_state

Step = tuple[str, int, int]
"""A span's name, start time and end time, with times in Unix nanoseconds."""

_W3C = TraceContextTextMapPropagator()
"""The W3C trace context propagator.

It is used regardless of the program's settings, because the wire format is fixed and carries no baggage.
"""


class Spans:
    """Records the spans of callers and members."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    @contextmanager
    def call(self, name: str) -> Iterator[TraceContext | None]:
        """Record a call as a child span, and yield the context to send to members (None if it is not sampled)."""
        span = self._tracer.start_span(name, kind=SpanKind.CLIENT)
        try:
            yield _context_of(span) if span.get_span_context().trace_flags.sampled else None
        except Exception as error:
            # Omit the exception message, which may contain application data.
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(StatusCode.ERROR)
            raise
        finally:
            span.end()

    @contextmanager
    def continuing(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Activate the W3C trace context from a request's headers, if they contain a valid one."""
        own = get_current()
        sent = _W3C.extract(headers, own)
        # An application that mounts the gateway may already have a span in this trace. Prefer that span as the parent.
        sent_id, own_id = (trace.get_current_span(each).get_span_context().trace_id for each in (sent, own))
        token = attach(own if sent_id == own_id else sent)
        try:
            yield
        finally:
            detach(token)

    def record_member(
        self, caller: TraceContext, steps: Sequence[Step], attributes: Mapping[str, str | int], problem: str
    ) -> None:
        """Record a member's completed work on a call.

        The first step becomes the parent span of the other steps.
        """
        parent = _W3C.extract({"traceparent": caller.traceparent, "tracestate": caller.tracestate}, Context())
        (name, start_ns, end_ns), *inner = steps
        whole = self._tracer.start_span(name, parent, SpanKind.SERVER, attributes, start_time=start_ns)
        if problem:
            whole.set_status(StatusCode.ERROR, problem)
        below = trace.set_span_in_context(whole, parent)
        for part, began_ns, ended_ns in inner:
            self._tracer.start_span(part, below, attributes=attributes, start_time=began_ns).end(ended_ns)
        whole.end(end_ns)


def _context_of(span: trace.Span) -> TraceContext | None:
    headers: dict[str, str] = {}
    _W3C.inject(headers, trace.set_span_in_context(span))
    state = headers.get("tracestate", "")
    return TraceContext(headers["traceparent"], state if is_valid_state(state) else "") if headers else None


def spans_of_provider() -> Spans | None:
    """Return a span recorder for the program's tracer provider, or None if the provider is missing or disabled."""
    tracer = trace.get_tracer_provider().get_tracer("bftkit")
    return None if isinstance(tracer, trace.ProxyTracer | trace.NoOpTracer) else Spans(tracer)
