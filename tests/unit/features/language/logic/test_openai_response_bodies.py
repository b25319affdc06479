"""Answers have the form that OpenAI's clients read."""

import json
from typing import Any

from agent.features.language.logic.openai_response_bodies import DONE, TextResponse, openai_error

USAGE = {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5}
LAST = {"text": "!", "finish_reason": "stop", "usage": USAGE}


def events(content: bytes) -> list[Any]:
    return [json.loads(event.removeprefix(b"data: ")) for event in content.removesuffix(DONE).split(b"\n\n") if event]


def test_a_chat_comes_in_chunks_and_ends_with_usage() -> None:
    form = TextResponse("chatcmpl-1", "smol", 7, is_chat=True, has_usage=True)
    (piece,) = events(form.event({"text": "Hi"}))
    assert piece == {
        "id": "chatcmpl-1",
        "object": "chat.completion.chunk",
        "created": 7,
        "model": "smol",
        "usage": None,
        "choices": [
            {"index": 0, "delta": {"role": "assistant", "content": "Hi"}, "logprobs": None, "finish_reason": None}
        ],
    }
    content = form.event(LAST)
    assert content.endswith(DONE)
    last, usage = events(content)
    assert last["choices"][0]["finish_reason"] == "stop"
    assert (usage["choices"], usage["usage"]) == ([], USAGE)


def test_calls_of_functions_stream_in_pieces_and_the_role_comes_once() -> None:
    form = TextResponse("chatcmpl-1", "smol", 7, is_chat=True)
    call = {"index": 0, "id": "a1", "type": "function", "function": {"name": "f", "arguments": ""}}
    more = {"index": 0, "function": {"arguments": "{}"}}
    found = b"".join(
        [
            form.event({"text": "", "tool_calls": [call]}),
            form.event({"text": "", "tool_calls": [more]}),
            form.event({**LAST, "text": "", "finish_reason": "tool_calls"}),
        ]
    )
    assert [event["choices"][0]["delta"] for event in events(found)] == [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"tool_calls": [more]},
        {},
    ]
    message = json.loads(form.whole({**LAST, "text": "", "tool_calls": [call]}))["choices"][0]["message"]
    assert message["content"] is None
    assert message["tool_calls"] == [{key: call[key] for key in ("id", "type", "function")}]


def test_thoughts_have_a_field_of_their_own() -> None:
    form = TextResponse("chatcmpl-1", "smol", 7, is_chat=True)
    found = form.event({"text": "", "reasoning_content": "So?"}) + form.event(LAST)
    assert [event["choices"][0]["delta"] for event in events(found)] == [
        {"role": "assistant", "content": None, "reasoning_content": "So?"},
        {"content": "!"},
    ]
    (choice,) = json.loads(form.whole({**LAST, "reasoning_content": "So?"}))["choices"]
    assert (choice["message"]["reasoning_content"], choice["message"]["content"]) == ("So?", "!")


def test_several_choices_have_events_of_their_own() -> None:
    form = TextResponse("chatcmpl-1", "smol", 7, is_chat=True)
    parts = [{"index": 0, "text": "a", "finish_reason": "stop"}, {"index": 1, "text": "b"}]
    found = events(form.event({"choices": parts}))
    assert [chunk["choices"][0]["index"] for chunk in found] == [0, 1]
    assert [chunk["choices"][0]["delta"]["role"] for chunk in found] == ["assistant"] * 2
    whole = json.loads(form.whole({"choices": parts, "usage": USAGE}))
    assert [choice["message"]["content"] for choice in whole["choices"]] == ["a", "b"]


def test_a_completion_has_its_own_form_of_probabilities() -> None:
    best = [{"token": "a", "logprob": -0.1, "bytes": [97]}, {"token": "b", "logprob": -2.5, "bytes": [98]}]
    logprobs = [{**best[0], "top_logprobs": best}]
    form = TextResponse("cmpl-1", "smol", 7, is_chat=False)
    found = json.loads(form.whole({**LAST, "text": "a", "logprobs": logprobs}))
    assert (found["object"], found["usage"]) == ("text_completion", USAGE)
    assert found["choices"] == [
        {
            "index": 0,
            "text": "a",
            "finish_reason": "stop",
            "logprobs": {
                "tokens": ["a"],
                "token_logprobs": [-0.1],
                "top_logprobs": [{"a": -0.1, "b": -2.5}],
                "text_offset": [0],
            },
        }
    ]


def test_errors_have_type_and_code() -> None:
    body = b'{"error": "too long", "code": "context_length_exceeded"}'
    assert json.loads(openai_error(400, body))["error"] == {
        "message": "too long",
        "type": "invalid_request_error",
        "param": None,
        "code": "context_length_exceeded",
    }
    assert json.loads(openai_error(503, b"gone"))["error"]["type"] == "server_error"
    assert json.loads(openai_error(401, b"[]"))["error"]["type"] == "authentication_error"
