"""Requests of Anthropic's API become the chat completions that mean the same."""

import pytest

from agent.features.language.logic.text_request import read_text_request
from agent.features.language.logic.translation.routes import ROUTES, site_request
from agent.foundation.errors import UsageError

HI = {"role": "user", "content": "Hi"}
TOOL = {"name": "f", "input_schema": {"type": "object"}, "cache_control": {"type": "ephemeral"}}


def chat(**content):
    return site_request(ROUTES["/messages"], {"model": "m", "messages": [HI], **content})


def test_results_come_before_the_text_of_their_message() -> None:
    found = chat(
        system=[{"type": "text", "text": "a"}, {"type": "text", "text": "b"}],
        messages=[
            HI,
            {
                "role": "assistant",
                "content": [
                    {"type": "thinking", "thinking": "hm", "signature": ""},
                    {"type": "redacted_thinking", "data": "x"},
                    {"type": "text", "text": "Wait."},
                    {"type": "tool_use", "id": "1", "name": "f", "input": {"k": "ü"}},
                ],
            },
            {
                "role": "user",
                "content": [
                    {"type": "text", "text": "Go on."},
                    {"type": "tool_result", "tool_use_id": "1", "content": "no such room", "is_error": True},
                ],
            },
        ],
    )
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"k":"ü"}'}}
    assert found["messages"] == [
        {"role": "system", "content": "a\n\nb"},
        HI,
        {"role": "assistant", "content": "Wait.", "reasoning_content": "hm", "tool_calls": [call]},
        {"role": "tool", "content": "Error:\nno such room", "tool_call_id": "1"},
        {"role": "user", "content": "Go on."},
    ]


def test_parameters_reach_the_model() -> None:
    found = read_text_request(
        chat(
            max_tokens=7,
            top_k=3,
            stop_sequences=["END"],
            metadata={"user_id": "u"},
            tools=[TOOL],
            tool_choice={"type": "any", "disable_parallel_tool_use": True},
            output_config={"format": {"type": "json_schema", "schema": {"required": ["a"]}}},
            context_management={"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
        )
    )
    assert (found.tokens_max, found.sampling.top_k, found.stop) == (7, 3, ("END",))
    assert (found.tools.is_required, found.tools.calls_max) == (True, 1)
    assert '"required":["a"]' in found.schema
    assert not read_text_request(chat(tools=[TOOL], tool_choice={"type": "none"})).tools.functions
    assert read_text_request(chat(messages=[HI, {"role": "assistant", "content": "Well"}])).continues


@pytest.mark.parametrize(
    ("thinking", "is_wanted"),
    [(None, False), ({"type": "disabled"}, False), ({"type": "enabled", "budget_tokens": 1024}, True)],
)
def test_a_model_thinks_only_if_it_is_asked_to(thinking, is_wanted) -> None:
    more = {"output_config": {"effort": "high"}, "chat_template_kwargs": {"style": "short"}}
    found = read_text_request(chat(thinking=thinking, **more))
    assert found.template_options["enable_thinking"] is is_wanted


def test_a_picture_becomes_a_data_url() -> None:
    source = {"type": "base64", "media_type": "image/png", "data": "AA"}
    found = chat(messages=[{"role": "user", "content": [{"type": "image", "source": source}]}])
    assert found["messages"][0]["content"][0]["image_url"] == {"url": "data:image/png;base64,AA"}


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"inference_geo": "eu"}, "'inference_geo' is not supported"),
        ({"messages": []}, "has no messages"),
        ({"messages": [{"role": "tool", "content": "a"}]}, r"messages\[0\] is not supported"),
        ({"messages": [{"role": "user", "content": [{"type": "document"}]}]}, r"content\[0\].*'document'"),
        ({"tools": [{"type": "web_search_20250305", "name": "web_search"}]}, r"tools\[0\].*'web_search_20250305'"),
        ({"tool_choice": "auto"}, "tool_choice is not supported"),
        ({"thinking": True}, "thinking is not supported"),
        ({"context_management": {"edits": [{"type": "compact"}]}}, r"context_management.edits\[0\]"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(more, text) -> None:
    with pytest.raises(UsageError, match=text):
        chat(**more)
