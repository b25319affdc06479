"""Functions and calls are read as OpenAI's clients send them."""

import pytest

from agent.features.language.logic.requested_tools import CALLS_MAX, completed, read_tools
from agent.features.language.logic.text_request import read_text_request
from agent.foundation.errors import UsageError

CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
WEATHER = {"type": "function", "function": {"name": "weather", "parameters": CITY, "strict": True}}
TIME = {"type": "function", "function": {"name": "time", "description": "The time"}}
BOTH = {"tools": [WEATHER, TIME]}


def test_functions_may_be_called_as_the_choice_says() -> None:
    found = read_tools(BOTH)
    weather, time = found.functions
    assert (weather.name, weather.parameters) == ("weather", {**CITY, "additionalProperties": False})
    assert time.parameters == {"type": "object", "properties": {}, "additionalProperties": False}
    assert (weather.is_strict, time.is_strict) == (True, False)
    assert (found.is_required, found.calls_max) == (False, CALLS_MAX)
    assert found.described[0]["function"]["strict"], "templates get it as it was sent"
    assert completed(found.described[0])["function"] == {"name": "weather", "description": "", "parameters": CITY}
    assert read_tools({**BOTH, "tool_choice": "none"}).described == ()
    required = read_tools({**BOTH, "tool_choice": "required", "parallel_tool_calls": False})
    assert (required.is_required, required.calls_max, len(required.functions)) == (True, 1, 2)
    named = read_tools({**BOTH, "tool_choice": {"type": "function", "function": {"name": "time"}}})
    assert (named.is_required, named.functions, len(named.described)) == (True, (time,), 2)


def test_calls_and_their_results_have_the_form_of_chat_templates() -> None:
    call = {"id": "call_1", "type": "function", "function": {"name": "time", "arguments": '{"a": 1}'}}
    messages = read_text_request(
        {
            "messages": [
                {"role": "user", "content": "When?"},
                {"role": "assistant", "content": None, "tool_calls": [call]},
                {"role": "tool", "tool_call_id": "call_1", "content": [{"type": "text", "text": "Now"}]},
            ]
        }
    ).messages
    assert messages is not None
    (called,) = messages[1]["tool_calls"]
    assert called["function"] == {"name": "time", "arguments": {"a": 1}}
    assert len(called["id"]) == 9
    assert messages[2] == {"role": "tool", "content": "Now", "tool_call_id": called["id"], "name": "time"}


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"tools": {}}, "tools is not a list of at most 128 functions"),
        ({"tools": [{"type": "web_search"}]}, r"tools\[0\] is not a function"),
        ({"tools": [{"type": "function", "function": {"name": "a b"}}]}, "name of tools.* given 'a b'"),
        (
            {"tools": [{"type": "function", "function": {"name": "a", "parameters": {"type": "string"}}}]},
            "not the JSON schema of an object",
        ),
        ({**BOTH, "tool_choice": "some"}, "tool_choice is neither"),
        ({**BOTH, "tool_choice": {"type": "function", "function": {"name": "x"}}}, "not in tools"),
        ({"tool_choice": "required"}, "not in tools"),
    ],
)
def test_what_cannot_be_called_is_refused_by_name(given: dict, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        read_tools(given)
