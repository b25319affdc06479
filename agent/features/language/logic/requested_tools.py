"""Reads which functions a model may call, and the calls in a conversation.

Source: OpenAI API reference, "Create chat completion"; Hugging Face's chat templates take functions and calls in the
same form, but the arguments of a call as an object instead of a text.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import orjson

from agent.foundation.errors import UsageError

FUNCTIONS_MAX: Final = 128
"""As in OpenAI's API."""
CALLS_MAX: Final = 16
"""Most calls in one answer: a weak model would repeat itself until the deadline."""
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_ID = re.compile(r"[A-Za-z0-9]{9}")


@dataclass(frozen=True, slots=True)
class Function:
    """A function that the model may call."""

    name: str
    parameters: Mapping[str, Any]
    """JSON schema of its arguments, which are an object."""
    is_strict: bool = False
    """Whether to refuse a schema that cannot be enforced in every detail."""


@dataclass(frozen=True, slots=True)
class Tools:
    """What a request says about functions."""

    described: tuple[Mapping[str, Any], ...] = ()
    """All functions, as the client has written them."""
    functions: tuple[Function, ...] = ()
    """The functions that may be called."""
    is_required: bool = False
    """Whether the answer is a call, and no text."""
    calls_max: int = CALLS_MAX


def read_tools(given: Mapping[str, Any]) -> Tools:
    """Return what the body of a request says in ``tools``, ``tool_choice`` and ``parallel_tool_calls``.

    Raises:
        UsageError: the text names the parameter.
    """
    tools, choice = given.get("tools", []), given.get("tool_choice", "auto")
    if not isinstance(tools, list) or len(tools) > FUNCTIONS_MAX:
        raise UsageError(f"tools is not a list of at most {FUNCTIONS_MAX} functions")
    functions = [_function(tool, f"tools[{index}]") for index, tool in enumerate(tools)]
    is_parallel = given.get("parallel_tool_calls", True)
    if not isinstance(is_parallel, bool):
        raise UsageError("parallel_tool_calls is neither true nor false", why=f"given {is_parallel!r:.40}")
    calls_max = CALLS_MAX if is_parallel else 1
    match choice:
        case "none":
            return Tools()
        case "auto" | "required":
            chosen = functions
        case {"type": "function", "function": {"name": str() as name}}:
            chosen, calls_max = [function for function in functions if function.name == name], 1
        case _:
            raise UsageError(
                "tool_choice is neither none, auto, required nor a function",
                mend='send {"type": "function", "function": {"name": "..."}}',
            )
    if choice != "auto" and not chosen:
        raise UsageError("tool_choice asks for a function that is not in tools")
    return Tools(tuple(tools), tuple(chosen), choice != "auto", calls_max)


def drop_forbidden_tools(request: dict[str, Any]) -> None:
    """Remove the tools if ``tool_choice`` forbids them: a model that sees them may write a call as text."""
    if request.get("tool_choice") == "none":
        for name in ("tools", "tool_choice", "parallel_tool_calls"):
            request.pop(name, None)


def fill_empty_arguments(request: dict[str, Any]) -> None:
    """Clients that join the pieces of a streamed call without parameters get an empty text, which engines refuse."""
    messages = request.get("messages")
    for message in messages if isinstance(messages, list) else ():
        calls = message.get("tool_calls") if isinstance(message, dict) else None
        for call in calls if isinstance(calls, list) else ():
            function = call.get("function") if isinstance(call, dict) else None
            if isinstance(function, dict) and function.get("arguments") == "":
                function["arguments"] = "{}"


def offer_only_named_tool(request: dict[str, Any]) -> bool:
    """If ``tool_choice`` is an object, keep only the tool that it names, and return True.

    llama-server and SGLang would let the model call any other.

    Raises:
        UsageError: it names none of the tools.
    """
    if not isinstance(choice := request.get("tool_choice"), dict):
        return False
    name, tools = _function_name(choice), request.get("tools")
    request["tools"] = [tool for tool in tools if _function_name(tool) == name] if isinstance(tools, list) else []
    if not (name and request["tools"]):
        raise UsageError("tool_choice names no function among the tools")
    return True


def _function_name(tool: Any) -> Any:
    function = tool.get("function") if isinstance(tool, dict) else None
    return function.get("name") if isinstance(function, dict) else None


def _function(tool: Any, where: str) -> Function:
    match tool:
        case {"type": "function", "function": {"name": str() as name} as function}:
            parameters = function.get("parameters") or {"properties": {}}
        case _:
            raise UsageError(
                f"{where} is not a function",
                mend='send {"type": "function", "function": {"name": "...", "parameters": {...}}}',
            )
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"the name of {where} is not made of 1 to 64 letters, digits, _, . and -", why=f"given {name!r:.80}"
        )
    if not isinstance(parameters, dict) or parameters.get("type", "object") != "object":
        raise UsageError(f"parameters of {where} is not the JSON schema of an object")
    try:
        orjson.dumps(parameters)
    except TypeError:  # it was parsed from JSON, so only its depth or the size of a number can be wrong
        raise UsageError(f"parameters of {where} is nested too deep, or has too large a number") from None
    schema = {"type": "object", **parameters}
    if "properties" in schema:  # the function would not expect other properties
        schema.setdefault("additionalProperties", False)
    return Function(name, schema, function.get("strict") is True)


def completed(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a function with a description and parameters, also if the client has left them out."""
    function = tool["function"]
    parameters = function.get("parameters") or {"type": "object", "properties": {}}
    content = {"name": function["name"], "description": function.get("description") or ""}
    return {"type": "function", "function": {**content, "parameters": parameters}}


def arguments_in(messages: Sequence[Any]) -> Iterator[bytes]:
    """Yield the JSON texts that ``read_calls`` will parse."""
    for message in messages:
        calls = message.get("tool_calls") if isinstance(message, dict) else None
        for call in calls if isinstance(calls, list) else ():
            match call:
                case {"function": {"arguments": str() as arguments}}:
                    yield arguments.encode()
                case _:  # ``read_calls`` refuses it
                    pass


def read_calls(value: Any, where: str) -> list[Mapping[str, Any]]:
    """Return the calls of an earlier answer as chat templates expect them.

    Raises:
        UsageError: one is malformed; names ``where``.
    """
    found: list[Mapping[str, Any]] = []
    for call in value if isinstance(value, list) else [None]:
        match call:
            case {"function": {"name": str() as name, "arguments": str() | dict() as arguments}, **more}:
                function = {"name": name, "arguments": _object(arguments)}
            case _:
                raise UsageError(f"tool_calls of {where} has an element that is not a function call")
        found.append({"id": call_id(more.get("id")), "type": "function", "function": function})
    return found


def name_results(messages: Sequence[dict[str, Any]]) -> None:
    """Add the name of the function to each result without one, as some templates want it."""
    names: dict[str, str] = {}
    for message in messages:
        names |= {call["id"]: call["function"]["name"] for call in message.get("tool_calls", ())}
        if message["role"] == "tool":
            message.setdefault("name", names.get(message["tool_call_id"], ""))


def call_id(given: Any) -> str:
    """Return the id of a call in the form that Mistral's templates demand: nine letters and digits."""
    text = str(given)
    return text if _ID.fullmatch(text) else hashlib.sha256(text.encode()).hexdigest()[:9]


def _object(arguments: str | dict[str, Any]) -> Any:
    """Return the arguments as an object, or unchanged if the earlier answer was cut off within them."""
    if isinstance(arguments, dict):
        return arguments
    try:
        return orjson.loads(arguments or "{}")
    except orjson.JSONDecodeError:
        return arguments
