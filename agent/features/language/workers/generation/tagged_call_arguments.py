"""Arguments of calls that a language model writes between tags instead of as JSON, as Qwen3-Coder and GLM-4.5 do.

A text stands there as it is, and everything else as JSON. The client gets all of it as one JSON object.
"""

import codecs
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from agent.features.language.logic.requested_tools import Function
from agent.features.language.workers.generation.generated_text import partial_match_length
from agent.features.language.workers.generation.json_schema_integer_bounds import bounded

_KEYS: Final = frozenset({"type", "properties", "required", "additionalProperties", "title", "description"})
"""What the schema of such arguments may say; a function with more is described in words and called with JSON."""
_LIMITS: Final = frozenset({"pattern", "format", "minLength", "maxLength"})
"""Not checked in texts between tags, so a strict function that has one is called with JSON."""
_KEY = re.compile(r"[\w.-]+")
TEXT_RULE: Final = "tagged_text"
QUOTE: Final = '"'


@dataclass(frozen=True, slots=True)
class Tags:
    """The text around the names and values of arguments."""

    first: str
    """Before the first name."""
    middle: str
    """Between a name and its value."""
    end: str
    """After each value."""
    next: str
    """Between that and the next name."""


def can_be_tagged(function: Function) -> bool:
    """Whether the function's arguments are plain enough: a list of properties without references or conditions."""
    schema = function.parameters
    properties = schema.get("properties")
    if schema.keys() - _KEYS or schema.get("additionalProperties") is not False:
        return False
    return isinstance(properties, dict) and all(
        _KEY.fullmatch(key)
        and isinstance(spec, dict)
        and "$ref" not in json.dumps(spec)
        and not (function.is_strict and spec.keys() & _LIMITS)
        for key, spec in properties.items()
    )


def texts_of(function: Function) -> frozenset[str]:
    """Return the names of the arguments that are texts."""
    properties: Mapping[str, Any] = function.parameters.get("properties") or {}
    return frozenset(key for key, spec in properties.items() if _is_text(spec))


def _is_text(schema: Any) -> bool:
    if not isinstance(schema, dict):
        return False
    if "enum" in schema or "const" in schema:
        return all(isinstance(choice, str) for choice in _choices(schema))
    kind = schema.get("type")
    others = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
    return kind == "string" or (isinstance(kind, list) and "string" in kind) or any(map(_is_text, others))


def _choices(schema: Mapping[str, Any]) -> list[Any]:
    return [schema["const"]] if "const" in schema else list(schema.get("enum", ()))


# --- grammar -----------------------------------------------------------------------------------------------
def text_rule(tags: Tags, literal: Callable[[str], str]) -> list[str]:
    """Return the rules of a text with its end, for all functions."""
    end = literal(tags.end)
    lazy = "" if end.startswith("<") else "[lazy]"  # a special token cannot be a part of the text
    return [f"{TEXT_RULE}{lazy}: TAGGED {end}", "TAGGED: /(.|\\n)*/"]


def argument_rules(tags: Tags, function: Function, name: str, literal: Callable[[str], str]) -> list[str]:
    """Return the rules of a function's arguments; ``name``: of the first rule, and the beginning of the others'."""
    properties = list(function.parameters["properties"].items())
    needed, texts = function.parameters.get("required", ()), texts_of(function)
    count, rules = len(properties), list[str]()
    # Before the argument with this number, there was none (first) or one.
    for state, begin in (("", tags.first), ("n", tags.next)):
        for index, (key, _) in enumerate(properties):
            given = f"{literal(begin + key + tags.middle)} {name}v{index} {name}n{index + 1}"
            left_out = "" if key in needed else f" | {name}{state}{index + 1}"
            rules.append(f"{name}{state}{index}: {given}{left_out}")
    rules += [f'{name}{state}{count}: ""' for state in ("", "n")]
    for index, (key, schema) in enumerate(properties):
        value, choices = TEXT_RULE, _choices(schema)
        if key not in texts:
            value = f"%json {json.dumps(bounded(schema))} {literal(tags.end)}"
        elif choices:
            value = f"({' | '.join(map(literal, choices))}) {literal(tags.end)}"
        rules.append(f"{name}v{index}: {value}")
    return [f"{name}: {name}0", *rules]


# --- reader ------------------------------------------------------------------------------------------------
class TaggedArguments:
    """Turns the arguments of one call into JSON while the model writes them."""

    def __init__(self, tags: Tags, texts: frozenset[str]) -> None:
        """``texts``: names of the arguments that are texts."""
        self._tags, self._texts = tags, texts
        self._begin, self._comma = tags.first.encode(), ""
        """Before the next name, in what the model writes and in JSON."""
        self._is_value = self._is_text = False
        self._json = "{"
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def take(self, held: bytes) -> tuple[str, bytes, bool]:
        """Return the JSON of what the model has written, what is left of it, and whether that was all."""
        is_complete, before = False, -1
        while held and not is_complete and len(held) != before:
            before = len(held)
            if self._is_value:
                held = self._take_value(held)
            elif held.startswith(self._begin):
                held = self._take_name(held)
            elif not self._begin.startswith(held):  # else an argument may follow
                is_complete = True
                self._json += "}"
        found, self._json = self._json, ""
        return found, held, is_complete

    def _take_name(self, held: bytes) -> bytes:
        name, middle, rest = held[len(self._begin) :].partition(self._tags.middle.encode())
        if not middle:
            return held
        key = name.decode()
        self._is_value, self._is_text = True, key in self._texts
        self._json += f"{self._comma}{json.dumps(key)}: {QUOTE * self._is_text}"
        self._begin, self._comma = self._tags.next.encode(), ", "
        return rest

    def _take_value(self, held: bytes) -> bytes:
        end = self._tags.end.encode()
        value, found, rest = held.partition(end)
        if not found:  # a part of the end may be there
            part = partial_match_length(held, end)
            value, rest = held[: len(held) - part], held[len(held) - part :]
        text = self._decoder.decode(value)
        self._json += json.dumps(text, ensure_ascii=False)[1:-1] if self._is_text else text
        if found:
            self._json += QUOTE * self._is_text
            self._is_value = False
        return rest
