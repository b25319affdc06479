"""A site's settings as others may see them: without secrets, and without where its data are."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import Field, fields, is_dataclass
from typing import Any

from agent.config.settings import SiteSettings
from agent.foundation.secret_redaction import HIDDEN, redacted
from agent.foundation.setting_declaration import declaration_of

_SECRET = re.compile(r"(password|passphrase|secret|token|(^|_)key)$|webhook")
"""Names of keys whose texts are hidden even without ``is_private``; files that hold a secret are named."""


def shown_settings(settings: SiteSettings) -> dict[str, Any]:
    """Every section with its keys, as JSON values."""
    found: dict[str, Any] = _shown(settings)
    return found


def keys_with_values(settings: Any) -> Iterator[tuple[str, Any, bool]]:
    """Each key of all sections, its value, and whether others may not see it."""
    if isinstance(settings, Mapping):
        for part in settings.values():
            yield from keys_with_values(part)
    elif is_dataclass(settings):
        for entry in fields(settings):
            value = getattr(settings, entry.name)
            yield entry.name, value, _is_hidden(entry, value)
            yield from keys_with_values(value)


def _is_hidden(entry: Field[Any], value: Any) -> bool:
    is_secret = isinstance(value, str | tuple) and _SECRET.search(entry.name) is not None
    return bool(value) and (is_secret or declaration_of(entry).is_private)


def _shown_key(entry: Field[Any], value: Any) -> Any:
    if value is None:
        return declaration_of(entry).least
    return HIDDEN if _is_hidden(entry, value) else _shown(value)


def _shown(value: Any) -> Any:
    match value:
        case None | bool() | int() | float():
            return value
        case Mapping():
            return {key: _shown(child) for key, child in value.items()}
        case tuple() | list() | frozenset():
            return [_shown(child) for child in value]
        case _ if is_dataclass(value):
            return {entry.name: _shown_key(entry, getattr(value, entry.name)) for entry in fields(value)}
        case _:
            return redacted(str(value))
