"""Which settings a running site can change, and what differs between two sets of settings.

A key is dotted, such as ``serving.shares``. A named section, such as ``datasets.mnist``, counts as one key.
"""

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

from agent.config.settings import SiteSettings

LIVE = (
    "alerts",
    "datasets",
    "fleet",
    "log",
    "review",
    "sinks",
    "sources",
    "storage",
    "upgrades",
    "upstreams",
    "serving.blob_bytes_per_s",
    "serving.code.allowed",
    "serving.queue_max_s",
    "serving.server_name",
    "serving.sessions_bytes",
    "serving.shares",
    "serving.text_max_s",
    "listen.http_tokens",
    "page.roles",
    "page.viewers",
    "tracing.share",
    "training.code",
    "training.enabled",
    "training.memory_bytes",
)
"""Keys and whole sections that some ``Feature.reconfigure`` applies. Sockets, shared memory and sandboxes were made for
most of the others."""


def is_live(key: str) -> bool:
    """Whether a change of ``key`` takes effect without a restart."""
    return any(key == one or key.startswith(f"{one}.") for one in LIVE)


def changed_keys(old: SiteSettings, new: SiteSettings) -> tuple[str, ...]:
    """Return the keys whose values differ, in the order of their declaration."""
    return tuple(_changed(old, new, ""))


def running_after(running: SiteSettings, wanted: SiteSettings) -> SiteSettings:
    """Return ``running`` with the live keys of ``wanted``."""
    for key in LIVE:
        running = _with(running, wanted, key)
    return running


def _changed(old: Any, new: Any, above: str) -> Iterator[str]:
    for entry in fields(old):
        key, before, after = above + entry.name, getattr(old, entry.name), getattr(new, entry.name)
        if is_dataclass(before):
            yield from _changed(before, after, f"{key}.")
        elif isinstance(before, Mapping):
            names = sorted({*before, *after})
            yield from (f"{key}.{name}" for name in names if before.get(name) != after.get(name))
        elif before != after:
            yield key


def _with(old: Any, new: Any, key: str) -> Any:
    name, _, below = key.partition(".")
    value = getattr(new, name)
    return replace(old, **{name: _with(getattr(old, name), value, below) if below else value})
