"""Refuses tools that a chat template does not know, because engines silently leave them out of the prompt."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from agent.foundation.errors import UsageError


@dataclass(frozen=True, slots=True)
class ToolSupport:
    """What a chat template shows to the model."""

    shows_tools: bool = True
    shows_calls: bool = True

    def check(self, request: Mapping[str, Any]) -> None:
        """Raise ``UsageError`` if the model would not see the request's tools, or its own earlier calls."""
        if (request.get("tools") and not self.shows_tools) or (not self.shows_calls and _has_calls(request)):
            raise UsageError(
                "tools and their calls are not supported for this model",
                why="its chat template does not know them, so its engine would ignore them",
                mend="use a model that was trained for tools, or convert this one for the built-in engine",
            )


def _has_calls(request: Mapping[str, Any]) -> bool:
    messages = request.get("messages")
    return isinstance(messages, list) and any(isinstance(item, dict) and item.get("tool_calls") for item in messages)
