"""Answers in both APIs, checked against the makers' types and put together by the makers' own code."""

import json

import pytest

from agent.features.language.logic.translation import answer_blocks
from agent.features.language.logic.translation.messages_answer import MessagesAnswer, anthropic_error
from agent.features.language.logic.translation.responses_answer import ResponsesAnswer
from agent.foundation.errors import AtollError
from agent.logic.serving.error_responses import error_body
from tests.unit.features.language.logic.makers_types import events_in, strictly

pytestmark = pytest.mark.slow  # the makers' packages take seconds to import

REQUEST = {"model": "m", "thinking": {"type": "adaptive"}, "tools": [{"type": "function", "name": "f"}]}
USAGE = {
    "prompt_tokens": 9,
    "completion_tokens": 5,
    "prompt_tokens_details": {"cached_tokens": 4},
    "completion_tokens_details": {"reasoning_tokens": 2},
}
TOKEN = {"token": "a", "logprob": -0.5, "bytes": [97]}


def call(index, arguments, name=None):
    named = {"id": f"id-{name}"} if name else {}
    return {"index": index, **named, "function": {"name": name, "arguments": arguments}}


PIECES = [
    {"text": ""},
    {"text": "", "reasoning_content": "h"},
    {"text": "a", "reasoning_content": "m", "logprobs": [TOKEN | {"top_logprobs": [TOKEN]}]},
    {"text": "b", "tool_calls": [call(0, '{"k"', "f")]},
    {"text": "", "tool_calls": [call(0, ": 1}"), call(1, "{}", "g")]},
    {"text": "", "finish_reason": "tool_calls", "usage": USAGE},
]
CUT = [{"text": "", "tool_calls": [call(0, '{"k"', "f")], "finish_reason": "length", "usage": USAGE}]
EMPTY = [{"text": "", "finish_reason": "stop", "usage": USAGE}]


def written(kind, pieces, request=REQUEST):
    """Return the stream and the whole answer."""
    answer, stream = kind(request, "r", 7), b""
    for piece in pieces:
        answer.add_piece(piece)
        stream += answer.events()
    answer.end()
    return stream + answer.events(), answer.whole()


def response_of(pieces):
    from openai import omit  # noqa: PLC0415
    from openai.lib.streaming.responses import ResponseStreamState  # noqa: PLC0415
    from openai.types.responses import Response, ResponseStreamEvent  # noqa: PLC0415

    stream, whole = written(ResponsesAnswer, pieces)
    events, found = events_in(ResponseStreamEvent, stream), strictly(Response, whole)
    assert [event.sequence_number for event in events] == [*range(len(events))]
    assert (events[-1].type, events[-1].response) == (f"response.{found.status}", found)
    assert [event.item for event in events if event.type == "response.output_item.done"] == found.output
    state = ResponseStreamState(input_tools=omit, text_format=omit)
    seen = [each for event in events for each in state.handle_event(event)]
    snapshots = {event.output_index: event.snapshot for event in seen if hasattr(event, "snapshot")}
    for index, text in snapshots.items():
        item = found.output[index]
        assert text == (item.arguments if item.type == "function_call" else item.content[0].text)
    return found


def message_of(pieces, request=REQUEST):
    from anthropic.types import Message, RawMessageStreamEvent  # noqa: PLC0415

    stream, whole = written(MessagesAnswer, pieces, request)
    events, found = events_in(RawMessageStreamEvent, stream), strictly(Message, whole)
    order = [(event.type, getattr(event, "index", None)) for event in events if event.type != "content_block_delta"]
    blocks = [(f"content_block_{end}", at) for at in range(len(found.content)) for end in ("start", "stop")]
    assert order == [("message_start", None), *blocks, ("message_delta", None), ("message_stop", None)]
    assert events[-2].delta.stop_reason == found.stop_reason
    assert events[-2].usage.input_tokens == found.usage.input_tokens
    return found


def test_a_response_has_an_item_for_thoughts_text_and_each_call() -> None:
    found = response_of(PIECES)
    thoughts, message, *calls = found.output
    assert (found.status, thoughts.content[0].text, found.output_text) == ("completed", "hm", "ab")
    assert message.content[0].logprobs[0].top_logprobs[0].bytes == [97]
    assert [(call.call_id, call.arguments) for call in calls] == [("id-f", '{"k": 1}'), ("id-g", "{}")]
    assert len({output.id for output in found.output}) == 4
    usage = found.usage
    assert (usage.input_tokens, usage.input_tokens_details.cached_tokens) == (9, 4)
    assert (usage.output_tokens_details.reasoning_tokens, usage.total_tokens) == (2, 14)
    assert found.tools[0].name == "f"


def test_a_message_has_a_block_for_thoughts_text_and_each_call() -> None:
    found = message_of(PIECES)
    thoughts, text, *calls = found.content
    assert (found.stop_reason, thoughts.thinking, text.text) == ("tool_use", "hm", "ab")
    assert [(call.id, call.input) for call in calls] == [("id-f", {"k": 1}), ("id-g", {})]
    assert (found.usage.input_tokens, found.usage.cache_read_input_tokens) == (5, 4)
    assert message_of(PIECES, {"model": "m"}).content[0].text == "ab", "thoughts were not asked for"


def test_an_answer_that_the_limit_has_cut_says_so() -> None:
    found = response_of(CUT)
    assert (found.incomplete_details.reason, found.output[0].status) == ("max_output_tokens", "incomplete")
    assert (message_of(CUT).stop_reason, message_of(CUT).content[0].input) == ("max_tokens", {})


def test_an_empty_answer_is_an_empty_text() -> None:
    assert response_of(EMPTY).output[0].content[0].text == ""
    assert (message_of(EMPTY).content[0].text, message_of(EMPTY).stop_reason) == ("", "end_turn")


def test_errors_have_the_makers_forms() -> None:
    from anthropic.types import ErrorResponse  # noqa: PLC0415
    from openai.types.responses import ResponseErrorEvent, ResponseFailedEvent  # noqa: PLC0415

    for status in (400, 401, 403, 404, 413, 429, 500, 503, 504):
        assert strictly(ErrorResponse, anthropic_error(status, error_body("no"))).error.message == "no"
    (event,) = events_in(ErrorResponse, MessagesAnswer(REQUEST, "r", 7).failure(503, error_body("no")))
    assert event.error.type == "overloaded_error"
    answer = ResponsesAnswer(REQUEST, "r", 7)
    answer.add_piece({"text": ""})
    answer.events()
    error, failed = answer.failure(503, error_body("no")).split(b"\n\n", 1)
    content = json.loads(error.partition(b"data: ")[2])
    assert content.pop("error")["message"] == "no", "OpenAI's clients raise for this field"
    assert strictly(ResponseErrorEvent, json.dumps(content)).sequence_number == 2
    assert events_in(ResponseFailedEvent, failed)[0].response.error.message == "no"


def from_upstream(*deltas, finish="stop"):
    chunks = [{"choices": [{"delta": delta}]} for delta in deltas]
    chunks += [{"choices": [{"delta": {}, "finish_reason": finish}]}, {"choices": [], "usage": USAGE}]
    answer = MessagesAnswer(REQUEST, "r", 7)
    answer.add_events(": comment\n\n" + "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks))
    answer.add_events("data: [DONE]\n\n")
    answer.end()
    return json.loads(answer.whole())


def test_calls_of_upstreams_are_told_apart_by_index_or_by_id() -> None:
    for calls in (
        [call(0, "", "f"), call(0, '{"k": 1}'), call(1, "{}", "g")],
        [call(0, '{"k": 1}', "f"), call(0, "{}", "g")],
        [call(None, {"k": 1}, "f"), call(None, "{}", "g")],
        [call(0, '{"k"', "f"), call(0, ": 1}", "f"), call(1, "{}", "g")],
    ):
        found = from_upstream({"reasoning": "hm"}, *({"content": "", "tool_calls": [tool_call]} for tool_call in calls))
        assert [block.get("input") for block in found["content"]] == [None, {"k": 1}, {}]
        assert (found["stop_reason"], found["usage"]["output_tokens"]) == ("tool_use", 5)


def test_an_upstream_s_answer_that_is_not_whole_is_an_error(monkeypatch) -> None:
    with pytest.raises(AtollError, match="cut off"):
        from_upstream({"content": "a"}, finish=None)
    with pytest.raises(AtollError, match="cannot be read"):
        from_upstream({"content": ["a"]})
    with pytest.raises(AtollError, match="a call that it is not writing"):
        from_upstream({"tool_calls": [call(0, "{", "f"), call(1, "{", "g"), call(0, "}")]})
    with pytest.raises(AtollError, match="has failed; out of memory"):
        MessagesAnswer(REQUEST, "r", 7).add_events('data: {"error": {"message": "out of memory"}}\n\n')
    monkeypatch.setattr(answer_blocks, "ANSWER_CHARS_MAX", 1000)
    with pytest.raises(AtollError, match="too long"):
        from_upstream({"content": "a" * 600}, {"content": "a" * 600})
