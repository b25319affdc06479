"""Sends spans to an OpenTelemetry collector: OTLP over HTTP, from a thread of the SDK.

Imported only where the operator has named a collector. Up to 2,048 spans wait for it; further ones are dropped.
"""

import threading
from collections.abc import Mapping
from typing import Literal

from opentelemetry import trace as api
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON

from agent.logic.serving.trace_context import Trace

TIMEOUT_S = 5.0
SEND_EVERY_S = 1.0
END_S = 1.0
"""How long the last spans may take when the site stops."""
_KINDS = {"server": api.SpanKind.SERVER, "client": api.SpanKind.CLIENT, "internal": api.SpanKind.INTERNAL}


class _GivenIds(IdGenerator):
    """Gives the ids that the request's headers have."""

    trace = span = 0

    def generate_span_id(self) -> int:
        return self.span

    def generate_trace_id(self) -> int:
        return self.trace


class SpanExport:
    """Spans of one site."""

    def __init__(self, collector: str, site: str, version: str) -> None:
        """``collector``: its address, such as ``http://127.0.0.1:4318``."""
        self._ids = _GivenIds()
        about = {"service.name": "atoll", "service.instance.id": site, "service.version": version}
        self._provider = TracerProvider(
            sampler=ALWAYS_ON, resource=Resource(about), id_generator=self._ids, shutdown_on_exit=False
        )
        exporter = OTLPSpanExporter(f"{collector.rstrip('/')}/v1/traces", timeout=TIMEOUT_S)
        self._provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=SEND_EVERY_S * 1000))
        self._tracer = self._provider.get_tracer("atoll")

    def add(
        self,
        name: str,
        kind: Literal["server", "client", "internal"],
        trace: Trace,
        ended_s: float,
        took_s: float,
        attributes: Mapping[str, str | int | float],
        *,
        is_failed: bool,
    ) -> None:
        """Send the span ``trace.span`` soon; ``ended_s``: Unix time."""
        self._ids.trace, self._ids.span = int(trace.id, 16), int(trace.span, 16)
        context = Context()
        if trace.parent:
            flags = api.TraceFlags(trace.flags)
            parent = api.SpanContext(self._ids.trace, int(trace.parent, 16), is_remote=True, trace_flags=flags)
            context = api.set_span_in_context(api.NonRecordingSpan(parent), context)
        span = self._tracer.start_span(
            name, context, _KINDS[kind], attributes, start_time=round((ended_s - took_s) * 1e9)
        )
        if is_failed:
            span.set_status(api.StatusCode.ERROR)
        span.end(round(ended_s * 1e9))

    def close(self) -> None:
        """Send what waits, for ``END_S`` at most; the process ends soon."""
        last = threading.Thread(target=self._provider.shutdown, daemon=True)
        last.start()
        last.join(END_S)
