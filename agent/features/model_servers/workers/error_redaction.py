"""Removes from an error what applications must not learn: a model server's address, files and other models.

Operators find them in the model's log and in its status.
"""

import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from agent.features.language.logic.server_model_names import LATEST, is_same_model
from agent.features.model_servers.drivers.model_server_client import ModelServer

HIDDEN: Final = "(hidden)"
_PORT: Final = r"(?::\d{1,5})?"
_ADDRESS: Final = re.compile(
    rf"(?<![\w.])(\d{{1,3}}(?:\.\d{{1,3}}){{3}}){_PORT}|\[([0-9a-fA-F:.]+)\]{_PORT}|(?<![\w:])([0-9a-fA-F]*:[0-9a-fA-F:]+)(?!\w)"
)
_URL: Final = re.compile(r"\b(?:https?|grpc|tcp|unix)://[^\s\"'\\<>]*[^\s\"'\\<>.,;:)]")
_FRAME: Final = re.compile(r"""(?:\s|\\n)*File \\?"[^"]*", line \d+(?:, in [\w<>]+)?""")
"""Of a traceback, also inside JSON. FastAPI adds one to each validation error."""
_PATH: Final = re.compile(r"(?<![\w:/.])/(?!v\d/)(?:[\w.@+-]+/){2,}[\w.@+-]*\w")
"""Of a file. The routes of the APIs are kept."""


def redact(text: str, server: ModelServer, other_models: Iterable[str], own_model: str, request: bytes) -> str:
    """Return an error's text for the application that has sent ``request``.

    What the request itself contains is kept. The application needs to see which of its URLs or words is wrong, and
    could otherwise guess names and watch which of them are hidden.
    """

    def hide(found: re.Match[str]) -> str:
        return found[0] if found[0].encode(errors="replace") in request else HIDDEN

    def hide_address(found: re.Match[str]) -> str:
        try:
            ip_address(found[1] or found[2] or found[3])
        except ValueError:  # a time, for example
            return found[0]
        return hide(found)

    text = text.replace(f" at {server.label}", "")
    text = _PATH.sub(hide, _FRAME.sub("", _ADDRESS.sub(hide_address, _URL.sub(hide, text))))
    host = re.escape(urlsplit(server.url).hostname or HIDDEN)
    # A name without a dot, such as "vllm", may also be an ordinary word.
    text = re.sub(rf"{host}{_PORT}" if "." in host else rf"\b{host}:\d+|(?<='){host}(?=')", hide, text)
    names = {form for name in other_models if not is_same_model(name, own_model) for form in _forms(name)}
    for name in sorted(names, key=len, reverse=True):
        if name and name in text:
            text = re.sub(rf"(?<![\w/-]){re.escape(name)}(?![\w/-]|[.:]\w)", hide, text)
    return text


def _forms(name: str) -> tuple[str, str]:
    return name, name.removesuffix(LATEST)
