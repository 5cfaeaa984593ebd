"""Record spans through the API of OpenTelemetry. No other module imports it, and only `find_spans` imports this one."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context, attach, detach, get_current
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from bftkit.protocol.wire.trace_note import TraceContext, is_valid_state

Step = tuple[str, int, int]
"""Name, start and end of a span; times are Unix nanoseconds."""

_W3C = TraceContextTextMapPropagator()
"""Not the program's propagator: the wire has one format, and no baggage."""


class Spans:
    """Records the spans of callers and members."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    @contextmanager
    def call(self, name: str) -> Iterator[TraceContext | None]:
        """Record a call below the current span; yield the context for the members, or None if it is not sampled."""
        span = self._tracer.start_span(name, kind=SpanKind.CLIENT)
        try:
            yield _context_of(span) if span.get_span_context().trace_flags.sampled else None
        except Exception as error:
            # Not its text, which may quote the application's data.
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(StatusCode.ERROR)
            raise
        finally:
            span.end()

    @contextmanager
    def continuing(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Make the W3C context in the headers of a request the current one, if they have a valid one."""
        own = get_current()
        sent = _W3C.extract(headers, own)
        # The program around a mounted gateway may have begun a span of this trace, which is the better parent.
        sent_id, own_id = (trace.get_current_span(each).get_span_context().trace_id for each in (sent, own))
        token = attach(own if sent_id == own_id else sent)
        try:
            yield
        finally:
            detach(token)

    def record_member(
        self, caller: TraceContext, steps: Sequence[Step], attributes: Mapping[str, str | int], problem: str
    ) -> None:
        """Record afterwards what a member has done for a call: the first step as a span, and the others below it."""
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
    """Return what records spans with the program's tracer provider; None if it has none, or a disabled one."""
    tracer = trace.get_tracer_provider().get_tracer("bftkit")
    return None if isinstance(tracer, trace.ProxyTracer | trace.NoOpTracer) else Spans(tracer)
