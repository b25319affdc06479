"""Translates declared answers into TypeScript."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

from msgspec import Struct

from agent.foundation.json_object import JsonObject, is_declared
from agent.wire.questions import Question

SCALARS = {str: "string", int: "number", float: "number", bool: "boolean", NoneType: "null", Any: "any", object: "any"}


def write_declarations(routes: Mapping[str, object], questions: Iterable[Question[Any, Any]]) -> str:
    """Return the namespace ``Api``, with an interface for each class that these answers contain or inherit from."""
    translator = Translator()
    by_route = [
        f"R extends `{_write_pattern(route)}` ? {translator.translate(kind)} :" for route, kind in routes.items()
    ]
    by_question = [f'"{question.name}": {translator.translate(question.answer)};' for question in questions]
    lines = [
        "declare namespace Api {",
        *("type ByRoute<R> =", *by_route, "unknown;"),
        *("interface ByQuestion {", *by_question, "}"),
        *translator.interfaces,
        "}",
    ]
    return "\n".join(lines)


def _write_pattern(route: str) -> str:
    return re.sub(r"\{\w+\}", "${string}", route)


class Translator:
    """Collects an interface for each class that it meets."""

    def __init__(self) -> None:
        self.interfaces: list[str] = []
        self._classes: dict[str, type] = {}

    def translate(self, kind: Any) -> str:
        """Return an annotation as a type of TypeScript."""
        origin, parts = get_origin(kind), get_args(kind)
        if kind in SCALARS:
            return SCALARS[kind]
        if origin in (Literal, Union, UnionType):
            return " | ".join(map(json.dumps if origin is Literal else self.translate, parts))
        if origin in (list, Sequence) or (origin is tuple and parts[-1] is Ellipsis):
            return f"Array<{self.translate(parts[0])}>"
        if origin is tuple:
            return f"[{', '.join(map(self.translate, parts))}]"
        if origin in (dict, Mapping):
            return f"Record<string, {self.translate(parts[1])}>"
        return self._declare(kind)

    def _declare(self, kind: type) -> str:
        name = kind.__name__
        if name in self._classes:
            assert self._classes[name] is kind, f"{kind} and {self._classes[name]} need different names"
            return name
        self._classes[name] = kind
        types, required = _list_keys(kind)
        keys = [f"  {key}{'' if key in required else '?'}: {self.translate(part)};" for key, part in types.items()]
        self.interfaces.append("\n".join([f"interface {name} {{", *keys, "}"]))
        for base in kind.__bases__:
            if is_declared(base) and base is not JsonObject:
                self._declare(base)
        return name


def _list_keys(kind: Any) -> tuple[dict[str, Any], set[str]]:
    """Return the type of each key, and the keys that are never absent."""
    if is_declared(kind):
        return kind.list_types(), kind.list_required()
    if is_typeddict(kind):
        return get_type_hints(kind), set(kind.__required_keys__)
    assert isinstance(kind, type), f"{kind} has no translation"
    assert issubclass(kind, Struct), f"{kind} has no translation"
    return get_type_hints(kind), set(kind.__struct_fields__)
