"""How a language model writes calls of functions, and how it is held to that.

Each family of models has its own form, and the chat template shows it: it writes the calls of a conversation as the
model should have written them. So a conversation with known calls is rendered, and the text around them is the form.
A model whose template knows no functions is told about them, and about a form, in the conversation itself.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from agent.features.language.logic.requested_tools import Function, Tools, completed
from agent.features.language.workers.generation.json_schema_integer_bounds import bounded
from agent.features.language.workers.generation.prefix_cache import common_length
from agent.features.language.workers.generation.tagged_call_arguments import Tags, argument_rules, text_rule
from agent.features.language.workers.generation.thinking_text import TAGS
from agent.foundation.errors import UsageError

Messages = Sequence[Mapping[str, Any]]


class Render(Protocol):
    """A chat template."""

    def __call__(self, messages: Messages, tools: Sequence[Mapping[str, Any]], *, is_prompt: bool) -> str:
        """Return the conversation as text; ``is_prompt``: with the beginning of the next answer."""


@dataclass(frozen=True, slots=True)
class CallFormat:
    """The text around the names and arguments of calls."""

    begin: str
    """Before the name of the first function."""
    middle: str
    """Between a name and its arguments."""
    next: str
    """Between the arguments of a call and the next name; empty if an answer has one call at most."""
    end: str
    """After the last arguments."""
    tags: Tags | None = None
    """Around each argument, and ``middle`` is empty; None: the arguments are JSON."""

    @property
    def mark(self) -> str:
        """The first tag of ``begin``, which may follow other text; empty if there is none."""
        found = re.match(r"<[^<>\s]+>|\[[A-Z_]+\]", self.begin)
        return found[0] if found else ""


HERMES: Final = CallFormat(
    '<tool_call>\n{"name": "', '", "arguments": ', '}\n</tool_call>\n<tool_call>\n{"name": "', "}\n</tool_call>"
)
"""The form of Hermes and Qwen."""
FALLBACK: Final = replace(HERMES, next="")
"""The form for models whose template knows no functions. Such a model often repeats its call, so it has only one."""

_PROMPT = """You can call functions to answer. They are described here in JSON:
<tools>
{functions}
</tools>
To call one, write its name and its arguments:
<tool_call>
{{"name": "...", "arguments": {{...}}}}
</tool_call>"""
_SEPARATORS = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
"""As templates write arguments; free blanks would let a weak model write nothing else."""
_NAMES, _IDS, _ARGUMENTS = ("function_a", "function_b"), ("aaaaaaaa1", "aaaaaaaa2"), {"key": 7}
_QUESTION = {"role": "user", "content": "?"}
_PLAIN = {"argument_a": 7, "argument_b": "word"}
"""Arguments that show how they are tagged."""
_ID = re.compile(r',\s*"id":\s*"aaaaaaaa\d"')
"""Mistral's templates show ids, which the models do not write."""


def to_json(
    value: Any,
    ensure_ascii: bool = False,  # noqa: FBT001, FBT002 - templates may give them by position
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,  # noqa: FBT001, FBT002
) -> str:
    """Return the value as Hugging Face's chat templates write it."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def format_of(render: Render, ends: Collection[str]) -> CallFormat | None:
    """Return the form that a chat template shows; None if it knows no functions, or has a form of another kind.

    Args:
        render: the template; it may refuse with ``UsageError``.
        ends: the texts of tokens that end an answer.
    """
    tools = [
        {
            "type": "function",
            "function": {
                "name": name,
                "description": "?",
                "parameters": {
                    "type": "object",
                    "properties": {"key": {"type": "integer", "description": "?"}},
                    "required": ["key"],
                },
            },
        }
        for name in _NAMES
    ]
    try:
        prompt = render([_QUESTION], tools, is_prompt=True)
        once = _calls(prompt, render(_conversation(_ARGUMENTS), tools, is_prompt=False))
    except UsageError:
        return None
    call = rf"(?s)(.+?){_NAMES[0]}(.+?){re.escape(to_json(_ARGUMENTS))}"
    found = re.match(f"{call}(.*)", once)
    if _NAMES[0] not in prompt:
        return None
    if found is None:
        return _tagged_format(
            lambda *calls: _calls(prompt, render(_conversation(*calls), tools, is_prompt=False)), ends
        )
    begin, middle, rest = found.groups()
    if (end := _until_end(rest, ends)) == rest:
        return None
    try:
        twice = _calls(prompt, render(_conversation(_ARGUMENTS, _ARGUMENTS), tools, is_prompt=False))
    except UsageError:  # as Llama's, which has one call in an answer
        twice = ""
    if not begin.lstrip().startswith(("<", "[", "{")):  # text could begin like that, too
        return None
    other = re.match(f"{call}(.+?){_NAMES[1]}{re.escape(middle)}", twice)
    return CallFormat(begin.lstrip(), middle, other[3] if other else "", end)


def _tagged_format(written: Callable[..., str], ends: Collection[str]) -> CallFormat | None:
    """Return the form of a template that writes arguments between tags; ``written`` returns calls as it writes them."""
    call = rf"(?s)(.+?){_NAMES[0]}(.+?)argument_a(.+?)7(.+?)argument_b(.+?)word(.*)"
    try:
        found = re.match(call, _until_end(written(_PLAIN), ends))
        empty = _until_end(written({}), ends).partition(_NAMES[0])[2]
        twice = _until_end(written(_PLAIN, _PLAIN), ends)
    except UsageError:
        return None
    if found is None:
        return None
    begin, first, middle, between, other_middle, rest = found.groups()
    end = rest[len(rest) - common_length(rest[::-1], empty[::-1]) :]
    value_end = rest.removesuffix(end)
    if middle != other_middle or not (end and value_end and between.startswith(value_end)):
        return None
    if not begin.lstrip().startswith(("<", "[")):
        return None
    tags = Tags(first, middle, value_end, between.removeprefix(value_end))
    second = re.match(rf"{call[:-4]}(.+?){_NAMES[1]}", twice)
    following = second[6].removeprefix(value_end) if second else ""
    return CallFormat(begin.lstrip(), "", following, end, tags)


def _until_end(text: str, ends: Collection[str]) -> str:
    """Return the text before the first token that ends an answer."""
    lengths = [at for end in ends if end and (at := text.find(end)) >= 0]
    return text[: min(lengths, default=len(text))]


def _conversation(*arguments: Mapping[str, Any]) -> Messages:
    """Return a conversation with a call for each of the arguments."""
    known = list(zip(_NAMES, _IDS, strict=True))[: len(arguments)]
    called = [
        {"type": "function", "id": call_id, "function": {"name": name, "arguments": given}}
        for (name, call_id), given in zip(known, arguments, strict=True)
    ]
    results = [{"role": "tool", "name": name, "tool_call_id": call_id, "content": "7"} for name, call_id in known]
    return [_QUESTION, {"role": "assistant", "content": "", "tool_calls": called}, *results]


def _calls(prompt: str, text: str) -> str:
    """Return what follows the prompt, from the first tag on in which they differ."""
    begin = common_length(prompt, text)
    if found := re.search(r"[<\[][^<>\[\]\s]*$", text[:begin]):
        begin = found.start()
    before = text[begin:].partition(_NAMES[0])[0]
    # Some templates write empty thoughts, or end those that the prompt has begun.
    begin += max((before.rfind(end) + len(end) for _, end in TAGS if end in before), default=0)
    return _ID.sub("", text[begin:])


# --- models whose template knows no functions ------------------------------------------------------------
def in_words(messages: Messages, tools: Tools) -> list[Mapping[str, Any]]:
    """Return the conversation with functions, calls and results as text, in the form of ``FALLBACK``."""
    found: list[dict[str, Any]] = []
    for message in messages:
        role, text = message["role"], message["content"]
        if calls := message.get("tool_calls"):
            texts = [to_json(call["function"]) for call in calls]
            written = "\n".join(f"<tool_call>\n{call_text}\n</tool_call>" for call_text in texts)
            text = f"{text}\n{written}".lstrip()
        if role == "tool":
            role, text = "user", f"<tool_response>\n{text}\n</tool_response>"
            if found and found[-1]["content"].endswith("</tool_response>"):
                found[-1]["content"] += "\n" + text
                continue
            message = {}  # noqa: PLW2901 - nothing else of it applies to a user
        kept = {name: field for name, field in message.items() if name != "tool_calls"}
        found.append({**kept, "role": role, "content": text})
    if tools.described:
        functions = "\n".join(map(to_json, map(completed, tools.described)))
        found[0]["content"] = f"{_PROMPT.format(functions=functions)}\n\n{found[0]['content']}"
    return list(found)


# --- grammar -----------------------------------------------------------------------------------------------
def grammar_of(
    form: CallFormat, tools: Tools, special: Mapping[str, int], schema: str | None, *, has_blank: bool = False
) -> str:
    """Return a grammar of llguidance for an answer that may be or must be calls.

    Args:
        form: how the model writes calls.
        tools: which ones.
        special: the special tokens, by their text.
        schema: JSON schema of an answer without calls; None: any text.
        has_blank: whether the answer may begin with a blank that is no part of it.
    """

    def literal(text: str) -> str:
        parts = re.split(f"({'|'.join(map(re.escape, special))})", text) if special else [text]
        found = [f"<[{special[part]}]>" if part in special else to_json(part) for part in parts if part]
        return " ".join(found)

    mark, blank = form.mark, '" "? ' * has_blank
    calls = f"{blank}{literal(form.begin)} calls"
    rules = []
    if tools.is_required:
        start = calls
    elif schema is not None:
        start = f"{calls} | {blank}%json {schema}"
    elif not mark:  # a call is recognized by its first character
        start = f"{calls} | other"
        rules.append(f"other: /\\s*[^\\s{re.escape(form.begin[0])}](.|\\n)*/")
    else:
        rules = ["text: TEXT", "TEXT: /(.|\\n)*/"]
        rest = f"{literal(form.begin[len(mark) :])} calls"
        if mark in special:
            start = f"text | text {literal(mark)} {rest}"
        else:
            start = f"text | marked {rest}"
            rules.append(f"marked[lazy]: TEXT {literal(mark)}")
    more = tools.calls_max - 1 if form.next else 0
    repeated = f"({literal(form.next)} call){{0,{more}}}" if more else ""
    rules += [
        f"calls: call {repeated} {literal(form.end)}",
        f"call: {' | '.join(f'call{index}' for index in range(len(tools.functions)))}",
    ]
    if form.tags is not None:
        rules += text_rule(form.tags, literal)
    for index, function in enumerate(tools.functions):
        if form.tags is not None:
            name = f"arguments{index}x"
            rules.append(f"call{index}: {literal(function.name)} {name}")
            rules += argument_rules(form.tags, function, name, literal)
            continue
        arguments = to_json(confined(function))
        rules.append(f"call{index}: {literal(function.name + form.middle)} %json {arguments}")
    return "\n".join([f"start: {start}", *rules])


def confined(function: Function) -> Mapping[str, Any]:
    """Return the schema of the function's arguments with what llguidance needs to know."""
    options = _SEPARATORS | {"lenient": not function.is_strict}
    return {**bounded(function.parameters), "x-guidance": options}
