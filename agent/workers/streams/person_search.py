"""Finds the events that name a person: in a field of the answer, or as a word of a text, topic or file name."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from agent.bundles.cell_values import plain
from agent.bundles.column_kinds import column_name
from agent.learning.persons import compared_key, written_key

_SEARCHED: Final = ("topic", "device", "file", "answer", "previous", "class")
"""The parts of an event that come from its input."""


class PersonSearch:
    """``field`` is the data set's ``person``, and ``conditions`` are those of ``atoll dataset forget``."""

    def __init__(self, keys: Sequence[str], field: str, conditions: Mapping[str, Any]) -> None:
        self._field = column_name(field)
        self._conditions = conditions
        self._keys = {compared_key(key) for key in keys if written_key(key)}
        self._words = {key: re.compile(rf"(?<![^\W_])0*{re.escape(key)}(?![^\W_])") for key in self._keys}

    def meets(self, event: Mapping[str, Any]) -> bool | None:
        """As ``names_person``, if the event also meets the other conditions."""
        given = self._conditions
        is_in_time = given.get("since", -math.inf) <= event["at"] < given.get("before", math.inf)
        return is_in_time and given.get("source") in (None, event["source"]) and self.names_person(event)

    def names_person(self, event: Mapping[str, Any]) -> bool | None:
        """None if a text has a key without letters, which may as well be the number of a bed or a frame."""
        verdicts = {*self._verdicts([event.get(part) for part in _SEARCHED], is_key=False)}
        if not verdicts:
            return False
        return True if True in verdicts or self._conditions.get("unsearchable") else None

    def _verdicts(self, value: Any, *, is_key: bool) -> Iterator[bool]:
        """Yield for each mention of a key whether it is certain."""
        if isinstance(value, dict):
            for name, cell in value.items():
                yield from self._verdicts(name, is_key=False)
                yield from self._verdicts(cell, is_key=column_name(name) == self._field)
        elif isinstance(value, list):
            for item in value:
                yield from self._verdicts(item, is_key=is_key)
        elif is_key:
            if compared_key(written_key(value)) in self._keys:
                yield True
        elif isinstance(value, str):
            text = column_name(plain(value))
            yield from (any(map(str.isalpha, key)) for key, word in self._words.items() if word.search(text))
