"""Which requests have spans, and what these say."""

from random import Random
from unittest.mock import Mock

from multidict import CIMultiDict

from agent.gateway.core.request_spans import RequestSpans, trace_of
from agent.logic.serving.shared_memory_doorbell import NOT_RUN
from agent.logic.serving.trace_context import Trace

CALLER = Trace("a" * 32, "b" * 16, 1, "k=v")
HEADERS = CIMultiDict(CALLER.headers())


def test_a_request_gets_a_span_below_its_callers() -> None:
    spans = RequestSpans(Mock(), 0.0, Random(1))
    trace = trace_of(HEADERS, spans)
    assert (trace.id, trace.parent, trace.state) == (CALLER.id, CALLER.span, "k=v")
    assert trace.span != CALLER.span
    assert trace_of(HEADERS, None) == CALLER


def test_others_get_a_trace_by_the_share_and_never_at_the_second_site() -> None:
    assert trace_of(CIMultiDict(), RequestSpans(Mock(), 0.0, Random(1))) is None
    spans = RequestSpans(Mock(), 1.0, Random(1))
    assert trace_of(CIMultiDict(), spans, is_forwarded=True) is None
    begun = trace_of(CIMultiDict(), spans)
    assert (len(begun.id), len(begun.span), begun.parent, begun.flags & 1) == (32, 16, "", 1)
    some = RequestSpans(Mock(), 0.25, Random(1))
    assert 200 < sum(trace_of(CIMultiDict(), some) is not None for _ in range(1000)) < 300


def test_only_sampled_traces_are_sent() -> None:
    sink = Mock()
    spans = RequestSpans(sink, 1.0, Random(1))
    spans.ended("server", "infer m", None, 200, 0.5, NOT_RUN, {})
    spans.ended("server", "infer m", Trace("a" * 32, "b" * 16, 0, ""), 200, 0.5, NOT_RUN, {})
    assert not sink.add.called
    spans.ended("server", "infer m", CALLER, 503, 0.5, NOT_RUN, {"atoll.model": "m:1"})
    name, kind, trace, _, took_s, attributes = sink.add.call_args.args
    assert (name, kind, trace, took_s) == ("infer m", "server", CALLER, 0.5)
    assert attributes == {"http.response.status_code": 503, "atoll.model": "m:1"}
    assert sink.add.call_args.kwargs == {"is_failed": True}
