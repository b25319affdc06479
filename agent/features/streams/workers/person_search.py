"""Finds the events that name a person: in a field of the answer, or as a word of a text, topic or file name."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from agent.logic.bundles.cell_values import plain
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import (
    JOINED_CHARS_MIN,
    compared_key,
    key_parts,
    loose_forms,
    without_accents,
    written_key,
)

_SEARCHED: Final = ("topic", "device", "file", "answer", "previous", "class")
"""The parts of an event that come from its input."""


class PersonSearch:
    """``field`` is the data set's ``person``, and ``conditions`` are those of ``atoll dataset forget``."""

    def __init__(self, keys: Sequence[str], field: str, conditions: Mapping[str, Any]) -> None:
        self._field = column_name(field)
        self._conditions = conditions
        self._keys = {compared_key(key) for key in keys if written_key(key)}
        self._words = {key: re.compile(rf"(?<![^\W_])0*{re.escape(key)}(?![^\W_])") for key in self._keys}
        loose = () if conditions.get("similar") == "keep" else self._keys
        self._forms = {form for key in loose for form in loose_forms(key)}
        self._spellings = {key: _spelling_pattern(key) for key in loose if key_parts(key)}

    def meets(self, event: Mapping[str, Any]) -> bool | None:
        """As ``names_person``, if the event also meets the other conditions."""
        given = self._conditions
        is_in_time = given.get("since", -math.inf) <= event["at"] < given.get("before", math.inf)
        return is_in_time and given.get("source") in (None, event["source"]) and self.names_person(event)

    def names_person(self, event: Mapping[str, Any]) -> bool | None:
        """None for another spelling, or if a text has a key without letters, which may be the number of a bed."""
        verdicts = {*self._verdicts([event.get(part) for part in _SEARCHED], is_key=False)}
        if not verdicts:
            return False
        return True if True in verdicts else None

    def _verdicts(self, value: Any, *, is_key: bool) -> Iterator[bool]:
        """Yield for each mention of a key whether it is to be erased."""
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
            elif self._forms & loose_forms(written_key(value)):
                yield self._conditions.get("similar") == "erase"
        elif isinstance(value, str):
            yield from self._search_text(value)

    def _search_text(self, value: str) -> Iterator[bool]:
        text = column_name(plain(value))
        loose_text = without_accents(text)
        for key, word in self._words.items():
            is_meant = any(map(str.isalpha, key)) or bool(self._conditions.get("unsearchable"))
            if word.search(text):
                yield is_meant
            elif key in self._spellings and self._spellings[key].search(loose_text):
                yield is_meant and self._conditions.get("similar") == "erase"


def _spelling_pattern(key: str) -> re.Pattern[str]:
    """Return what finds the ``loose_forms`` of a key as words of a text."""
    parts = key_parts(key)
    joined = "".join(parts)
    gap = r"[\W_]{0,3}"
    forms = [gap.join(rf"(?<!\d)0*{part.lstrip('0') or 0}" if part.isdecimal() else part for part in parts)]
    if joined.isalpha():  # the surname may come first or last
        forms += [gap.join(parts[turn:] + parts[:turn]) for turn in (1, -1)]
    if len(joined) >= JOINED_CHARS_MIN:
        forms.append(gap.join(joined))
    return re.compile(rf"(?<![^\W_])(?:{'|'.join(forms)})(?![^\W_])")
