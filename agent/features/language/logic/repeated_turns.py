"""Joins messages of one role that follow each other, which chat templates such as Gemma's and Mistral's refuse."""

from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from typing import Any


def has_repeated_turns(messages: Any) -> bool:
    """Whether ``joined_turns`` would change the messages, which may be any value."""
    if not isinstance(messages, (list, tuple)) or len(messages) <= 1:
        return False
    return any(role and role == following for role, following in pairwise(map(_role, messages)))


def joined_turns(messages: Sequence[Any]) -> list[Any]:
    """Return the messages of a chat completion with one for each turn; a line break separates the texts."""
    found: list[Any] = []
    for role, group in groupby(messages, _role):
        turn = [*group]
        if not role or len(turn) == 1:
            found += turn
            continue
        contents = [message["content"] for message in turn]
        if all(isinstance(body, str) for body in contents):
            content: Any = "\n".join(contents)
        else:
            content = [part for body in contents for part in _parts(body)]
        found.append({**turn[-1], "content": content})
    return found


def _role(message: Any) -> str:
    """Return the role of a message that can be joined with others; empty for calls, results and anything else."""
    if not isinstance(message, Mapping) or message.get("tool_calls"):
        return ""
    is_plain = isinstance(message.get("content"), str | list)
    return message["role"] if is_plain and message.get("role") in ("system", "user", "assistant") else ""


def _parts(content: str | list[Any]) -> list[Any]:
    return [{"type": "text", "text": content}] if isinstance(content, str) else content
