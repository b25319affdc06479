"""Which settings a running site can change, and what differs between two sets of settings.

A key is dotted, such as ``serving.shares``. A named section, such as ``datasets.mnist``, counts as one key.
"""

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import Any

from agent.config.declarations import ANY, entries
from agent.config.settings import SiteSettings


@cache
def _live_keys() -> tuple[str, ...]:
    """Keys, and sections of named tables. Sockets, shared memory and sandboxes were made for most of the others."""
    names = (entry.name.removesuffix(f".{ANY}") for entry in entries() if entry.declared.is_live)
    return tuple(name for name in names if ANY not in name)


def is_live(key: str) -> bool:
    """Whether a change of ``key`` takes effect without a restart."""
    return any(key == live or key.startswith(f"{live}.") for live in _live_keys())


def changed_keys(old: SiteSettings, new: SiteSettings) -> tuple[str, ...]:
    """Return the keys whose values differ, in the order of their declaration."""
    return tuple(_changed(old, new, ""))


def running_after(running: SiteSettings, wanted: SiteSettings) -> SiteSettings:
    """Return ``running`` with the live keys of ``wanted``."""
    for key in _live_keys():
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
