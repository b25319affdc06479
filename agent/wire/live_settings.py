"""Which settings a running process can change.

The gateway and the workers get their settings as the first message, and may be sent them again. They then apply the
fields made with ``live``. All others keep their values until the site restarts, because sockets, shared memory and
sandboxes were made for them.
"""

from dataclasses import Field, field, fields, is_dataclass, replace
from typing import Any, TypeVar

T = TypeVar("T")


def live(**options: Any) -> Any:
    """A field that may change while the process runs; ``options`` as for ``dataclasses.field``."""
    return field(metadata={"is_live": True}, **options)


def updated(running: T, wanted: T, name: str = "") -> tuple[T, list[str]]:
    """Return ``running`` with the live fields of ``wanted``, and the dotted names of the other fields that differ.

    It descends into dataclasses, and into dicts that have the same keys.
    """
    old: Any = running
    new: Any = wanted
    refused: list[str] = []

    def part(key: str, before: Any, after: Any) -> Any:
        value, names = updated(before, after, f"{name}.{key}" if name else key)
        refused.extend(names)
        return value

    def column(one: Field[Any]) -> Any:
        before, after = getattr(old, one.name), getattr(new, one.name)
        return after if one.metadata.get("is_live") else part(one.name, before, after)

    found: Any = running
    if is_dataclass(running):
        found = replace(old, **{field.name: column(field) for field in fields(old)})
    elif isinstance(old, dict) and old.keys() == new.keys():
        found = {key: part(key, value, new[key]) for key, value in old.items()}
    elif old != new:
        refused.append(name)
    return found, refused
