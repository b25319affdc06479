"""Translates a request of Anthropic's Messages API into one for a chat completion.

Source: Claude API reference, "Create a Message".
"""

from collections.abc import Mapping
from typing import Any, Final

import orjson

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
        "messages",
        "system",
        "max_tokens",
        "stop_sequences",
        "tools",
        "tool_choice",
        "thinking",
        "output_config",
        "output_format",
        "context_management",
    }
)
_WITHOUT_EFFECT: Final = frozenset(
    {"model", "stream", "metadata", "service_tier", "speed", "cache_control", "diagnostics"}
)
_CHOICES: Final = {"auto": "auto", "any": "required", "none": "none"}


def chat_of_message_request(content: Mapping[str, Any]) -> Json:
    """Return the request for a chat completion, without ``model`` and ``stream``.

    Raises:
        UsageError: the text names what cannot be translated.
    """
    given = without_nulls(content)
    check_known(given, _READ | _WITHOUT_EFFECT | SAMPLING)
    _check_edits(object_of(given, "context_management", ("edits",)))
    conversation = _conversation(given)
    output = object_of(given, "output_config", ("effort", "format"))
    found = {
        "messages": conversation.messages(),
        **{name: value for name, value in given.items() if name in SAMPLING},
        **_tools(given),
        "max_tokens": token_limit(given, "max_tokens"),
        "stop": given.get("stop_sequences") or None,
        "response_format": _format(output.get("format", given.get("output_format"))),
        "reasoning_effort": output.get("effort"),
    }
    if "thinking" in given and isinstance(options := given.get("chat_template_kwargs", {}), dict):
        found["chat_template_kwargs"] = {"enable_thinking": wants_thoughts(given), **options}
    if conversation.ends_with_answer:
        found |= {"continue_final_message": True, "add_generation_prompt": False}
    return without_nulls(found)


def wants_thoughts(content: Mapping[str, Any]) -> bool:
    """Whether the client has asked for thoughts; other clients expect the text in the first block."""
    match content.get("thinking"):
        case None | {"type": "disabled"}:
            return False
        case {"type": str()}:
            return True
        case other:
            raise unreadable("thinking", other, "the type enabled, adaptive or disabled")


def _check_edits(management: Mapping[str, Any]) -> None:
    """Refuse to have parts of the conversation removed."""
    for where, edit in listed(management.get("edits", []), "context_management.edits"):
        if not isinstance(edit, dict) or edit.get("keep") not in ("all", {"type": "all"}):
            raise UsageError(f"{where} is not supported", mend="leave it out")


def _conversation(given: Mapping[str, Any]) -> Conversation:
    found = Conversation()
    if system := given.get("system"):
        found.add("system", _parts(system, "system"))
    if not given.get("messages"):
        raise UsageError("the request has no messages")
    for where, message in listed(given["messages"], "messages"):
        match message:
            case {"role": "user" | "assistant" | "system" as role, "content": content}:
                _add_message(found, role, content, f"{where}.content")
            case _:
                raise unreadable(where, message, '{"role": "user", "content": "..."}')
    return found


def _add_message(conversation: Conversation, role: str, content: Any, where: str) -> None:
    """Add the blocks of a message; results of functions come before its text, in messages of their own."""
    parts = []
    for place, block in listed([text_part(content)] if isinstance(content, str) else content, where):
        match block:
            case {"type": "tool_use", "id": str(call), "name": str(name), "input": dict(arguments)}:
                conversation.add_call(call, name, orjson.dumps(arguments).decode())
            case {"type": "tool_result", "tool_use_id": str(call)}:
                result = _parts(block.get("content") or "", f"{place}.content")
                failed = [text_part("Error:")] if block.get("is_error") else []
                conversation.add_result(call, failed + result)
            case {"type": "thinking", "thinking": str(text)}:
                conversation.add_thoughts(text)
            case {"type": "redacted_thinking"}:  # only Anthropic can read it
                pass
            case _:
                parts.append(_part(block, place))
    if parts:
        conversation.add(role, parts)


def _parts(content: Any, where: str) -> list[Json]:
    if isinstance(content, str):
        return [text_part(content)]
    return [_part(part, place) for place, part in listed(content, where)]


def _part(block: Any, where: str) -> Json:
    match block:
        case {"type": "text", "text": str(text)}:
            return text_part(text)
        case {"type": "document", "source": {"type": "text", "data": str(text)}}:
            return text_part(text)
        case {"type": "image", "source": {"type": "url", "url": str(url)}}:
            return picture_part(url)
        case {"type": "image", "source": {"media_type": str(kind), "data": str(data)}}:
            return picture_part(f"data:{kind};base64,{data}")
        case _:
            wanted = "text, image, a document of plain text, tool_use, tool_result or thinking"
            raise unreadable(where, block, wanted)


def _tools(given: Mapping[str, Any]) -> Json:
    tools = [_tool(tool, where) for where, tool in listed(given.get("tools", []), "tools")]
    wanted = given.get("tool_choice", {"type": "auto"})
    choice: str | Json
    match wanted:
        case {"type": "auto" | "none"} if not tools:  # some servers refuse a choice among no tools
            return {}
        case {"type": "auto" | "any" | "none" as kind}:
            choice = _CHOICES[kind]
        case {"type": "tool", "name": str(name)}:
            choice = {"type": "function", "function": {"name": name}}
        case _:
            raise unreadable("tool_choice", wanted, "the type auto, any, none, or tool with name")
    is_parallel = False if wanted.get("disable_parallel_tool_use") else None
    return {"tools": tools, "tool_choice": choice, "parallel_tool_calls": is_parallel}


def _tool(tool: Any, where: str) -> Json:
    match tool:
        case {"name": str(), "input_schema": dict(schema)}:
            return function_tool(tool, schema)
        case _:
            raise unreadable(where, tool, '{"name": "...", "input_schema": {...}}')


def _format(wanted: Any) -> Json | None:
    match wanted:
        case None:
            return None
        case {"type": "json_schema", "schema": dict(schema)}:
            return {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
        case _:
            raise unreadable("output_config.format", wanted, "json_schema with schema")
