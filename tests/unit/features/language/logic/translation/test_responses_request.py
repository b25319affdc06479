"""Requests of the Responses API become the chat completions that mean the same."""

import pytest

from agent.features.language.logic.text_request import read_text_request
from agent.features.language.logic.translation.routes import ROUTES, site_request
from agent.foundation.errors import UsageError

TOOL = {"type": "function", "name": "f", "description": None, "parameters": {"type": "object"}, "strict": True}


def chat(**content):
    return site_request(ROUTES["/responses"], {"model": "m", "input": "Hi", **content})


def test_the_items_of_one_answer_become_one_message() -> None:
    def call(name):
        return {"id": name, "type": "function", "function": {"name": "f", "arguments": "{}"}}

    found = chat(
        instructions="Be brief.",
        input=[
            {"role": "developer", "content": "Be kind."},
            {
                "type": "message",
                "role": "user",
                "content": [{"type": "input_text", "text": "a"}, {"type": "input_text", "text": "b"}],
            },
            {"type": "reasoning", "id": "rs", "summary": [], "content": [{"type": "reasoning_text", "text": "hm"}]},
            {"type": "message", "id": "m", "role": "assistant", "content": [{"type": "output_text", "text": "Wait."}]},
            {"type": "function_call", "id": "fc", "call_id": "1", "name": "f", "arguments": "{}"},
            {"type": "function_call", "call_id": "2", "name": "f", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "1", "output": "x"},
            {"type": "function_call_output", "call_id": "2", "output": [{"type": "input_text", "text": "y"}]},
        ],
    )
    assert found == {
        "messages": [
            {"role": "system", "content": "Be brief.\n\nBe kind."},
            {"role": "user", "content": "a\nb"},
            {"role": "assistant", "content": "Wait.", "reasoning_content": "hm", "tool_calls": [call("1"), call("2")]},
            {"role": "tool", "content": "x", "tool_call_id": "1"},
            {"role": "tool", "content": "y", "tool_call_id": "2"},
        ]
    }


def test_parameters_reach_the_model() -> None:
    found = read_text_request(
        chat(
            max_output_tokens=7,
            temperature=0.5,
            top_k=3,
            reasoning={"effort": "low", "summary": "auto"},
            tools=[TOOL, TOOL | {"name": "g"}],
            parallel_tool_calls=False,
            tool_choice={"type": "allowed_tools", "mode": "required", "tools": [{"type": "function", "name": "g"}]},
            text={"format": {"type": "json_schema", "name": "n", "schema": {"type": "object"}, "strict": True}},
            include=["reasoning.encrypted_content", "message.output_text.logprobs"],
            top_logprobs=2,
            store=True,
            prompt_cache_options={"mode": "implicit"},
            previous_response_id=None,
            background=False,
        )
    )
    assert (found.tokens_max, found.sampling.temperature, found.sampling.top_k) == (7, 0.5, 3)
    assert [(function.name, function.is_strict) for function in found.tools.functions] == [("g", True)]
    assert (found.tools.is_required, found.tools.calls_max) == (True, 1)
    assert (found.schema, found.logprobs) == ('{"type":"object"}', 2)
    assert found.template_options["reasoning_effort"] == "low"
    named = chat(tools=[TOOL], tool_choice={"type": "function", "name": "f"})
    assert read_text_request(named).tools.is_required


def test_a_last_message_of_the_model_is_not_continued() -> None:
    assert not read_text_request(chat(input=[{"role": "assistant", "content": "Well"}])).continues


def test_a_picture_is_left_to_the_model() -> None:
    picture = {"type": "input_image", "image_url": "data:image/png;base64,AA"}
    found = chat(input=[{"role": "user", "content": [picture]}])
    assert found["messages"][0]["content"][0]["image_url"] == {"url": picture["image_url"]}
    with pytest.raises(UsageError, match="the model reads text only"):
        read_text_request(found)


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"previous_response_id": "resp_1"}, "previous_response_id is not supported; sites store no responses"),
        ({"conversation": "c"}, "conversation is not supported"),
        ({"background": True}, "background is not supported"),
        ({"input": [{"id": "msg_1"}]}, "item_reference"),
        ({"input": [{"type": "item_reference", "id": "msg_1"}]}, '"store": false'),
        ({"input": []}, "has no input"),
        ({"input": 5}, "input is not a list"),
        ({"input": [{"type": "function_call", "name": "f"}]}, r"input\[0\] is not supported, or lacks a field"),
        ({"input": [{"role": "user", "content": [{"type": "input_file"}]}]}, r"input\[0\].content\[0\].*'input_file'"),
        ({"tools": [{"type": "web_search"}]}, r"tools\[0\].*'web_search'"),
        ({"tool_choice": {"type": "mcp"}}, "tool_choice is not supported"),
        ({"max_output_tokens": 0}, "max_output_tokens is not a whole number"),
        ({"text": {"verbosity": "low"}}, "text.verbosity"),
        ({"reasoning": {"mode": "pro"}}, "'reasoning.mode' is not supported"),
        ({"max_tokens": 5}, "'max_tokens' is not supported"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(more, text) -> None:
    with pytest.raises(UsageError, match=text):
        chat(**more)
