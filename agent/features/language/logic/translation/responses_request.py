"""Translates a request of OpenAI's Responses API into one for a chat completion.

Source: OpenAI API reference, "Create a model response".
"""

from collections.abc import Mapping
from typing import Any, Final

from agent.features.language.logic.translation.chat_request import (
    SAMPLING,
    Conversation,
    Json,
    check_known,
    function_tool,
    listed,
    object_of,
    picture_part,
    text_part,
    token_limit,
    unreadable,
    without_nulls,
)
from agent.foundation.errors import UsageError

_READ: Final = frozenset(
    {
        "input",
        "instructions",
        "max_output_tokens",
        "tools",
        "tool_choice",
        "parallel_tool_calls",
        "text",
        "reasoning",
        "include",
        "top_logprobs",
        "stop",
    }
)
_WITHOUT_EFFECT: Final = frozenset(
    {
        "model",
        "stream",
        "stream_options",
        "store",
        "background",
        "metadata",
        "client_metadata",
        "user",
        "safety_identifier",
        "service_tier",
        "storage_routing",
        "prompt_cache_key",
        "prompt_cache_options",
        "prompt_cache_retention",
        "max_tool_calls",  # limits only OpenAI's built-in tools
        "truncation",  # a prompt that is too long is refused, so no answer differs
    }
)
_STORED: Final = ("previous_response_id", "conversation", "prompt", "background")
"""Parameters that refer to something which the server has stored, or is to store."""
WHOLE_CONVERSATION: Final = (
    'send the whole conversation as input, with "store": false;'
    " Vercel's AI SDK does with providerOptions: {openai: {store: false}}"
)


def check_stateless(content: Mapping[str, Any]) -> None:
    """Refuse a request that needs stored state.

    That holds for upstreams too: the next request may go to another site, and an upstream cannot tell applications
    apart. The gateway has replaced the references that it knows (``recent_items``).
    """
    names = [name for name in _STORED if content.get(name)]
    items = content.get("input")
    if isinstance(items, list) and any(map(is_reference, items)):
        names.append("an item_reference in input")
    if names:
        raise UsageError(f"{names[0]} is not supported", why="sites store no responses", mend=WHOLE_CONVERSATION)


def is_reference(item: Any) -> bool:
    """Whether an element of ``input`` only names an item of an earlier response."""
    if not isinstance(item, dict):
        return False
    kind = item.get("type")
    return kind == "item_reference" or (kind is None and "id" in item and "role" not in item)


def chat_of_response_request(content: Mapping[str, Any]) -> Json:
    """Return the request for a chat completion, without ``model`` and ``stream``.

    Raises:
        UsageError: the text names what cannot be translated.
    """
    given = without_nulls(content)
    check_known(given, _READ | _WITHOUT_EFFECT | SAMPLING)
    conversation = _conversation(given)
    reasoning = object_of(given, "reasoning", ("effort", "summary", "generate_summary", "context"))
    included = [name for _, name in listed(given.get("include", []), "include")]
    has_logprobs = "message.output_text.logprobs" in included
    return without_nulls(
        {
            "messages": conversation.messages(),
            **{name: value for name, value in given.items() if name in SAMPLING or name == "stop"},
            **_tools(given),
            "max_tokens": token_limit(given, "max_output_tokens"),
            "response_format": _format(object_of(given, "text", ("format", "verbosity"))),
            "reasoning_effort": reasoning.get("effort"),
            "logprobs": has_logprobs or None,
            "top_logprobs": given.get("top_logprobs") if has_logprobs else None,
            "continue_final_message": False if conversation.ends_with_answer else None,
        }
    )


def _conversation(given: Mapping[str, Any]) -> Conversation:
    found, items = Conversation(), given.get("input", [])
    if instructions := given.get("instructions"):
        found.add("system", _parts(instructions, "instructions"))
    elif items == []:
        raise UsageError("the request has no input", mend="send a text, or a list of messages")
    if isinstance(items, str):
        items = [{"role": "user", "content": items}]
    for where, item in listed(items, "input"):
        match item:
            case {"type": "function_call", "call_id": str(call), "name": str(name), "arguments": str(arguments)}:
                found.add_call(call, name, arguments)
            case {"type": "function_call_output", "call_id": str(call), "output": output}:
                found.add_result(call, _parts(output, f"{where}.output"))
            case {"type": "reasoning"}:
                parts = _parts(item.get("content") or item.get("summary") or [], f"{where}.content")
                found.add_thoughts("".join(part.get("text", "") for part in parts))
            case {"role": "user" | "assistant" | "system" | "developer" as role, "content": said}:
                found.add(role.replace("developer", "system"), _parts(said, f"{where}.content"))
            case _:
                wanted = "messages with role and content, function_call, function_call_output or reasoning"
                raise unreadable(where, item, wanted)
    return found


def _parts(content: Any, where: str) -> list[Json]:
    if isinstance(content, str):
        return [text_part(content)]
    return [_part(part, place) for place, part in listed(content, where)]


def _part(part: Any, where: str) -> Json:
    match part:
        case {"text": str(text)} | {"type": "refusal", "refusal": str(text)}:
            return text_part(text)
        case {"type": "input_image", "image_url": str(url)}:
            return picture_part(url)
        case _:
            raise unreadable(where, part, "input_text, output_text, or input_image with image_url")


def _tools(given: Mapping[str, Any]) -> Json:
    tools = [_tool(tool, where) for where, tool in listed(given.get("tools", []), "tools")]
    choice = given.get("tool_choice")
    match choice:
        case None | "auto" | "none" if not tools:  # some servers refuse a choice among no tools
            return {}
        case None | "auto" | "none" | "required":
            pass
        case {"type": "function", "name": str(name)}:
            choice = {"type": "function", "function": {"name": name}}
        case {"type": "allowed_tools", "mode": "auto" | "required" as mode, "tools": list(allowed)}:
            names = {str(tool.get("name")) for tool in allowed if isinstance(tool, dict)}
            tools, choice = [tool for tool in tools if tool["function"]["name"] in names], mode
        case _:
            wanted = "none, auto, required, a function or allowed_tools"
            raise unreadable("tool_choice", choice, wanted)
    is_parallel = given.get("parallel_tool_calls")
    return {"tools": tools, "tool_choice": choice, "parallel_tool_calls": is_parallel}


def _tool(tool: Any, where: str) -> Json:
    match tool:
        case {"type": "function", "name": str()}:
            return function_tool(tool, tool.get("parameters"))
        case _:
            raise unreadable(where, tool, '{"type": "function", "name": "...", "parameters": {...}}')


def _format(text: Mapping[str, Any]) -> Json | None:
    if text.get("verbosity", "medium") != "medium":
        raise UsageError("'text.verbosity' is not supported", mend="leave it out")
    match text.get("format"):
        case None | {"type": "text"}:
            return None
        case {"type": "json_object"}:
            return {"type": "json_object"}
        case {"type": "json_schema", "schema": dict()}:
            described = without_nulls({"name": "answer", **text["format"], "type": None})
            return {"type": "json_schema", "json_schema": described}
        case other:
            raise unreadable("text.format", other, "text, json_object, or json_schema with schema")
