"""Says which answers about a device are alarms, and joins answers or labels over time into periods."""

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeAlias

from agent.features.streams.logic.answers import Period
from agent.logic.bundles.cell_values import class_key, find_label

CLASS_CHARS_MAX: Final = 200
"""As long as a label may be. A model may answer with any text."""
OTHER_CLASS: Final = ""
"""Stands for a class that the stream does not count, which its events do not name."""

DatedClass: TypeAlias = tuple[float, str | None]
"""A Unix time, and the class from then on; None if that is unknown."""

_key = lru_cache(1024)(class_key)


class AlarmRule(NamedTuple):
    """Without ``normal`` classes, no answer can be judged. ``counted`` are the stream's ``classes``."""

    normal: tuple[str, ...] = ()
    counted: tuple[str, ...] = ()

    def is_failure(self, name: str) -> bool:
        """Whether a class means that something is wrong."""
        return bool(self.normal and name) and _key(name) not in map(_key, self.normal)

    def is_alarm(self, name: str) -> bool:
        """As ``is_failure``, for the classes that the stream counts."""
        return self.is_failure(name) and (not self.counted or find_label(name, self.counted) is not None)


def class_in(answer: Any) -> str | None:
    """Return the class that a text, a truth value or a whole number stands for; None for any other answer."""
    if isinstance(answer, bool):
        return str(answer).lower()
    return str(answer)[:CLASS_CHARS_MAX] if isinstance(answer, str | int) else None


def periods(classes: Iterable[DatedClass], is_wanted: Callable[[str], bool]) -> list[Period]:
    """Return the periods of the wanted classes, which must be in the order of time."""
    found: list[Period] = []
    before = None
    for at, name in classes:
        if name == before:
            continue
        if found and found[-1].until is None:
            found[-1].until = at
        if name is not None and is_wanted(name):
            found.append(Period(name=name, since=at, until=None))
        before = name
    return found
