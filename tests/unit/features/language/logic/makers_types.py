"""Checks answers against the types of OpenAI's and Anthropic's own packages: no conversions, and no unknown fields."""

import json
from functools import cache

from pydantic import TypeAdapter

adapter = cache(TypeAdapter)


def strictly(kind, text):
    return adapter(kind).validate_json(text, strict=True, extra="forbid")


def events_in(kind, stream: bytes) -> list:
    """Return the events of a stream, each of which is named after its type."""
    assert stream.endswith(b"\n\n")
    found = []
    for event in stream.decode().split("\n\n")[:-1]:
        if not event.startswith(":"):
            name, data = event.split("\n")
            assert data.startswith("data: ")
            assert name == f"event: {json.loads(data[6:])['type']}"
            found.append(strictly(kind, data[6:]))
    return found
