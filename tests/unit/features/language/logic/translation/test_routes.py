"""What is sent for a model at an upstream, and that the translation of any request fails only with a named error."""

import contextlib
import copy

import pytest

from agent.features.language.logic.translation.routes import ROUTES, read_original, site_request, upstream_request
from agent.foundation.errors import UsageError
from agent.logic.routing.text_length import outline
from tests.unit.workers.fake_gateway import text_request

ASKED = {"model": "m", "input": "Hi", "max_output_tokens": 5}
CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 5}


def sent(content, bytes_max=1000):
    return upstream_request(ROUTES["/responses"], content, bytes_max, is_stream=False)


def test_an_upstream_can_get_either_form_and_stores_nothing() -> None:
    found = sent(ASKED | {"store": True})
    assert outline(text_request(found), None).answer_max == 5, "it is routed as a text"
    assert read_original(found.pop("task")) == ("/responses", ASKED | {"store": False}, "")
    assert found == CHAT


def test_a_request_that_does_not_fit_twice_is_sent_as_a_chat_completion() -> None:
    assert sent(ASKED, 100) == CHAT


def test_a_schema_is_sent_only_in_the_form_that_every_server_follows() -> None:
    found = sent(ASKED | {"text": {"format": {"type": "json_object"}}})
    assert found == CHAT | {"response_format": {"type": "json_object"}}


def test_what_has_no_translation_is_left_to_the_upstream() -> None:
    _, original, refusal = read_original(sent(ASKED | {"tools": [{"type": "custom"}]})["task"])
    assert original["tools"] == [{"type": "custom"}]
    assert "tools[0] is not supported" in refusal


def test_a_task_names_no_other_path_and_no_stored_state() -> None:
    assert read_original({"path": "/../slots", "request": {}}) is None
    with pytest.raises(UsageError, match="sites store no responses"):
        read_original({"path": "/responses", "request": {"previous_response_id": "r"}})


def changed(value):
    """Yield the value with each of its parts replaced by values of other types."""
    yield from (None, True, 0, "", "a", [], [[]], {}, {"type": []})
    for key in range(len(value)) if isinstance(value, list) else value if isinstance(value, dict) else ():
        for other in changed(value[key]):
            found = copy.copy(value)
            found[key] = other
            yield found


TEXT = [{"type": "text", "text": "a"}]
FULL = {
    "/responses": {
        "instructions": "a",
        "include": ["a"],
        "reasoning": {"effort": "low"},
        "input": [
            {"role": "user", "content": TEXT},
            {"type": "reasoning", "content": TEXT, "summary": TEXT},
            {"type": "function_call", "call_id": "1", "name": "f", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "1", "output": TEXT},
        ],
        "tools": [{"type": "function", "name": "f"}],
        "text": {"format": {"type": "json_schema", "schema": {}}},
        "tool_choice": {"type": "allowed_tools", "mode": "auto", "tools": [{"name": "f"}]},
    },
    "/messages": {
        "system": TEXT,
        "thinking": {"type": "adaptive"},
        "context_management": {"edits": [{"keep": "all"}]},
        "messages": [
            {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "f", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": TEXT}]},
        ],
        "tools": [{"name": "f", "input_schema": {}}],
        "tool_choice": {"type": "tool", "name": "f"},
        "output_config": {"format": {"type": "json_schema", "schema": {}}},
    },
}


@pytest.mark.parametrize("path", FULL)
def test_a_value_of_the_wrong_type_is_the_client_s_error(path) -> None:
    assert site_request(ROUTES[path], FULL[path])["tools"]
    for content in changed(FULL[path]):
        if isinstance(content, dict):
            with contextlib.suppress(UsageError):
                site_request(ROUTES[path], content)
