"""Calls whose arguments stand between tags reach the client as JSON."""

import json
from typing import Any

import pytest
from test_completion_state import calls_of, pieces, text_of
from test_tool_call_format import CODER, TAGS

from agent.features.language.logic.requested_tools import Function
from agent.features.language.workers.generation.tagged_call_arguments import can_be_tagged

PLACE = {
    "type": "object",
    "required": ["city", "days"],
    "properties": {
        "city": {"type": "string"},
        "days": {"type": "integer"},
        "unit": {"enum": ["celsius", "kelvin"]},
        "near": {"type": "array", "items": {"type": "string"}},
        "note": {"anyOf": [{"type": "string"}, {"type": "null"}]},
    },
}
TOOLS = [
    {"type": "function", "function": {"name": "weather", "parameters": PLACE}},
    {"type": "function", "function": {"name": "time"}},
]


def coder(name: str, **arguments: str) -> str:
    given = "".join(f"<parameter={key}>\n{argument}\n</parameter>\n" for key, argument in arguments.items())
    return f"<tool_call>\n<function={name}>\n{given}</function>\n</tool_call>"


def tags(name: str, **arguments: str) -> str:
    given = "".join(
        f"<arg_key>{key}</arg_key>\n<arg_value>{argument}</arg_value>\n" for key, argument in arguments.items()
    )
    return f"<tool_call>{name}\n{given}</tool_call>"


@pytest.mark.parametrize(("template", "written"), [(CODER, coder), (TAGS, tags)], ids=["coder", "tags"])
def test_calls_come_in_pieces_and_as_json(template: str, written: Any) -> None:
    arguments = {"city": 'Köln "Mitte"\n</p', "days": "7", "unit": "kelvin", "near": '["a", "<"]', "note": "7"}
    text = f"I look.\n{written('weather', **arguments)}\n{written('time')}"
    found = pieces(text, template, tools=TOOLS)
    assert text_of(found) == "I look."
    assert found[-1]["finish_reason"] == "tool_calls"
    (name, given), other = calls_of(found)
    assert (name, other) == ("weather", ("time", "{}"))
    assert json.loads(given) == {**arguments, "days": 7, "near": ["a", "<"]}
    assert sum("tool_calls" in chunk for chunk in found) > 30
    one = pieces(written("weather", city="Bonn", days="1"), template, tools=TOOLS)
    assert json.loads(calls_of(one)[0][1]) == {"city": "Bonn", "days": 1}


@pytest.mark.parametrize("template", [CODER, TAGS], ids=["coder", "tags"])
def test_a_model_that_wants_to_talk_is_held_to_the_form(template: str) -> None:
    size = {"type": "object", "properties": {"n": {"enum": [17, 18]}}, "required": ["n"]}
    tools = [{"type": "function", "function": {"name": "add", "parameters": size}}]
    ((name, arguments), *_) = calls_of(pieces("d" * 300, template, tools=tools, tool_choice="required"))
    assert (name, json.loads(arguments)) == ("add", {"n": 17})
    text = " 1 < 2 <tool_ca \n"
    assert text_of(pieces(text, template, tools=tools)) == text


def test_arguments_that_tags_cannot_hold_are_written_as_json() -> None:
    plain = {"type": "object", "additionalProperties": False, "properties": {"a": {"type": "string"}}}
    assert can_be_tagged(Function("f", plain))
    for more in (
        {"anyOf": [{"required": ["a"]}]},
        {"additionalProperties": True},
        {"properties": {"a b": {}}},
        {"properties": {"a": {"$ref": "#/$defs/x"}}},
    ):
        assert not can_be_tagged(Function("f", {**plain, **more}))
    limited = {**plain, "properties": {"a": {"type": "string", "pattern": "x+"}}}
    assert can_be_tagged(Function("f", limited))
    assert not can_be_tagged(Function("f", limited, is_strict=True))
    free = {"type": "object", "properties": {"a": {"type": "string"}}, "additionalProperties": True}
    tools = [{"type": "function", "function": {"name": "put", "parameters": free}}]
    call = '<tool_call>\n{"name": "put", "arguments": {"a": "x", "b": 1}}\n</tool_call>'
    assert calls_of(pieces(call, CODER, tools=tools)) == [("put", '{"a": "x", "b": 1}')]
