"""Finds out from a model's files which parts of a request ``transformers serve`` would drop.

Source: transformers 5.27.1, ``cli/serving/utils.py``.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from agent.features.model_servers.logic.model_config import read_number, text_config
from agent.features.model_servers.logic.tool_support import ToolSupport
from agent.foundation.errors import UsageError

_PARSED_TYPES: Final = re.compile(r"qwen2(_moe|_vl|_5_vl)?|qwen3(_next|(_vl)?(_moe)?|_5(_moe)?(_text)?)|gemma4")
"""The values of ``model_type`` whose calls it reads without a ``response_template``."""
_MEDIA: Final = ("image_url", "input_image", "input_audio", "audio_url", "video_url")


@dataclass(frozen=True, slots=True)
class TransformersModel:
    """What the engine can do with one model."""

    context: int
    """0 if the model names none."""
    tool_support: ToolSupport
    parses_calls: bool
    has_processor: bool

    def check(self, request: Mapping[str, Any]) -> None:
        """Raise ``UsageError`` for tools, calls and media that would not reach the model, or not come back."""
        self.tool_support.check(request)
        if request.get("tools") and not self.parses_calls:
            raise UsageError(
                "tools are not supported for this model",
                why="transformers serve would return its calls as text",
                mend="add a response_template to its tokenizer_config.json, or serve it with another engine",
            )
        if not self.has_processor and (kind := _find_media(request)):
            raise UsageError(f"{kind} is not supported for this model", why="it reads only text", mend="leave it out")


def read_model(
    folder: Path, config: Mapping[str, Any], tokenizer: Mapping[str, Any], templates: str
) -> TransformersModel:
    """``config`` and ``tokenizer``: the content of its two files with settings. ``templates``: those for chats."""
    words = set(re.findall(r"\w+", templates))
    if response_template := tokenizer.get("response_template"):
        parses_calls = "tool_calls" in str(response_template)
    else:
        parses_calls = _PARSED_TYPES.fullmatch(str(config.get("model_type"))) is not None
    return TransformersModel(
        read_number(text_config(config), "max_position_embeddings"),
        ToolSupport("tools" in words, "tool_calls" in words),
        parses_calls,
        has_processor=any(folder.glob("*processor_config.json")),
    )


def _find_media(request: Mapping[str, Any]) -> str:
    """Return the type of the first part that is an image, a sound or a video."""
    messages = request.get("messages")
    for message in messages if isinstance(messages, list) else ():
        parts = message.get("content") if isinstance(message, dict) else None
        for part in parts if isinstance(parts, list) else ():
            if isinstance(part, dict) and part.get("type") in _MEDIA:
                return str(part["type"])
    return ""
