"""Tokens, errors and the end of answers, in the forms of several servers."""

import json

import pytest

from agent.features.language.logic.answer_reading import AnswerReading
from agent.features.language.logic.token_estimates import estimate_prompt

WORD = {"choices": [{"delta": {"content": '"error":'}, "finish_reason": None}], "error": None}
FINISH = {"choices": [{"delta": {}, "finish_reason": "stop"}]}
START = {"type": "message_start", "message": {"usage": {"input_tokens": 6, "cache_read_input_tokens": 4}}}
DELTA = {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a"}}
CACHED = {"cached_tokens": 4}


def read(*events):
    reading = AnswerReading()
    for event in events:
        written = (event if isinstance(event, str) else f"data: {json.dumps(event)}").encode() + b"\n\n"
        assert reading.read_events(written) == written
    return reading


@pytest.mark.parametrize(
    "events",
    [
        [WORD, FINISH, {"usage": {"prompt_tokens": 10, "completion_tokens": 5, "prompt_tokens_details": CACHED}}],
        [WORD, FINISH | {"timings": {"prompt_n": 6, "cache_n": 4, "predicted_n": 5}}],
        [START, DELTA, {"type": "message_delta", "usage": {"output_tokens": 5}}, {"type": "message_stop"}],
        [
            {
                "type": "response.completed",
                "response": {"usage": {"input_tokens": 10, "output_tokens": 5, "input_tokens_details": CACHED}},
            }
        ],
    ],
)
def test_reported_tokens_replace_the_estimate(events):
    reading = read(*events)
    assert (reading.prompt_tokens, reading.cached_tokens, reading.answer_tokens) == (6, 4, 5)
    assert (reading.has_end, reading.error_status, reading.unreported_tokens) == (True, 0, 0)


@pytest.mark.parametrize("word", [WORD, DELTA, {"choices": [{"text": "[DONE]"}]}, {"delta": "a"}])
def test_only_events_with_text_count_as_tokens(word):
    odd = {"choices": [1, {"delta": {"role": "assistant"}}], "usage": [], "type": {}, "message": "a"}
    reading = read(odd, ": ping", "data: [1]", "data: {", word, word)
    assert (reading.unreported_tokens, reading.has_end, reading.error_status) == (2, False, 0)


@pytest.mark.parametrize(
    ("event", "status"),
    [
        ({"error": "no"}, 500),
        ({"error": {"code": 400}}, 400),
        ({"object": "error", "code": 500}, 500),
        ({"type": "error", "error": {"type": "overloaded_error"}}, 503),
        ({"type": "response.failed"}, 500),
        ({"choices": [{"finish_reason": "abort"}]}, 500),
        ("event: error\ndata: no", 500),
        ('error: {"code": 400}', 400),
        ('{"error": "no event"}', 500),
    ],
)
def test_an_error_outlasts_the_end_mark(event, status):
    assert read(WORD, event, "data: [DONE]").error_status == status


def test_a_prompts_estimate_ignores_the_bytes_of_pictures_and_counts_ids():
    parts = [{"type": "text", "text": "word" * 10}, {"type": "image_url", "image_url": {"url": "A" * 9000}}]
    assert estimate_prompt({"messages": [{"role": "user", "content": parts}]}) == 14 + 512
    assert estimate_prompt({"prompt": [50000, 2, 3]}) == 3


@pytest.mark.parametrize(
    ("text", "tokens", "error_status"),
    [(b"b", 2, 0), (rb"\"\n", 2, 0), (b"", 1, 0), (b"long" * 10, 11, 0), (b'b","error":"x', 2, 500)],
)
def test_an_event_that_resembles_the_former_one_counts_as_if_parsed(text, tokens, error_status):
    reading = AnswerReading()
    form = b'data: {"choices":[{"text":"%b"}]}\n\n'
    if error_status:
        form = b'data: {"delta":"a","text":"%b"}\n\n'
    events = form % b"a" + form % text
    assert reading.read_events(events) == events
    assert (reading.answer_tokens, reading.error_status) == (tokens, error_status)


@pytest.mark.parametrize(
    ("event", "is_token"),
    [
        ({"choices": [{"delta": {"role": "assistant", "content": ""}}], "usage": {"completion_tokens": 1}}, False),
        ({"type": "message_start", "message": {"usage": {"input_tokens": 6, "output_tokens": 1}}}, False),
        ({"type": "response.created", "response": {"output": []}}, False),
        ({"type": "ping"}, False),
        ('event: ping\ndata: {"at": 1}', False),
        (": keep-alive", False),
        ({"choices": [{"delta": {"reasoning": "hm"}}]}, True),
        ({"choices": [{"delta": {"tool_calls": [{"index": 0, "id": "call_1"}]}}]}, True),
        ({"choices": [{"delta": {"audio": {"data": "AAAA"}}}]}, True),
        ({"type": "content_block_delta", "delta": {"type": "input_json_delta", "partial_json": "{"}}, True),
        ({"token": {"text": "a"}}, True),
    ],
)
def test_answer_tokens_rise_only_with_content(event, is_token):
    assert read(event).answer_tokens == is_token


@pytest.mark.parametrize(
    ("request_", "tokens"),
    [
        ({}, 30),
        ({"max_tokens": -1}, 30),
        ({"max_tokens": 100}, 30),
        ({"max_tokens": 5}, 5),
        ({"max_output_tokens": 3}, 3),
        ({"max_completion_tokens": 5, "n": 2}, 10),
        ({"max_tokens": 5, "n": 2, "prompt": ["a", "b"]}, 20),
        ({"max_tokens": 5, "prompt": [1, 2]}, 5),
        ({"max_tokens": 2}, 30),  # three events show that the server ignores the limit
    ],
)
def test_the_estimate_of_a_stream_stays_within_the_limit_that_its_server_keeps(request_, tokens):
    ten_tokens = {"choices": [{"delta": {"content": "four" * 10}}]}
    assert read(ten_tokens, ten_tokens, ten_tokens).count_answer(request_) == tokens


def test_max_tokens_lowers_neither_a_report_nor_the_estimate_of_a_whole_answer():
    ten_tokens = {"choices": [{"message": {"content": "four" * 10}}]}
    reported = read(ten_tokens, {"usage": {"prompt_tokens": 1, "completion_tokens": 7}})
    whole = read(json.dumps(ten_tokens))
    assert [reading.count_answer({"max_tokens": 2}) for reading in (reported, whole)] == [7, 10]


def test_an_echoed_prompt_is_not_billed_as_an_answer():
    reading = AnswerReading()
    usage = {"prompt_tokens": 4, "completion_tokens": 0}
    reading.read_whole({"choices": [{"text": "Once upon a time", "finish_reason": "length"}], "usage": usage})
    assert reading.count_answer({"echo": True, "max_tokens": 0}) == 0
    assert reading.count_answer({"max_tokens": 9}) > 0
